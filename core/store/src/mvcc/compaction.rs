//! Background compaction: removes compacted records, a few keys at a time.

use super::history::Trim;
use super::{CompactionProgress, Store, footprint};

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
    revision: i64,
    index: usize,
    /// The compact revision of the current pass.
    target: i64,
    /// The compact revision up to which everything is removed.
    finished: i64,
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
    fn set_target(&mut self, target: i64) {
        if self.target != target && self.revision >= self.target {
            (self.revision, self.index) = (self.target, 0);
        }
        self.target = target;
    }
}

impl Store {
    /// Whether all compacted records are removed.
    pub fn is_compaction_finished(&self) -> bool {
        self.cursor.finished == self.view.compact_revision
    }

    /// Removes compacted records, examining at most `keys_max` changes.
    ///
    /// Existing views are not affected. Members may call this at different times, because no response depends on it.
    pub fn remove_compacted(&mut self, keys_max: usize) -> CompactionProgress {
        let compact = self.view.compact_revision;
        if self.is_compaction_finished() {
            return CompactionProgress::Done;
        }
        self.cursor.set_target(compact);
        let mut left = keys_max.max(1);
        self.cursor.revision = self.cursor.revision.max(self.view.log.first_revision());
        while left > 0 && self.cursor.revision <= compact {
            let (revision, index) = (self.cursor.revision, self.cursor.index);
            left -= 1;
            match self.view.log.records(revision).get(index).cloned() {
                Some(record) => {
                    self.trim(record.key(), compact, revision);
                    self.cursor.index += 1;
                }
                None => {
                    self.cursor.revision += 1;
                    self.cursor.index = 0;
                }
            }
        }
        self.view.log.drop_below(self.cursor.revision.min(compact));
        if self.cursor.revision <= compact {
            return CompactionProgress::More;
        }
        self.cursor = CompactionCursor::finished_at(compact);
        CompactionProgress::Done
    }

    fn trim(&mut self, key: &[u8], compact: i64, passing: i64) {
        // An edit copies the path to the key, so first check whether there is anything to remove.
        let Some(history) = self
            .view
            .keyspace
            .get(key)
            .filter(|it| it.can_trim(compact, passing))
        else {
            return;
        };
        for record in history.trimmed(compact, passing) {
            self.operations.compacted_records += 1;
            self.view.released_bytes += footprint::of_any(record);
            if self.residency.resident_bytes > 0 {
                self.residency.remove(record);
            }
        }
        let freed = self
            .view
            .keyspace
            .edit(key, |history| match history.trim(compact, passing) {
                Trim::Freed(bytes) => (true, bytes),
                Trim::AllRemovable(bytes) => (false, bytes),
            });
        let freed = freed.expect("the history was just found");
        self.bytes_in_use -= freed;
        self.removed_bytes += freed;
    }
}
