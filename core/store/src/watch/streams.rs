//! The watch streams of one connection thread, their source of views, and the tasks that wait for responses.

use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use metastore_proto::etcdserverpb::WatchCreateRequest;

use super::config::HubConfig;
use super::hub::{Hub, Next, StreamKey};
use super::response::{Response, denial_reason};
use super::watcher::requested_range;
use crate::api::auth::Caller;
use crate::api::error::AuthError;
use crate::api::key::KeyRange;
use crate::auth::{Access, AuthStore};
use crate::mvcc::View;
use crate::mvcc::leases::Leases;
use crate::state::published::Published;

/// The source of published views.
pub trait ViewSource {
    /// Subscribes to views or unsubscribes. Every view published after subscribing is kept for [`ViewSource::take`].
    fn want(&self, subscribe: bool);

    /// The newest published view.
    fn newest(&self) -> impl Deref<Target = Arc<Published>>;

    /// Takes the views kept since the last call, oldest first. [`super::ViewQueue`] describes which ones are kept.
    fn take(&self) -> Vec<Arc<Published>>;

    /// Wakes the task that calls [`WatchStreams::turn`], because [`WatchStreams::poll_timeout`] has moved to an earlier time.
    fn wake(&self);
}

/// All watch streams of one thread, fed by a [`ViewSource`].
///
/// Every method that acts on watchers first processes all published views. A new watcher without a start revision
/// therefore never receives writes that were acknowledged before it was created.
pub struct WatchStreams<S> {
    source: S,
    settings: HubConfig,
    /// `None` while there are no streams.
    hub: Option<Hub>,
    /// The tasks that wait for a stream, by stream index.
    wakers: Vec<Option<Waker>>,
    readers: Readers,
    /// The timeout that the task which calls [`WatchStreams::turn`] knows of.
    known_timeout: Option<Duration>,
    ended: bool,
}

/// The caller of each stream, and the latest permissions. Every existing watcher is allowed under them.
#[derive(Default)]
struct Readers {
    /// By stream index.
    callers: Vec<Caller>,
    auth: Arc<AuthStore>,
}

impl Readers {
    fn authorize(&self, stream: StreamKey, range: KeyRange<'_>) -> Result<(), AuthError> {
        self.auth.authorize(
            &self.callers[stream.index()],
            Access::Read(range),
            &Leases::default(),
        )
    }

    /// Adopts the permissions of a view and cancels the watchers that they deny, before the hub gets the view's events.
    fn update(&mut self, hub: &mut Hub, published: &Published) {
        if published.auth.is_newer_than(&self.auth) {
            let before = std::mem::replace(&mut self.auth, Arc::clone(&published.auth));
            // While auth was disabled no client could log in, whatever name its certificate has.
            let reason = |error| {
                if before.is_enabled() {
                    error
                } else {
                    AuthError::UserEmpty
                }
            };
            hub.cancel_denied(|stream, range| self.authorize(stream, range).map_err(reason));
        }
    }
}

/// Why a stream has no more responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
    /// See [`WatchStreams::end`].
    Stopped,
    /// See [`WatchStreams::end_slow`].
    TooSlow,
}

impl<S: ViewSource> WatchStreams<S> {
    /// Creates an empty set of streams.
    pub fn new(source: S, settings: HubConfig) -> Self {
        Self {
            source,
            settings,
            hub: None,
            wakers: Vec::new(),
            readers: Readers::default(),
            known_timeout: None,
            ended: false,
        }
    }

    /// Changes [`HubConfig::hub_bytes_max`]. Responses that are already queued stay.
    pub fn set_bytes_max(&mut self, bytes: usize) {
        self.settings.hub_bytes_max = bytes;
        if let Some(hub) = &mut self.hub {
            hub.set_bytes_max(bytes);
        }
    }

    /// The source of published views.
    pub fn source(&self) -> &S {
        &self.source
    }

    /// The hub, while there are streams.
    pub fn active_hub(&self) -> Option<&Hub> {
        self.hub.as_ref()
    }

    /// Opens a stream for `caller`. It must later be closed with [`WatchStreams::close`].
    pub fn open(&mut self, caller: Caller) -> StreamKey {
        let key = self.hub().open();
        if self.wakers.len() <= key.index() {
            self.wakers.resize_with(key.index() + 1, || None);
            self.readers
                .callers
                .resize(key.index() + 1, Caller::Anonymous);
        }
        self.readers.callers[key.index()] = caller.long_lived();
        key
    }

    /// Closes a stream. After the last one, unsubscribes from views.
    pub fn close(&mut self, stream: StreamKey) {
        self.wakers[stream.index()] = None;
        let hub = self.hub();
        hub.close(stream);
        if hub.streams() == 0 {
            (self.hub, self.known_timeout) = (None, None);
            self.source.want(false);
        }
    }

    /// Creates a watcher, and queues either the confirmation or the error.
    pub fn create(&mut self, now: Duration, stream: StreamKey, request: &WatchCreateRequest) {
        self.with_newest_published(|hub, published, readers| {
            match readers.authorize(stream, requested_range(request)) {
                // As in etcd, the error of a negative revision comes first. The hub has it.
                Err(error) if request.start_revision >= 0 => {
                    hub.advance(&published.view);
                    hub.reject(stream, denial_reason(error));
                }
                _ => hub.create(&published.view, now, stream, request),
            }
        });
    }

    /// Cancels a watcher.
    pub fn cancel(&mut self, stream: StreamKey, watch_id: i64) {
        self.with_newest(|hub, view| hub.cancel(view, stream, watch_id));
    }

    /// Requests a progress notification for a stream.
    pub fn request_progress(&mut self, now: Duration, stream: StreamKey) {
        self.with_newest(|hub, view| hub.request_progress(view, now, stream));
    }

    /// See [`Hub::announce_resumption`].
    pub fn announce_resumption(&mut self, stream: StreamKey) -> bool {
        self.with_newest(|hub, view| hub.announce_resumption(view, stream))
    }

    /// Returns the next response of a stream and the term for its header. If there is none, the task is woken later.
    ///
    /// # Errors
    /// If the stream has ended.
    pub fn poll_next(
        &mut self,
        stream: StreamKey,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(Response, u64), StreamEnd>> {
        if self.ended {
            return Poll::Ready(Err(StreamEnd::Stopped));
        }
        if self.hub().is_too_slow(stream) {
            return Poll::Ready(Err(StreamEnd::TooSlow));
        }
        let (next, term) = self.with_newest_published(|hub, published, _| {
            (hub.next(&published.view, stream), published.term)
        });
        match next {
            Next::Response(response) => return Poll::Ready(Ok((response, term))),
            Next::Again => cx.waker().wake_by_ref(),
            Next::Idle => {}
        }
        let waker = &mut self.wakers[stream.index()];
        match waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => *waker = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Size of the queued responses of a stream, in bytes. Shared events count in full.
    pub fn waiting_bytes(&self, stream: StreamKey) -> usize {
        self.hub.as_ref().map_or(0, |hub| hub.waiting_bytes(stream))
    }

    /// See [`Hub::watcher_bytes`].
    pub fn watcher_bytes(&self, stream: StreamKey) -> usize {
        self.hub.as_ref().map_or(0, |hub| hub.watcher_bytes(stream))
    }

    /// See [`Hub::reject`].
    pub fn reject(&mut self, stream: StreamKey, reason: &'static str) {
        self.with_newest(|hub, _| hub.reject(stream, reason));
    }

    /// When to call [`WatchStreams::turn`], even without new views.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.hub.as_ref()?.poll_timeout()
    }

    /// Passes new views to the streams and sends due progress notifications.
    pub fn turn(&mut self, now: Duration) {
        if self.hub.is_some() {
            // The caller asks for the timeout next, so it needs no wake-up.
            self.known_timeout = Some(Duration::ZERO);
            self.with_newest(|hub, view| hub.handle_timeout(view, now));
        }
    }

    /// Ends the streams that have not taken a response for `patience` since a compaction, although it holds records and files
    /// of the store. Call it at shorter intervals than that. Returns their number.
    pub fn end_slow(&mut self, now: Duration, patience: Duration) -> usize {
        match self.hub {
            Some(_) => self.with_newest(|hub, view| hub.end_slow(view, now, patience)),
            None => 0,
        }
    }

    /// Ends all streams and wakes all waiting tasks.
    pub fn end(&mut self) {
        self.ended = true;
        let waiting = self.wakers.iter_mut().filter_map(Option::take);
        waiting.for_each(Waker::wake);
    }

    /// Returns the hub. Creates it if there is none.
    fn hub(&mut self) -> &mut Hub {
        self.hub.get_or_insert_with(|| {
            // Subscribe before reading the newest view, so that no view is missed.
            self.source.want(true);
            Hub::new(self.settings, &self.source.newest().view)
        })
    }

    /// Passes all new views to the hub, then calls `act` with the newest one.
    fn with_newest_published<T>(
        &mut self,
        act: impl FnOnce(&mut Hub, &Published, &Readers) -> T,
    ) -> T {
        self.hub();
        let hub = self.hub.as_mut().expect("the hub exists");
        // Read the newest view before the kept ones. Then the kept ones include all views before it.
        let published = self.source.newest();
        let queued = self.source.take();
        for published in &queued {
            self.readers.update(hub, published);
            hub.advance(&published.view);
        }
        self.readers.update(hub, &published);
        let newest: &Arc<Published> = match queued.last() {
            Some(last) if is_newer(&last.view, &published.view) => last,
            _ => &published,
        };
        let result = act(hub, newest, &self.readers);
        // This call has taken the views for all streams of the thread, so it must wake the other streams.
        for ready in hub.take_ready() {
            if let Some(waker) = self.wakers[ready.index()].take() {
                waker.wake();
            }
        }
        let known = std::mem::replace(&mut self.known_timeout, hub.poll_timeout());
        if self
            .known_timeout
            .is_some_and(|at| known.is_none_or(|it| at < it))
        {
            self.source.wake();
        }
        result
    }

    fn with_newest<T>(&mut self, act: impl FnOnce(&mut Hub, &View) -> T) -> T {
        self.with_newest_published(|hub, published, _| act(hub, &published.view))
    }
}

fn is_newer(one: &View, other: &View) -> bool {
    (one.revision(), one.compact_revision()) > (other.revision(), other.compact_revision())
}

#[cfg(test)]
pub(super) mod tests {
    use std::cell::{Cell, Ref, RefCell};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use metastore_proto::etcdserverpb::PutRequest;

    use super::super::ViewQueue;
    use super::*;
    use crate::mvcc::{Changes, Store};

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The published views of a store.
    struct StoreSource {
        newest: RefCell<Arc<Published>>,
        backlog: RefCell<Option<ViewQueue>>,
        is_woken: Cell<bool>,
    }

    impl StoreSource {
        fn new(store: &Store) -> Self {
            Self {
                newest: RefCell::new(published(store)),
                backlog: RefCell::new(None),
                is_woken: Cell::default(),
            }
        }

        fn publish(&self, store: &Store) {
            let newest = published(store);
            *self.newest.borrow_mut() = Arc::clone(&newest);
            if let Some(backlog) = &mut *self.backlog.borrow_mut() {
                backlog.put(&newest);
            }
        }
    }

    impl ViewSource for StoreSource {
        fn want(&self, subscribe: bool) {
            *self.backlog.borrow_mut() = subscribe.then(ViewQueue::default);
        }

        fn newest(&self) -> impl Deref<Target = Arc<Published>> {
            Ref::map(self.newest.borrow(), |newest| newest)
        }

        fn take(&self) -> Vec<Arc<Published>> {
            let mut backlog = self.backlog.borrow_mut();
            backlog.as_mut().map_or(Vec::new(), ViewQueue::take)
        }

        fn wake(&self) {
            self.is_woken.set(true);
        }
    }

    pub(in crate::watch) fn published(store: &Store) -> Arc<Published> {
        Arc::new(Published {
            term: 7,
            ..Published::at_start(store.view(), 0)
        })
    }

    pub(in crate::watch) fn write(store: &mut Store) {
        let request = PutRequest {
            key: b"a".to_vec(),
            ..PutRequest::default()
        };
        store
            .put(&request, &mut Changes::new())
            .expect("a valid put");
    }

    /// Reads all responses of a stream and returns their number.
    fn read(streams: &mut WatchStreams<StoreSource>, stream: StreamKey, waker: &Waker) -> usize {
        let mut cx = Context::from_waker(waker);
        let mut count = 0;
        while let Poll::Ready(Ok((_, term))) = streams.poll_next(stream, &mut cx) {
            assert_eq!(term, 7);
            count += 1;
        }
        count
    }

    #[test]
    fn a_stream_is_woken_if_another_stream_took_the_view() {
        let mut store = Store::new();
        let settings = HubConfig::new(Duration::from_secs(600), 1 << 20);
        let mut streams = WatchStreams::new(StoreSource::new(&store), settings);
        let (one, other) = (
            streams.open(Caller::Anonymous),
            streams.open(Caller::Anonymous),
        );
        let request = WatchCreateRequest {
            key: b"a".to_vec(),
            ..WatchCreateRequest::default()
        };
        let woken = [Arc::<Count>::default(), Arc::default()];
        let [waker, other_waker] = woken.each_ref().map(|it| Waker::from(Arc::clone(it)));
        for (stream, waker) in [(one, &waker), (other, &other_waker)] {
            streams.create(Duration::ZERO, stream, &request);
            assert_eq!(
                read(&mut streams, stream, waker),
                1,
                "the watcher was created"
            );
        }
        let before = woken[1].0.load(Ordering::SeqCst);
        write(&mut store);
        streams.source().publish(&store);
        // This stream takes the view before the other one is woken for it.
        assert_eq!(read(&mut streams, one, &waker), 1);
        assert_eq!(woken[1].0.load(Ordering::SeqCst), before + 1);
        assert_eq!(read(&mut streams, other, &other_waker), 1);
        streams.end();
        let mut cx = Context::from_waker(&waker);
        assert!(matches!(
            streams.poll_next(one, &mut cx),
            Poll::Ready(Err(StreamEnd::Stopped))
        ));
    }

    #[test]
    fn a_progress_window_is_served_if_a_stream_took_the_view() {
        let (mut store, now) = (Store::new(), Duration::ZERO);
        let settings = HubConfig {
            progress_window: Duration::from_millis(150),
            ..HubConfig::new(Duration::from_secs(600), 1 << 20)
        };
        let mut streams = WatchStreams::new(StoreSource::new(&store), settings);
        let stream = streams.open(Caller::Anonymous);
        let request = WatchCreateRequest {
            key: b"quiet".to_vec(),
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        streams.create(now, stream, &request);
        assert!(streams.source().is_woken.take());
        streams.request_progress(now, stream);
        write(&mut store);
        streams.source().publish(&store);
        assert_eq!(read(&mut streams, stream, Waker::noop()), 2);
        assert!(streams.source().is_woken.take());
        streams.turn(now);
        assert_eq!(read(&mut streams, stream, Waker::noop()), 1);
        assert!(!streams.source().is_woken.take());
    }

    #[test]
    fn views_are_subscribed_while_there_are_streams() {
        let store = Store::new();
        let settings = HubConfig::new(Duration::from_secs(600), 1 << 20);
        let mut streams = WatchStreams::new(StoreSource::new(&store), settings);
        assert!(streams.source().backlog.borrow().is_none());
        let stream = streams.open(Caller::Anonymous);
        assert!(streams.source().backlog.borrow().is_some());
        streams.close(stream);
        assert!(streams.source().backlog.borrow().is_none());
    }
}
