//! The client side of one watch stream. Like a connection of the real server, it polls only after it has been woken, so
//! lost wake-ups are detected. It also records what the watch checker needs: when responses arrived, and when the
//! stream was silent.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use madsim::time::timeout;
use metastore_core::watch::{Response, StreamEnd, StreamKey};
use metastore_model::watch::guarantees::Silence;
use metastore_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use prost::Message as _;

use crate::clients::client::Client;
use crate::cluster::watch_streams::{DELAY_MAX, PROGRESS_MAX, PROGRESS_WINDOW};
use crate::cluster::{Cluster, Process, bump};
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::sentences;
use metastore_checkers::Failure;
use metastore_checkers::stream_order::{RequestKind, StreamRequest};
use metastore_checkers::watches::{Notes, QuietPeriod};

/// A client's end of one watch stream.
pub(crate) struct WatchClient {
    cluster: Rc<Cluster>,
    /// The number of the client.
    client: u64,
    process: Rc<Process>,
    stream: StreamKey,
    wake_flag: Arc<WakeFlag>,
    /// The number of watchers that were requested so far.
    requested: usize,
    /// The end of the progress window on the member's clock, until the stream has been drained after it.
    window_until: Option<Duration>,
    /// All responses, in order.
    pub(crate) responses: Vec<WatchResponse>,
    pub(crate) notes: Notes,
}

/// Whether there may be something to read, and whom to wake then.
#[derive(Default)]
struct WakeFlag {
    woken: AtomicBool,
    listener: Mutex<Option<Waker>>,
}

impl WakeFlag {
    fn waker(&self) -> MutexGuard<'_, Option<Waker>> {
        self.listener.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::Relaxed);
        let listener = self.waker().take();
        if let Some(listener) = listener {
            listener.wake();
        }
    }
}

/// The result of one read.
pub(crate) enum ReadResult {
    /// A response, which was recorded.
    Received,
    /// Nothing came for [`READ_TIMEOUT`].
    Silent,
    /// The process has ended.
    Ended,
}

impl WatchClient {
    /// Opens a stream to a running process.
    pub(crate) fn open(client: &Client, process: &Rc<Process>) -> Self {
        let wake_flag = Arc::<WakeFlag>::default();
        // The first poll needs no wake-up.
        wake_flag.woken.store(true, Ordering::Relaxed);
        Self {
            cluster: Rc::clone(&client.cluster),
            client: client.number,
            process: Rc::clone(process),
            stream: process.watch_streams.open(),
            wake_flag,
            requested: 0,
            window_until: None,
            responses: Vec::new(),
            notes: Notes::default(),
        }
    }

    /// Requests a watcher. Returns the revision that the member had published then.
    pub(crate) fn create(&mut self, create: &WatchCreateRequest) -> i64 {
        let shown = self.shown();
        self.record_request(RequestKind::Create {
            watch_id: create.watch_id,
            start_revision: create.start_revision,
        });
        let at = self.process.clock.at(now());
        self.process.watch_streams.create(at, self.stream, create);
        sentences::watches(&self.cluster.trace, (self.client, self.process.id), create);
        self.requested += 1;
        self.notes.creation_times.push(now());
        shown
    }

    /// Cancels a watcher.
    pub(crate) fn cancel(&mut self, watch_id: i64) {
        self.record_request(RequestKind::Cancel(watch_id));
        self.process.watch_streams.cancel(self.stream, watch_id);
    }

    /// Requests the progress of the stream.
    pub(crate) fn request_progress(&mut self) {
        self.record_request(RequestKind::Progress);
        let at = self.process.clock.at(now());
        self.window_until = Some(at + PROGRESS_WINDOW);
        self.process.watch_streams.request_progress(at, self.stream);
    }

    /// Closes the stream. Its process may have ended.
    pub(crate) fn close(&self) {
        self.process.watch_streams.close(self.stream);
    }

    /// Whether the process still runs.
    pub(crate) fn is_alive(&self) -> bool {
        self.process.alive.get()
    }

    /// The next response, without recording anything.
    pub(crate) async fn next(&mut self) -> Result<Response, StreamEnd> {
        poll_fn(|cx| self.poll(cx)).await
    }

    /// Waits briefly for a response, and records the result.
    pub(crate) async fn read(&mut self) -> ReadResult {
        if let Err(failure) = self.process.watch_streams.is_bounded(self.stream) {
            self.cluster.fail(failure);
        }
        let is_full = self.requested > 1 && self.process.watch_streams.is_full(self.stream);
        self.cluster
            .sometimes
            .saw_if(is_full, Situation::SharedStreamFull);
        self.cluster.wait_while_paused(&self.process).await;
        let (began, shown) = (now(), self.shown());
        if !self.cluster.faults_enabled.get() {
            self.notes.quiet_period.get_or_insert(QuietPeriod {
                since: began,
                until: began,
                timeout: PROGRESS_MAX,
            });
        }
        let heard = timeout(READ_TIMEOUT, self.next()).await;
        let alive = self.process.alive.get();
        // A paused process sends nothing, and needs a moment when it goes on.
        let before = began.saturating_sub(DELAY_MAX);
        let went = !self.cluster.was_paused_since(&self.process, before);
        if alive && went && now() > began + DELAY_MAX {
            self.silent(shown);
        }
        if let Some(quiet_period) = &mut self.notes.quiet_period {
            quiet_period.until = now();
        }
        match heard {
            Ok(Ok(response)) => {
                self.record(decoded(&response));
                ReadResult::Received
            }
            Ok(Err(StreamEnd::Stopped | StreamEnd::TooSlow)) => ReadResult::Ended,
            Err(_) if alive => ReadResult::Silent,
            Err(_) => {
                let details = format!("m{} has ended, and a stream of it did not", self.process.id);
                self.cluster.fail(Failure::new("watch", details));
                ReadResult::Ended
            }
        }
    }

    /// Requests a progress notification, and reads until the stream is silent. Called once the cluster is quiescent.
    pub(crate) async fn request_final_progress(&mut self) {
        // The last silence may have begun before the last write, and a stream that is behind ignores the request.
        while let ReadResult::Received = self.read().await {}
        self.notes.final_progress_request = Some(self.responses.len());
        self.request_progress();
        while let ReadResult::Received = self.read().await {}
    }

    /// Polls the stream if it was woken.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<Response, StreamEnd>> {
        *self.wake_flag.waker() = Some(cx.waker().clone());
        if !self.wake_flag.woken.swap(false, Ordering::Relaxed) {
            return Poll::Pending;
        }
        let waker = Waker::from(Arc::clone(&self.wake_flag));
        let mut cx = Context::from_waker(&waker);
        let heard = self.process.watch_streams.poll_next(self.stream, &mut cx);
        if heard.is_ready() {
            // After a response the stream has to be polled again.
            self.wake_flag.woken.store(true, Ordering::Relaxed);
        } else if !self.wake_flag.woken.load(Ordering::Relaxed) {
            // The stream is drained, so everything published has been sent.
            self.silent(self.shown());
            self.window_until
                .take_if(|until| *until <= self.process.clock.at(now()));
        }
        heard.map_ok(|(response, _)| response)
    }

    /// Records that nothing more came, although everything up to this revision had time to arrive.
    fn silent(&mut self, revision: i64) {
        let after = self.responses.len();
        self.notes.requested_in_time = self.requested;
        self.notes.requests_in_time = self.notes.requests.len();
        match self.notes.silences.last_mut() {
            Some(last) if last.after == after => last.revision = last.revision.max(revision),
            _ => self.notes.silences.push(Silence { after, revision }),
        }
    }

    fn record_request(&mut self, kind: RequestKind) {
        let (received, revision) = (self.responses.len(), self.shown());
        let is_in_fragments = self.responses.last().is_some_and(|last| last.fragment);
        self.cluster
            .sometimes
            .saw_if(is_in_fragments, Situation::RequestBetweenFragments);
        let notes = &mut self.notes;
        let was_idle = notes.requests_in_time == notes.requests.len()
            && notes.silences.last()
                == Some(&Silence {
                    after: received,
                    revision,
                });
        notes.requests.push(StreamRequest {
            kind,
            received,
            revision,
            was_idle,
        });
    }

    fn record(&mut self, response: WatchResponse) {
        let counts = &self.cluster.counts;
        if !response.events.is_empty() {
            bump(&counts.events);
        }
        sentences::received(
            &self.cluster.trace,
            (self.client, self.process.id),
            &response,
        );
        let is_shared = self.requested > 1 && response.fragment;
        self.cluster
            .sometimes
            .saw_if(is_shared, Situation::FragmentOnSharedStream);
        if self.window_until.is_some() {
            self.notes.in_progress_window.insert(self.responses.len());
        }
        self.responses.push(response);
        self.notes.times.push(now());
        let compact_revision = self.process.published.borrow().view.compact_revision();
        self.notes.compact_revisions.push(compact_revision);
    }

    fn shown(&self) -> i64 {
        self.process.published.borrow().view.revision()
    }
}

/// The response as a client decodes it.
pub(super) fn decoded(response: &Response) -> WatchResponse {
    let stamp = ResponseHeader::default();
    let mut bytes = Vec::with_capacity(response.encoded_len(&stamp));
    match response
        .pieces(&stamp)
        .filter(|_| response.revision % 2 == 0)
    {
        Some((first, pieces)) => bytes.extend(
            first
                .into_iter()
                .chain(pieces.flat_map(crate::cluster::values::loaded)),
        ),
        None => response.encode(&stamp, &mut bytes),
    }
    assert_eq!(
        bytes.len(),
        response.encoded_len(&stamp),
        "the announced length"
    );
    WatchResponse::decode(bytes.as_slice()).expect("what the hub encodes can be decoded")
}

/// How long one read waits.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
const _: () = assert!(
    READ_TIMEOUT.as_millis() > DELAY_MAX.as_millis(),
    "a read waits for all that was published before it"
);
