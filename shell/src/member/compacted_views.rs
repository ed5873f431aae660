//! Keeps views from just before each compaction for a while, so that paginated lists can finish.
//!
//! Every member keeps its own views, so a client may ask any member for the next page. The views share all uncompacted
//! data with the store. The compacted data uses memory that the quota does not count, so this module bounds it.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use metastore_core::mvcc::View;
use metastore_core::state::published::Published;

use crate::sync::Instant;

/// With more compactions in the time of retention, the oldest views end early.
const VIEWS_MAX: usize = 32;

/// The retained views. Clones share the same views.
#[derive(Clone)]
pub(crate) struct CompactedViews {
    retention: Duration,
    /// The oldest first.
    views: Arc<ArcSwap<Vec<CompactedView>>>,
}

#[derive(Clone)]
pub(crate) struct CompactedView {
    view: View,
    compacted_at: Instant,
    /// [`Published::removed_bytes`] before the compaction. This view keeps at most what was removed since.
    removed_bytes: u64,
    /// Whether a snapshot has replaced the store. Then this view shares nothing with it.
    is_replaced: bool,
}

impl CompactedViews {
    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            retention,
            views: Arc::default(),
        }
    }

    /// Retains `now` if it is the first view after a compaction. Call it before readers can see that view.
    pub(crate) fn record(&self, before: &Published, now: &Published) {
        if Arc::ptr_eq(&before.compactions, &now.compactions) {
            return;
        }
        let (seen, last) = (before.view.compact_revision(), before.compactions.last());
        if last.is_some_and(|last| {
            now.compactions
                .iter()
                .all(|it| it.revision != last.revision)
        }) {
            let replaced = |it: &CompactedView| CompactedView {
                is_replaced: true,
                ..it.clone()
            };
            self.views
                .rcu(|views| Vec::from_iter(views.iter().map(replaced)));
        }
        if let Some(first) = now.compactions.iter().find(|it| it.revision > seen) {
            let kept = CompactedView {
                view: now.view.without_compaction(*first),
                compacted_at: Instant::now(),
                removed_bytes: now.removed_bytes,
                is_replaced: false,
            };
            self.views
                .rcu(|views| views.iter().chain([&kept]).cloned().collect::<Vec<_>>());
        }
    }

    /// Returns a view that can still read this compacted revision.
    pub(crate) fn get(&self, revision: i64) -> Option<View> {
        let views = self.views.load();
        // The newest that reaches back so far: only it is sure to have the revision.
        let kept = views
            .iter()
            .rfind(|it| it.view.compact_revision() <= revision)?;
        let is_usable =
            revision <= kept.view.revision() && kept.compacted_at.elapsed() < self.retention;
        is_usable.then(|| kept.view.clone())
    }

    /// Removes the views that have expired, and those that retain more than `bytes_max`. Dropping the result can take a
    /// long time.
    pub(crate) fn expire(
        &self,
        published: &Published,
        bytes_max: u64,
    ) -> Option<Arc<Vec<CompactedView>>> {
        let expired = |views: &[CompactedView]| {
            let is_over = |it: &&CompactedView| {
                it.is_replaced
                    || it.view.released_bytes() < published.released_bytes_min
                    || it.compacted_at.elapsed() >= self.retention
                    || published.removed_bytes.saturating_sub(it.removed_bytes) > bytes_max
            };
            views
                .iter()
                .take_while(is_over)
                .count()
                .max(views.len().saturating_sub(VIEWS_MAX))
        };
        (expired(&self.views.load()) > 0)
            .then(|| self.views.rcu(|views| views[expired(views)..].to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::{Changes, CompactionProgress, Store};
    use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};

    use super::*;

    fn published(store: &Store) -> Published {
        Published {
            compactions: Arc::clone(store.compactions()),
            removed_bytes: store.removed_bytes(),
            ..Published::at_start(store.view(), 0)
        }
    }

    /// Overwrites a key with each revision as its value, and compacts after each of them, in one step of the member.
    fn step(store: &mut Store, views: &CompactedViews, compactions: usize) {
        let before = published(store);
        for _ in 0..compactions {
            let revision = store.revision() + 1;
            let put = PutRequest {
                key: b"k".into(),
                value: format!("{revision:0500}").into(),
                ..PutRequest::default()
            };
            store.put(&put, &mut Changes::new()).unwrap();
            store
                .compact(&CompactionRequest {
                    revision,
                    physical: false,
                })
                .unwrap();
        }
        views.record(&before, &published(store));
        while store.remove_compacted(9) == CompactionProgress::More {}
    }

    fn readable(store: &Store, views: &CompactedViews) -> Vec<i64> {
        let read = |revision: &i64| {
            let request = RangeRequest {
                key: b"k".into(),
                revision: *revision,
                ..RangeRequest::default()
            };
            let found = views
                .get(*revision)
                .map(|it| it.range(&request).unwrap().kvs);
            found
                .inspect(|it| assert_eq!(it[0].mod_revision, *revision))
                .is_some()
        };
        (2..store.compact_revision()).filter(read).collect()
    }

    #[test]
    fn compacted_revisions_stay_readable_until_they_take_too_much() {
        let (mut store, views) = (Store::new(), CompactedViews::new(Duration::from_secs(600)));
        for compactions in [1, 3, 1, 1] {
            step(&mut store, &views, compactions);
        }
        assert!(views.expire(&published(&store), 1 << 20).is_none());
        assert_eq!(readable(&store, &views), [2, 3, 4, 5, 6]);
        views.expire(&published(&store), 1500);
        assert_eq!(readable(&store, &views), [5, 6]);
        for _ in 0..100 {
            step(&mut store, &views, 1);
        }
        views.expire(&published(&store), 1 << 20);
        assert_eq!(readable(&store, &views).len(), VIEWS_MAX);
        let installed = Published::at_start(store.view(), 0);
        views.record(&published(&store), &installed);
        views.expire(&installed, 1 << 20);
        assert_eq!(readable(&store, &views), [0; 0]);
    }
}
