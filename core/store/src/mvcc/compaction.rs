//! Background compaction: removes compacted records, a few keys at a time.

use super::compaction_cursor::CompactionCursor;
use super::history::Trim;
use super::operations::Operations;
use super::{Store, footprint};

/// The result of [`Store::remove_compacted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionProgress {
    /// All compacted records are removed.
    Done,
    /// More records have to be removed. Call again.
    More,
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

    /// Repeats the compactions that an index file records, and removes their records.
    pub(crate) fn restore_compaction(&mut self, revision: i64) {
        self.view.compact_revision = revision;
        self.usage.compact(revision);
        self.remove_compacted(usize::MAX);
        (self.removed_bytes, self.view.released_bytes) = (0, 0);
        self.operations = Operations::default();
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
