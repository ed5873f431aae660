//! Delivers published views to the watchers of one connection thread.

use std::sync::Arc;

use metastore_core::state::published::Published;
use metastore_core::watch::ViewQueue;
use tokio::sync::Notify;

use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};

#[cfg(test)]
mod interleavings;

/// Carries views from the member thread to one connection thread. Clones share the same feed.
#[derive(Clone, Default)]
pub(crate) struct ViewFeed(Arc<FeedState>);

#[derive(Default)]
struct FeedState {
    /// Whether the thread has watchers.
    subscribed: AtomicBool,
    /// Whether `views` has any. It saves taking the lock.
    has_views: AtomicBool,
    views: Mutex<ViewQueue>,
    wakeup: Notify,
}

impl ViewFeed {
    /// Queues a view if the thread has subscribed. Call it only after readers can see the view.
    pub(crate) fn push(&self, published: &Arc<Published>) {
        if !self.0.subscribed.load(Ordering::SeqCst) {
            return;
        }
        let mut views = self.0.views.lock();
        // The thread may have unsubscribed and cleared the queue meanwhile. Nobody would take the view then.
        if self.0.subscribed.load(Ordering::SeqCst) {
            views.put(published);
            self.0.has_views.store(true, Ordering::SeqCst);
        }
    }

    /// Wakes the thread if it has views to take.
    pub(crate) fn wake_for_views(&self) {
        if self.0.has_views.load(Ordering::SeqCst) {
            self.wake();
        }
    }

    /// Wakes the thread.
    pub(crate) fn wake(&self) {
        self.0.wakeup.notify_one();
    }

    /// Subscribes or unsubscribes the thread. A subscriber receives every view that is published after it subscribed.
    pub(crate) fn subscribe(&self, subscribed: bool) {
        self.0.subscribed.store(subscribed, Ordering::SeqCst);
        if !subscribed {
            *self.0.views.lock() = ViewQueue::default();
            self.0.has_views.store(false, Ordering::SeqCst);
        }
    }

    /// Takes all queued views, oldest first.
    pub(crate) fn take(&self) -> Vec<Arc<Published>> {
        if !self.0.has_views.load(Ordering::SeqCst) {
            return Vec::new();
        }
        let mut views = self.0.views.lock();
        self.0.has_views.store(false, Ordering::SeqCst);
        views.take()
    }

    /// Waits until the thread is woken. Returns immediately if it was woken since the last call.
    pub(crate) async fn woken(&self) {
        self.0.wakeup.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::Store;

    use super::*;

    #[test]
    fn only_a_subscribed_thread_gets_views() {
        let published = Arc::new(Published::at_start(Store::new().view(), 0));
        let feed = ViewFeed::default();
        feed.push(&published);
        assert!(feed.take().is_empty(), "it has not subscribed");
        feed.subscribe(true);
        feed.push(&published);
        assert_eq!(feed.take().len(), 1);
        assert!(feed.take().is_empty());
        feed.push(&published);
        feed.subscribe(false);
        assert!(feed.take().is_empty(), "the subscription has ended");
    }
}
