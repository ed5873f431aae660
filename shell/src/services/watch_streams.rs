//! The watch streams of this connection thread.
//!
//! A watch stream lives on one connection thread, together with everything that it needs. So creating a watcher or
//! reading an event takes no lock that another thread holds for longer than it takes to hand over a pointer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use metastore_core::api::auth::Caller;
use metastore_core::api::condition::Corruption;
use metastore_core::api::key::KeyRange;
use metastore_core::state::published::Published;
use metastore_core::watch::{HubConfig, Response, StreamEnd, StreamKey, ViewSource, WatchStreams};
use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_proto::metastorepb::Watchers;
use tokio::sync::watch;

use crate::access_log::describe_client;
use crate::member::handle::MemberHandle;
use crate::member::view_feed::ViewFeed;
use crate::metrics;
use crate::sync::thread_local;

thread_local! {
    static WATCHES: RefCell<Option<ThreadWatches>> = const { RefCell::new(None) };
}

/// All watch streams of one thread.
struct ThreadWatches {
    streams: WatchStreams<ThreadViews>,
    /// Whose streams they are, by stream index.
    clients: Vec<(Option<SocketAddr>, Caller)>,
    origin: Instant,
    stopping: watch::Sender<bool>,
}

/// The views that reach this thread.
struct ThreadViews {
    member: MemberHandle,
    feed: ViewFeed,
}

impl ViewSource for ThreadViews {
    fn want(&self, wanted: bool) {
        self.feed.subscribe(wanted);
    }

    fn newest(&self) -> impl Deref<Target = Arc<Published>> {
        self.member.published()
    }

    fn take(&self) -> Vec<Arc<Published>> {
        self.feed.take()
    }

    fn wake(&self) {
        self.feed.wake();
    }
}

/// A watch stream of this thread; dropping it closes the stream.
pub(crate) struct WatchStream {
    key: StreamKey,
}

/// Prepares this thread for watch streams.
pub(crate) fn start(member: MemberHandle, feed: ViewFeed, settings: HubConfig) {
    WATCHES.set(Some(ThreadWatches {
        streams: WatchStreams::new(ThreadViews { member, feed }, settings),
        clients: Vec::new(),
        origin: Instant::now(),
        stopping: watch::Sender::new(false),
    }));
}

/// Gives the streams of this thread new views, and handles their timeouts.
pub(crate) async fn run(feed: ViewFeed) {
    loop {
        match with_watches(|watches| watches.time_to_timeout()) {
            Some(time) => {
                // Both results mean that there is something to do.
                let _ = tokio::time::timeout(time, feed.woken()).await;
            }
            None => feed.woken().await,
        }
        with_watches(ThreadWatches::poll);
    }
}

/// Adds the streams and watchers of this thread to the metrics, once a second. It also ends the streams that have held
/// compacted data for `patience`, and keeps their queues within `bytes_max`, which follows the memory limit.
pub(crate) async fn report(thread: usize, patience: Duration, bytes_max: impl Fn() -> usize) {
    let gauges = [
        &metrics::WATCH_STREAMS,
        &metrics::WATCHERS,
        &metrics::SLOW_WATCHERS,
    ];
    let (mut reported, mut checks) = ([0; 3], VecDeque::<(Duration, u64)>::new());
    loop {
        // A stream has less time if the member needs what has been released since the check before it began to hold it.
        let patience = with_watches(|it| {
            let (now, published) = (it.origin.elapsed(), it.streams.source().newest());
            checks.retain(|(at, _)| now - *at <= patience);
            checks.push_back((now, published.view.released_bytes()));
            match checks.partition_point(|it| it.1 < published.released_bytes_min) {
                0 => patience,
                next => checks.get(next).map_or(Duration::ZERO, |it| now - it.0),
            }
        });
        with_watches(|it| it.streams.set_bytes_max(bytes_max()));
        if with_watches(|it| it.streams.end_slow(it.origin.elapsed(), patience)) > 0 {
            tracing::warn!(
                "ending a watch stream that its client does not read, because it holds compacted data"
            );
        }
        let found = with_watches(|watches| {
            let hub = watches.streams.active_hub()?;
            Some((
                [hub.streams(), hub.watchers(), hub.lags().count()],
                hub.lags().max(),
            ))
        });
        let (counts, lag) = found.unwrap_or_default();
        for ((gauge, count), before) in gauges.iter().zip(counts).zip(reported) {
            gauge.add(count as i64 - before as i64);
        }
        reported = counts;
        metrics::WATCHER_LAG
            .with_label_values(&[thread.to_string()])
            .set(lag.unwrap_or(0));
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The watchers of this thread by connection and range: those that lag most first, then the busiest.
pub(crate) fn list(count_max: usize) -> Vec<Watchers> {
    /// Of further watchers only those count that lag, so that the thread is held up for some milliseconds only.
    const GROUPED_MAX: usize = 50_000;
    const RECENT_CHANGES: usize = 1000;
    with_watches(|watches| {
        let view = watches.streams.source().newest().view.clone();
        let revisions = (view.compact_revision().max(2)..=view.revision()).rev();
        let mut changed = Vec::from_iter(
            revisions
                .flat_map(|it| view.records(it))
                .map(|it| it.key())
                .take(RECENT_CHANGES),
        );
        changed.sort_unstable();
        let events = |key: &[u8], end: &[u8]| {
            let later = &changed[changed.partition_point(|it| *it < key)..];
            later.partition_point(|it| KeyRange::new(key, end).contains(it)) as u64
        };
        let mut groups = BTreeMap::<_, (i64, u64, &Caller)>::new();
        let all = watches
            .streams
            .active_hub()
            .into_iter()
            .flat_map(|it| it.list());
        let listed = all
            .enumerate()
            .filter(|(number, (.., lag))| *number < GROUPED_MAX || *lag > 0);
        for (_, (stream, range, lag)) in listed {
            let (address, caller) = &watches.clients[stream.index()];
            let group = groups.entry((range.start(), range.end(), *address));
            let (most, count, _) = group.or_insert((0, 0, caller));
            (*most, *count) = (lag.max(*most), *count + 1);
        }
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_cached_key(|((key, end, _), (lag, count, _))| {
            std::cmp::Reverse((*lag, events(key, end), *count))
        });
        let describe =
            |((key, end, address), (lag, count, caller)): ((&[u8], &[u8], _), _)| Watchers {
                key: listed_key(key),
                range_end: listed_key(end),
                client: Some(describe_client(address, caller)),
                count,
                lag,
                recent_events: events(key, end),
            };
        groups.into_iter().take(count_max).map(describe).collect()
    })
}

/// A key as the lists of watchers and leases show it, which is cut after 1 KiB.
pub(crate) fn listed_key(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(1024)].to_vec()
}

/// Ends all streams of this thread, because the server stops.
pub(crate) fn stop() {
    with_watches(|watches| {
        watches.streams.end();
        watches.stopping.send_replace(true);
    });
}

/// Returns when the server stops. Unlike a watch stream it needs no views.
pub(crate) fn stopped() -> impl Future<Output = ()> + Send + 'static {
    let mut stopping = with_watches(|watches| watches.stopping.subscribe());
    async move {
        // An error means that the thread has ended.
        let _ = stopping.wait_for(|stopping| *stopping).await;
    }
}

fn with_watches<T>(act: impl FnOnce(&mut ThreadWatches) -> T) -> T {
    WATCHES.with_borrow_mut(|watches| {
        act(watches
            .as_mut()
            .expect("a connection thread serves watches from its start on"))
    })
}

impl WatchStream {
    pub(crate) fn open(address: Option<SocketAddr>, caller: Caller) -> Self {
        with_watches(
            |ThreadWatches {
                 streams, clients, ..
             }| {
                let key = streams.open(caller.clone());
                clients.resize(clients.len().max(key.index() + 1), Default::default());
                clients[key.index()] = (address, caller);
                Self { key }
            },
        )
    }

    pub(crate) fn announce_resumption(&self) -> bool {
        with_watches(|it| it.streams.announce_resumption(self.key))
    }

    pub(crate) fn create(&self, request: &WatchCreateRequest) {
        with_watches(|it| it.streams.create(it.origin.elapsed(), self.key, request));
    }

    pub(crate) fn reject(&self, reason: &'static str) {
        with_watches(|watches| watches.streams.reject(self.key, reason));
    }

    pub(crate) fn watcher_bytes(&self) -> usize {
        with_watches(|watches| watches.streams.watcher_bytes(self.key))
    }

    pub(crate) fn cancel(&self, watch_id: i64) {
        with_watches(|watches| watches.streams.cancel(self.key, watch_id));
    }

    pub(crate) fn request_progress(&self) {
        with_watches(|it| it.streams.request_progress(it.origin.elapsed(), self.key));
    }

    /// The next response, with the raft term for its header.
    pub(crate) fn poll_next(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(Response, u64), StreamEnd>> {
        with_watches(|watches| watches.streams.poll_next(self.key, cx))
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        with_watches(|watches| watches.streams.close(self.key));
    }
}

impl ThreadWatches {
    fn time_to_timeout(&self) -> Option<Duration> {
        let at = self.streams.poll_timeout()?;
        Some(at.saturating_sub(self.origin.elapsed()))
    }

    /// Handles new views and timeouts. The streams of a member that is corrupt or is fenced end.
    fn poll(&mut self) {
        let ends = |it: &Published| {
            it.condition.is_fenced || it.condition.corruption == Corruption::Confirmed
        };
        if ends(&self.streams.source().newest()) {
            self.streams.end();
        }
        self.streams.turn(self.origin.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Wake, Waker};

    use arc_swap::ArcSwap;
    use metastore_core::mvcc::{Changes, Store};
    use metastore_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::member::queue;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn published(store: &Store) -> Arc<Published> {
        Arc::new(Published {
            term: 7,
            ..Published::at_start(store.view(), 0)
        })
    }

    /// Reads all responses of a stream that are there, and counts them.
    fn read(stream: &WatchStream, waker: &Waker) -> usize {
        let mut cx = Context::from_waker(waker);
        let mut count = 0;
        while let Poll::Ready(Ok((_, term))) = stream.poll_next(&mut cx) {
            assert_eq!(term, 7);
            count += 1;
        }
        count
    }

    #[test]
    fn a_stream_is_woken_for_a_view_that_another_stream_took() {
        let mut store = Store::new();
        let current = Arc::new(ArcSwap::new(published(&store)));
        let (calls, _receiver) = queue::new();
        let feed = ViewFeed::default();
        let settings = HubConfig::new(Duration::from_secs(600), 1 << 20);
        start(
            MemberHandle::new(calls, Arc::clone(&current)),
            feed.clone(),
            settings,
        );
        let (one, other) = (
            WatchStream::open(None, Caller::Anonymous),
            WatchStream::open(None, Caller::Anonymous),
        );
        let request = WatchCreateRequest {
            key: b"a".to_vec(),
            ..WatchCreateRequest::default()
        };
        let woken = [Arc::<Count>::default(), Arc::default()];
        let [waker, other_waker] = woken.each_ref().map(|it| Waker::from(Arc::clone(it)));
        for (stream, waker) in [(&one, &waker), (&other, &other_waker)] {
            stream.create(&request);
            assert_eq!(read(stream, waker), 1, "it was created");
        }
        let before = woken[1].0.load(Ordering::SeqCst);

        let put = PutRequest {
            key: b"a".to_vec(),
            ..PutRequest::default()
        };
        store.put(&put, &mut Changes::new()).expect("a fair put");
        let newest = published(&store);
        current.store(Arc::clone(&newest));
        feed.push(&newest);
        // A stream that is read before the thread is woken takes the view.
        assert_eq!(read(&one, &waker), 1);
        feed.wake_for_views();
        assert_eq!(woken[1].0.load(Ordering::SeqCst), before + 1);
        assert_eq!(read(&other, &other_waker), 1);
    }
}
