//! Where background compaction goes on.

/// The progress of background compaction: the next change to visit, and the compact revision of the last finished pass.
///
/// A pass visits every change from the last finished compact revision to the current one. The former is included
/// because tombstones at that revision were kept. Once the pass has visited a key's last change at or below the compact
/// revision, all removable records of that key are gone.
///
/// The compact revision may advance during a pass. A change that was already visited needs no second visit: either it
/// was the key's last change and the key is done, or a later change of the key is still ahead. The exception is changes
/// exactly at the old compact revision, which were kept. If the pass has reached them, it goes back and visits them
/// again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionCursor {
    pub(super) revision: i64,
    pub(super) index: usize,
    /// The compact revision of the current pass.
    target: i64,
    /// The compact revision up to which everything is removed.
    pub(super) finished: i64,
}

impl CompactionCursor {
    pub(super) fn finished_at(compact_revision: i64) -> Self {
        CompactionCursor {
            revision: compact_revision,
            index: 0,
            target: compact_revision,
            finished: compact_revision,
        }
    }

    /// Sets the compact revision of the current pass.
    pub(super) fn set_target(&mut self, target: i64) {
        if self.target != target && self.revision >= self.target {
            (self.revision, self.index) = (self.target, 0);
        }
        self.target = target;
    }
}
