//! Models of views on their way to a connection thread. That of a whole member adds the watchers.

use metastore_core::mvcc::Store;

use super::*;
use crate::sync::model::{block_on, check};
use crate::sync::thread::{self, JoinHandle};

fn view(applied: u64) -> Arc<Published> {
    Arc::new(Published {
        applied,
        ..Published::at_start(Store::new().view(), 0)
    })
}

fn publish(feed: &ViewFeed, views: Vec<Arc<Published>>) -> JoinHandle<()> {
    let feed = feed.clone();
    thread::spawn(move || {
        for view in views {
            feed.push(&view);
            feed.wake_for_views();
        }
    })
}

#[test]
fn a_subscribed_thread_is_woken_for_the_newest_view_and_gets_views_in_order() {
    check(1000, || {
        let feed = ViewFeed::default();
        feed.subscribe(true);
        publish(&feed, (1..=3).map(view).collect());
        let mut taken = Vec::new();
        while taken.last() != Some(&3) {
            block_on(feed.woken());
            taken.extend(feed.take().iter().map(|it| it.applied));
        }
        assert_eq!(taken[0], 1, "the first of a compact revision is kept");
        assert!(taken.is_sorted_by(|a, b| a < b), "{taken:?}");
    });
}

/// Nobody would take such a view. It would keep an old tree in memory, and each batch of the member thread would wake
/// this thread for it.
#[test]
fn no_view_stays_in_the_feed_of_a_thread_that_has_unsubscribed() {
    check(500, || {
        let (feed, view) = (ViewFeed::default(), view(1));
        feed.subscribe(true);
        let member = publish(&feed, vec![Arc::clone(&view)]);
        feed.subscribe(false);
        member.join().expect("no panic");
        assert_eq!(Arc::strong_count(&view), 1, "the feed keeps the view");
        assert!(!feed.0.has_views.load(Ordering::SeqCst));
    });
}
