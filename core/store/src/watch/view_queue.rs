//! ViewQueue: published views that a hub has not taken yet.

use std::sync::Arc;

use crate::state::published::Published;

/// The queue of views for one hub.
///
/// A new view replaces the previous one, unless that was the first view with its compact revision. Compacted records
/// are removed only after that view is published, so it is the last one that is sure to have all earlier events. A slow
/// hub thus never misses events because of a compaction, provided that it takes the queued views before it reads the
/// newest one.
#[derive(Default)]
pub struct ViewQueue {
    views: Vec<Arc<Published>>,
    /// Whether the next view replaces the last one.
    last_is_replaceable: bool,
    /// The compact revision of the newest view.
    compact_revision: Option<i64>,
}

impl ViewQueue {
    /// Adds the newest published view.
    pub fn put(&mut self, published: &Arc<Published>) {
        let compact_revision = Some(published.view.compact_revision());
        let is_first_with_compact_revision = self.compact_revision != compact_revision;
        if self.last_is_replaceable {
            self.views.pop();
        }
        self.views.push(Arc::clone(published));
        self.last_is_replaceable = !is_first_with_compact_revision;
        self.compact_revision = compact_revision;
    }

    /// Returns all queued views, oldest first.
    pub fn take(&mut self) -> Vec<Arc<Published>> {
        self.last_is_replaceable = false;
        std::mem::take(&mut self.views)
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::CompactionRequest;

    use super::super::streams::tests::{published, write};
    use super::*;
    use crate::mvcc::Store;

    #[test]
    fn the_first_view_after_each_compaction_is_not_replaced() {
        let mut backlog = ViewQueue::default();
        let mut store = Store::new();
        for revision in 2..8 {
            write(&mut store);
            if revision % 3 == 0 {
                let physical = false;
                let request = CompactionRequest { revision, physical };
                store.compact(&request).expect("a valid compaction");
            }
            backlog.put(&published(&store));
        }
        let kept: Vec<i64> = backlog.take().iter().map(|it| it.view.revision()).collect();
        // The compact revisions -1, 3 and 6 start with the views at revisions 2, 3 and 6.
        assert_eq!(kept, [2, 3, 6, 7]);
        assert!(backlog.take().is_empty());
    }

    #[test]
    fn views_that_were_taken_are_not_returned_again() {
        let mut backlog = ViewQueue::default();
        let mut store = Store::new();
        for _ in 0..2 {
            write(&mut store);
            backlog.put(&published(&store));
        }
        assert_eq!(backlog.take().len(), 2);
        for _ in 0..3 {
            write(&mut store);
            backlog.put(&published(&store));
        }
        let kept: Vec<i64> = backlog.take().iter().map(|it| it.view.revision()).collect();
        assert_eq!(kept, [6]);
    }
}
