//! The requests of a Kubernetes API server: guarded writes, events with leases, watches, lists in pages, and compactions.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metastore_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::{request_op::Request, response_op::Response, *};
use metastore_test_support::connection::Connection;
use metastore_test_support::eventually::eventually;
use metastore_test_support::random::Random;
use metastore_test_support::watch_stream::{WatchStream, create};
use tokio::time::{self, sleep};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::ledger::{Ledger, Objects, Write};

const WRITERS: u32 = 9;
const PODS_PER_WRITER: usize = 300;
/// No fault keeps a member from its clients for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

pub(super) struct Load {
    endpoints: Vec<Endpoint>,
    /// Writes per second. Zero ends the load.
    rate: Arc<AtomicU32>,
    /// The time between compactions, and the TTL of events. It is five minutes in a full run.
    history: Duration,
    ledger: RefCell<Ledger>,
}

impl Load {
    pub(super) fn new(endpoints: Vec<Endpoint>, rate: Arc<AtomicU32>, period: Duration) -> Self {
        Self {
            endpoints,
            rate,
            history: period * 5 / 2,
            ledger: RefCell::default(),
        }
    }

    pub(super) async fn run(self, seed: u64) -> Ledger {
        let writes = async {
            join_all((0..WRITERS).map(|it| self.write(it, seed))).await;
            eventually("every watcher has every write", async || {
                let ledger = self.ledger.borrow();
                let missing = format!("{} have no event", ledger.sent.len());
                ledger.is_complete().then_some(()).ok_or(missing)
            })
            .await;
            join_all((0..3).map(|it| self.check_list(it))).await;
        };
        tokio::select! {
            () = writes => {}
            _ = join_all((0..3).map(|it| self.watch(it))) => {}
            () = self.list_and_compact() => {}
        }
        self.ledger.into_inner()
    }

    fn client(&self, member: usize) -> Client {
        Client(self.endpoints[member % 3].clone(), None)
    }

    /// Each writer has its own keys and never reuses a name, so it knows the right answer to each of its requests.
    async fn write(&self, writer: u32, seed: u64) {
        let mut random = Random::seeded(seed + u64::from(writer) + 1);
        let [mut client, mut reader] = [0, 1].map(|it| self.client(writer as usize + it));
        let (mut pods, mut lease) = (VecDeque::<Write>::new(), (0, Instant::now()));
        let mut due = Instant::now();
        while let rate @ 1.. = self.rate.load(Ordering::Relaxed) {
            due = Instant::now().max(due + Duration::from_secs(WRITERS.into()) / rate);
            time::sleep_until(due.into()).await;
            let name = format!("{writer}/{:016x}", random.next_u64());
            let mut new = Write {
                key: format!("/registry/pods/{name}").into(),
                value: name.repeat(5 + random.index(200)).into(),
                ..Write::default()
            };
            if pods.len() < PODS_PER_WRITER {
                self.commit(&mut client, &mut new).await;
                pods.push_back(new);
            } else if random.percent(5) {
                let mut oldest = pods.pop_front().unwrap();
                oldest.value.clear();
                self.commit(&mut client, &mut oldest).await;
            } else if random.percent(5) {
                if lease.1 <= Instant::now() {
                    lease = (self.grant(&mut client).await, due + self.history / 5);
                }
                (new.key, new.lease) = (format!("/registry/events/{name}").into(), lease.0);
                self.commit(&mut client, &mut new).await;
            } else {
                let pod = &mut pods[random.index(PODS_PER_WRITER)];
                pod.value = new.value;
                self.commit(&mut client, pod).await;
                if random.percent(10) {
                    let read = reader.call(async |it| it.kv.range(get(pod)).await).await;
                    assert!(read.get_ref().kvs[0].value == pod.value, "a stale read");
                }
            }
        }
    }

    async fn grant(&self, client: &mut Client) -> i64 {
        let (ttl, sent) = (self.history.as_secs(), Instant::now());
        let request = LeaseGrantRequest {
            ttl: ttl.cast_signed(),
            id: 0,
        };
        let granted = client.call(async |it| it.lease.lease_grant(request).await);
        let (id, expiry) = (granted.await.get_ref().id, sent + Duration::from_secs(ttl));
        self.ledger.borrow_mut().leases.insert(id, expiry);
        id
    }

    /// Repeats the write until its outcome is known, and leaves its revision in `expected`.
    async fn commit(&self, client: &mut Client, write: &mut Write) {
        self.ledger.borrow_mut().send(write);
        let mut attempts = 0;
        let response = client.call(async |it| {
            attempts += 1;
            it.kv.txn(transaction(write)).await
        });
        let response = response.await.into_inner();
        write.expected = response.header.unwrap().revision;
        if let Some(Response::ResponseRange(found)) = &response.responses[0].response {
            let found = found.kvs.first().cloned().unwrap_or_default();
            let is_own = attempts > 1 && found.value == write.value;
            assert!(is_own, "a write to {} is lost", write.key.escape_ascii());
            write.expected = found.mod_revision;
        }
        // The revision of a delete whose response was lost is unknown.
        if write.expected > 0 {
            (self.ledger.borrow_mut()).claim(write.expected, &write.key, &write.value);
        }
    }

    async fn watch(&self, member: usize) {
        loop {
            let request = create(WatchCreateRequest {
                key: vec![0],
                range_end: vec![0],
                start_revision: self.ledger.borrow().revision_of(member) + 1,
                prev_kv: true,
                ..WatchCreateRequest::default()
            });
            let mut client = self.client(member);
            let opened = client.call(async |it| WatchStream::open(it, request.clone()).await);
            let mut stream = opened.await;
            while let Ok(response) = stream.next(time::Instant::now() + OUTAGE_MAX).await {
                let response = response.expect("a watcher receives events");
                assert!(!response.canceled, "{response:?}");
                self.ledger.borrow_mut().receive(member, &response.events);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn list_and_compact(&self) {
        let mut ticks = time::interval(self.history / 6);
        ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
        loop {
            let request = CompactionRequest {
                revision: self.ledger.borrow().revision(),
                physical: false,
            };
            for member in 0..6 {
                ticks.tick().await;
                self.check_list(member).await;
            }
            let compact = async |it: &mut Connection| match it.kv.compact(request).await {
                // An earlier attempt has succeeded.
                Err(status) if status.message().ends_with("has been compacted") => Ok(()),
                result => result.map(drop),
            };
            self.client(0).call(compact).await;
        }
    }

    async fn check_list(&self, member: usize) {
        let revision = self.ledger.borrow().revision();
        let expected = self.ledger.borrow().objects.clone();
        let mut client = self.client(member);
        let listed = client.call(async |it| list(it, revision).await).await;
        assert!(listed == expected, "a wrong list at {revision}");
        self.ledger.borrow_mut().lists += 1;
    }
}

struct Client(Endpoint, Option<Connection>);

impl Client {
    /// Repeats a request on new connections while the member is unavailable.
    async fn call<T>(
        &mut self,
        mut request: impl AsyncFnMut(&mut Connection) -> Result<T, Status>,
    ) -> T {
        let began = Instant::now();
        loop {
            if self.1.is_none() {
                self.1 = Connection::open_endpoint(self.0.clone()).await.ok();
            }
            let result = match &mut self.1 {
                Some(connection) => request(connection).await,
                None => Err(Status::unavailable("cannot connect")),
            };
            let status = match result {
                Ok(response) => return response,
                Err(status) => status,
            };
            let is_final = matches!(
                status.code(),
                Code::OutOfRange | Code::NotFound | Code::DataLoss
            );
            assert!(!is_final && began.elapsed() < OUTAGE_MAX, "{status:?}");
            self.1 = None;
            sleep(Duration::from_millis(100)).await;
        }
    }
}

pub(super) async fn list(connection: &mut Connection, revision: i64) -> Result<Objects, Status> {
    let mut all = Objects::new();
    loop {
        let last = all.keys().next_back().cloned().unwrap_or_default();
        let page = RangeRequest {
            key: [last, vec![0]].concat(),
            range_end: vec![0],
            limit: 500,
            revision,
            ..RangeRequest::default()
        };
        let page = connection.kv.range(page).await?.into_inner();
        all.extend(page.kvs.into_iter().map(|it| (it.key.clone(), it)));
        if !page.more {
            return Ok(all);
        }
    }
}

fn get(write: &Write) -> RangeRequest {
    RangeRequest {
        key: write.key.clone(),
        ..RangeRequest::default()
    }
}

fn transaction(write: &Write) -> TxnRequest {
    let change = match write.value.is_empty() {
        true => Request::RequestDeleteRange(DeleteRangeRequest {
            key: write.key.clone(),
            ..DeleteRangeRequest::default()
        }),
        false => Request::RequestPut(PutRequest {
            key: write.key.clone(),
            value: write.value.clone(),
            lease: write.lease,
            ..PutRequest::default()
        }),
    };
    let only = |request| vec![RequestOp { request }];
    TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Mod.into(),
            key: write.key.clone(),
            target_union: Some(TargetUnion::ModRevision(write.expected)),
            ..Compare::default()
        }],
        success: only(Some(change)),
        failure: only(Some(Request::RequestRange(get(write)))),
    }
}
