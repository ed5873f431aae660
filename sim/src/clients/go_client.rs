//! A client that behaves like etcd's Go client 3.7, together with what a server's shell does for it.
//!
//! It sends its calls to all open members in turn, and never repeats one that has failed. It goes on to the next member only
//! if a call is passed on. Its watch stays on one member until that ends the stream.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use madsim::task::{JoinHandle, spawn_local};
use madsim::time::sleep;
use metastore_checkers::model::Op;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::error::RequestError;
use metastore_core::api::lease::LeaseRequestKind;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::response::{ClientResponse, CommandResponse};
use metastore_core::watch::StreamKey;
use metastore_proto::etcdserverpb::WatchCreateRequest;

use super::watch_client::decoded;
use crate::cluster::{Cluster, Process};
use crate::reference::describe_request;
use crate::reference::difference::brief;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// A server answers a call that it passes on after 200 ms, and the client waits 25 ms before its next attempt.
const PASS_ON_PAUSE: Duration = Duration::from_millis(225);

/// The time between two calls, and between two looks at the watch.
const PAUSE: Duration = Duration::from_millis(70);

/// A call or an event is late after this time. It is enough to be passed on, and for a commit on fast links.
const LATE: Duration = Duration::from_secs(1);

const KEY: &[u8] = b"go";

/// The state that the calls and the watch share.
pub(crate) struct GoClient {
    cluster: Rc<Cluster>,
    endpoints: Vec<u64>,
    /// The calls that have failed or were late, each with the time at which it began.
    bad_calls: RefCell<Vec<(Duration, String)>>,
    calls_in_flight: RefCell<Vec<Duration>>,
    /// The revision of each acknowledged put, and when the response came.
    written: RefCell<Vec<(i64, Duration)>>,
    /// The member that the watch is on, and the revision of its last event.
    watched: Cell<(u64, i64)>,
}

impl GoClient {
    /// Starts the calls and the watch, which run until their tasks are aborted. The watch begins on `watched`.
    pub(crate) fn start(
        cluster: &Rc<Cluster>,
        endpoints: Vec<u64>,
        watched: u64,
    ) -> (Rc<Self>, [JoinHandle<()>; 2]) {
        let views = endpoints.iter().filter_map(|id| cluster.process(*id));
        let revision = views.map(|it| it.published.borrow().view.revision()).max();
        let client = Rc::new(Self {
            cluster: Rc::clone(cluster),
            endpoints,
            bad_calls: RefCell::default(),
            calls_in_flight: RefCell::default(),
            written: RefCell::default(),
            watched: Cell::new((watched, revision.unwrap_or(1))),
        });
        let calls = spawn_local(Rc::clone(&client).keep_calling());
        let watch = spawn_local(Rc::clone(&client).keep_watching());
        (client, [calls, watch])
    }

    /// Checks the calls that have begun since that time, and that the watch has the events of their puts.
    pub(crate) fn check_since(&self, since: Duration) -> Result<(), String> {
        if let Some((_, why)) = self.bad_calls.borrow().iter().find(|it| it.0 >= since) {
            return Err(why.clone());
        }
        let is_overdue = |at: &Duration| *at >= since && *at + LATE < now();
        if let Some(began) = self
            .calls_in_flight
            .borrow()
            .iter()
            .find(|it| is_overdue(it))
        {
            return Err(format!("the call of {began:?} has no response"));
        }
        let (member, seen) = self.watched.get();
        let written = self.written.borrow();
        match written.iter().rfind(|it| is_overdue(&it.1)) {
            None => Err("no put has been acknowledged".into()),
            Some((revision, _)) if *revision > seen => Err(format!(
                "the watch on m{member} is silent at revision {seen}, and lacks revision {revision}"
            )),
            Some(_) => Ok(()),
        }
    }

    async fn keep_calling(self: Rc<Self>) {
        let put = Op::put(KEY.to_vec(), Vec::new()).request();
        let put = Command::new(put.expect("it is a write"), Caller::Server);
        // The lessor answers for a lease that does not exist as it does for any other.
        let renewal = ClientRequest::Lease(LeaseRequestKind::Renew(i64::MAX));
        let put = ClientRequest::Propose(put);
        // Their number shares no factor with that of three or five members, so each member gets each kind.
        let requests = [put.clone(), ClientRequest::ReadIndex, put, renewal];
        for (turn, request) in requests.into_iter().cycle().enumerate() {
            spawn_local(Rc::clone(&self).call(turn, request));
            sleep(PAUSE).await;
        }
    }

    /// The attempts of a call take their own turns. In the real client all calls share them, so that chance can lead one
    /// to the same member several times.
    async fn call(self: Rc<Self>, mut turn: usize, request: ClientRequest) {
        let began = now();
        self.calls_in_flight.borrow_mut().push(began);
        let (id, result) = loop {
            let (id, result) = self.attempt(&mut turn, &request).await;
            if !matches!(result, Some(Err(RequestError::NotLeader { .. }))) || now() > began + LATE
            {
                break (id, result);
            }
            self.cluster.sometimes.saw(Situation::PassedOn);
            sleep(PASS_ON_PAUSE).await;
        };
        self.calls_in_flight.borrow_mut().retain(|it| *it != began);
        if let Some(Ok(ClientResponse::Applied(CommandResponse::Put(put)))) = &result {
            let revision = put.header.as_ref().expect("it has one").revision;
            self.written.borrow_mut().push((revision, now()));
        }
        if !matches!(result, Some(Ok(_))) || now() > began + LATE {
            let (request, time) = (describe_request(&request), now() - began);
            let why = format!(
                "m{id} answers {request} after {time:.3?}: {}",
                brief(&result)
            );
            self.bad_calls.borrow_mut().push((began, why));
        }
    }

    /// Sends a request to the next member. The result is `no leader` if that passes it on.
    async fn attempt(
        &self,
        turn: &mut usize,
        request: &ClientRequest,
    ) -> (u64, Option<Result<ClientResponse, RequestError>>) {
        let Some(process) = self.pick(turn) else {
            return (0, None);
        };
        let published = process.published.borrow().clone();
        let is_passed_on = match request {
            ClientRequest::Lease(_) => published
                .condition
                .passes_renewals_on(published.leader.is_some()),
            _ => published.condition.passes_calls_on(),
        };
        let result = match published.condition.rejection() {
            None if !is_passed_on => self.cluster.request(process.id, request.clone()).await,
            Some(error) if !published.condition.passes_calls_on() => Some(Err(error)),
            _ => Some(Err(RequestError::NotLeader { leader: None })),
        };
        (process.id, result)
    }

    /// The next member with an open connection.
    fn pick(&self, turn: &mut usize) -> Option<Rc<Process>> {
        self.endpoints.iter().find_map(|_| {
            *turn = (*turn + 1) % self.endpoints.len();
            let process = self.cluster.process(self.endpoints[*turn]);
            process.filter(|it| !it.published.borrow().condition.is_closed())
        })
    }

    async fn keep_watching(self: Rc<Self>) {
        let (mut process, mut turn) = (self.cluster.process(self.watched.get().0), 0);
        loop {
            if let Some(process) = process {
                self.watch(&process).await;
            }
            sleep(PAUSE).await;
            process = self.pick(&mut turn);
        }
    }

    /// Receives events until the member ends the stream.
    async fn watch(&self, process: &Process) {
        let (streams, mut seen) = (&process.watch_streams, self.watched.get().1);
        let stream = Stream(process, streams.open());
        let create = WatchCreateRequest {
            key: KEY.to_vec(),
            start_revision: seen + 1,
            ..WatchCreateRequest::default()
        };
        streams.create(process.clock.at(now()), stream.1, &create);
        let mut cx = Context::from_waker(Waker::noop());
        while process.alive.get() {
            if process.published.borrow().condition.passes_calls_on() {
                return self.cluster.sometimes.saw(Situation::WatchMoved);
            }
            while let Poll::Ready(Ok((response, _))) = streams.poll_next(stream.1, &mut cx) {
                let response = decoded(&response);
                if response.canceled {
                    // Like Kubernetes, it starts afresh if its revision is compacted.
                    return self
                        .watched
                        .set((process.id, seen.max(response.compact_revision - 1)));
                }
                let revisions = response.events.iter().filter_map(|it| it.kv.as_ref());
                seen = revisions.fold(seen, |seen, it| seen.max(it.mod_revision));
            }
            self.watched.set((process.id, seen));
            sleep(PAUSE).await;
        }
    }
}

/// A watch stream that is closed when it is dropped, also with an aborted task.
struct Stream<'a>(&'a Process, StreamKey);

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        self.0.watch_streams.close(self.1);
    }
}
