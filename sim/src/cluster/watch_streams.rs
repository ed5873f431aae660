//! The watch streams of one process. They use the core's watch code, which is fed with published views as on the
//! server.

use std::cell::{Ref, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::api::auth::Caller;
use metastore_core::state::published::Published;
use metastore_core::watch::{
    self, HubConfig, Response, StreamEnd, StreamKey, ViewQueue, ViewSource,
};
use metastore_proto::etcdserverpb::WatchCreateRequest;

use crate::cluster::channel::Channel;
use crate::cluster::{Cluster, Process};
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use crate::runner::world::World;
use crate::runner::{constants, panics};
use metastore_checkers::{Failure, bounds};

/// What a process has published, and the views that its watch streams have not taken yet.
#[derive(Clone)]
pub(crate) struct PublishedViews(Rc<Shown>);

struct Shown {
    newest: RefCell<Arc<Published>>,
    /// The queue of views. There is one while watchers need it.
    backlog: RefCell<Option<ViewQueue>>,
    /// Wakes the task of the watch streams.
    wakeups: Channel<()>,
}

impl PublishedViews {
    /// Creates the views of a process that has just started.
    pub(crate) fn new(published: Arc<Published>) -> Self {
        Self(Rc::new(Shown {
            newest: RefCell::new(published),
            backlog: RefCell::default(),
            wakeups: Channel::new(),
        }))
    }

    /// Publishes a view.
    pub(crate) fn show(&self, published: Arc<Published>) {
        *self.0.newest.borrow_mut() = Arc::clone(&published);
        if let Some(backlog) = &mut *self.0.backlog.borrow_mut() {
            backlog.put(&published);
            self.wake();
        }
    }

    /// The newest view.
    pub(crate) fn borrow(&self) -> Ref<'_, Arc<Published>> {
        self.0.newest.borrow()
    }
}

impl ViewSource for PublishedViews {
    fn want(&self, wanted: bool) {
        *self.0.backlog.borrow_mut() = wanted.then(ViewQueue::default);
    }

    fn newest(&self) -> impl Deref<Target = Arc<Published>> {
        self.borrow()
    }

    fn take(&self) -> Vec<Arc<Published>> {
        let mut backlog = self.0.backlog.borrow_mut();
        backlog.as_mut().map_or(Vec::new(), ViewQueue::take)
    }

    fn wake(&self) {
        self.0.wakeups.push(());
    }
}

/// The watch streams of one process.
pub(crate) struct WatchStreams(RefCell<watch::WatchStreams<PublishedViews>>);

impl WatchStreams {
    /// Creates the streams of a process that has just started.
    pub(crate) fn new(views: PublishedViews, world: &World) -> Self {
        Self(RefCell::new(watch::WatchStreams::new(
            views,
            settings(world),
        )))
    }

    /// Opens a stream.
    pub(crate) fn open(&self) -> StreamKey {
        self.open_as(Caller::Server)
    }

    /// Opens a stream on behalf of `caller`.
    pub(crate) fn open_as(&self, caller: Caller) -> StreamKey {
        self.0.borrow_mut().open(caller)
    }

    /// Closes a stream.
    pub(crate) fn close(&self, stream: StreamKey) {
        self.0.borrow_mut().close(stream);
    }

    /// Creates a watcher.
    pub(crate) fn create(&self, now: Duration, stream: StreamKey, request: &WatchCreateRequest) {
        self.0.borrow_mut().create(now, stream, request);
    }

    /// Cancels a watcher.
    pub(crate) fn cancel(&self, stream: StreamKey, watch_id: i64) {
        self.0.borrow_mut().cancel(stream, watch_id);
    }

    /// Requests the progress of a stream.
    pub(crate) fn request_progress(&self, now: Duration, stream: StreamKey) {
        self.0.borrow_mut().request_progress(now, stream);
    }

    /// The next response of a stream, with the term for its header.
    pub(crate) fn poll_next(
        &self,
        stream: StreamKey,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(Response, u64), StreamEnd>> {
        self.0.borrow_mut().poll_next(stream, cx)
    }

    /// Checks the size of a stream's buffer, and what the hub reports about its watchers for metrics and the console.
    pub(crate) fn is_bounded(&self, stream: StreamKey) -> Result<(), Failure> {
        let streams = self.0.borrow();
        if let Some(hub) = streams.active_hub() {
            let is_listed = hub.list().any(|it| it.0 == stream);
            let lag: i64 = hub.list().map(|it| it.2).sum();
            assert_eq!(
                (hub.watchers(), hub.has_watchers(stream), hub.lags().sum()),
                (hub.list().count(), is_listed, lag)
            );
            assert!(
                !is_listed || streams.watcher_bytes(stream) > 0,
                "watchers count against the memory of their stream"
            );
        }
        let bytes = streams.waiting_bytes(stream);
        bounds::check_stream_buffer(bytes, STREAM_BYTES_MAX)
    }

    /// Whether a stream's buffer takes no more events.
    pub(crate) fn is_full(&self, stream: StreamKey) -> bool {
        self.0.borrow().waiting_bytes(stream) >= STREAM_BYTES_MAX
    }

    /// When progress notifications are due.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.0.borrow().poll_timeout()
    }

    /// Passes new views and due progress notifications to the streams.
    pub(crate) fn turn(&self, now: Duration) {
        self.0.borrow_mut().turn(now);
    }

    /// Closes all streams when the process exits.
    pub(crate) fn end(&self) {
        self.0.borrow_mut().end();
        self.0.borrow().source().wake();
    }
}

/// The task that passes new views and due progress notifications to the watch streams of one process, sometimes with a
/// delay.
pub(crate) async fn run(cluster: Rc<Cluster>, process: Rc<Process>, mut rng: Rng) {
    let delay_ms_max = [1, 5, DELAY_MS_MAX][rng.index(3)];
    loop {
        let deadline = process
            .watch_streams
            .poll_timeout()
            .map(|at| process.clock.when(at));
        process.published.0.wakeups.recv_until(deadline).await;
        sleep(Duration::from_millis(rng.between(1, delay_ms_max))).await;
        cluster.wait_while_paused(&process).await;
        if !process.alive.get() {
            return;
        }
        process.published.0.wakeups.take_all();
        let _activity = panics::enter(&cluster, process.id, "passes views to its watchers");
        process.watch_streams.turn(process.clock.at(now()));
    }
}

/// Limits that are so small that responses are fragmented and streams fall behind.
fn settings(world: &World) -> HubConfig {
    let changes = constants::draw(world.constants_seed, "changes per step", [1, 2, 4]);
    let events = constants::draw(world.constants_seed, "events per revision", [1, 2, 4]);
    HubConfig {
        progress_interval: PROGRESS_INTERVAL,
        progress_window: PROGRESS_WINDOW,
        fragment_bytes: world.fragment_bytes,
        stream_bytes_max: STREAM_BYTES_MAX,
        hub_bytes_max: 2 * STREAM_BYTES_MAX,
        changes_per_step: changes.unwrap_or(16),
        events_per_revision_max: events.unwrap_or(12),
    }
}

/// The buffer of one stream.
const STREAM_BYTES_MAX: usize = 8192;
/// It is longer than a server's, because simulated clients write and request progress less often.
pub(crate) const PROGRESS_WINDOW: Duration = Duration::from_millis(600);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest progress interval in virtual time, which occurs on a clock that runs 10% fast.
pub(crate) const PROGRESS_MIN: Duration =
    Duration::from_millis(PROGRESS_INTERVAL.as_millis() as u64 * 10 / 11);
/// The longest delay until [`run`] passes on a view.
const DELAY_MS_MAX: u64 = 50;
/// The longest delay until a view is passed on, including the time that tasks and timers take.
pub(crate) const DELAY_MAX: Duration = Duration::from_millis(DELAY_MS_MAX + 10);
/// The longest time that a watcher with periodic progress may go without a response.
///
/// It spans three intervals: an event may arrive just after the first one starts, and a watcher that lags briefly is
/// skipped in the second, as in etcd. Each interval can be up to 10% longer for a given stream, can be passed on late,
/// and is measured by a clock that may be 10% slow.
pub(crate) const PROGRESS_MAX: Duration = Duration::from_millis(
    3 * (PROGRESS_INTERVAL.as_millis() as u64 * 11 / 10 + DELAY_MS_MAX + 10) * 10 / 9 + 300,
);
