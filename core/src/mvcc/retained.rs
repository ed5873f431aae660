//! Retained records: those that are part of the replicated state, as opposed to compacted records that have not been
//! removed yet.

use super::history::History;
use super::{Record, View};
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::work::Work;

impl View {
    /// Every record that survives the current compact revision, ordered by key and position.
    ///
    /// Members with the same revision and compact revision have the same retained records, regardless of the progress
    /// of their background compaction.
    pub fn retained(&self) -> impl Iterator<Item = &Record> {
        let histories = self.keyspace.histories(KeyRange::ALL);
        histories.flat_map(|history| history.retained(self.compact_revision))
    }

    /// The newest retained record of each key in `range`, in key order. This includes tombstones until they are
    /// compacted. The cost of scanning a range is the number of these records.
    pub(crate) fn newest_retained<'a>(
        &'a self,
        range: KeyRange<'a>,
    ) -> impl Iterator<Item = &'a Record> {
        let compact = self.compact_revision;
        let runs = self.keyspace.runs(range);
        let runs = runs.filter(move |run| !run.is_compacted(compact));
        let histories = runs.flat_map(|run| run.histories);
        let newest = histories.map(History::newest);
        newest.filter(move |record| record.is_retained(compact))
    }

    /// Adds the cost of scanning `range` to `work`, mostly without reading the records.
    ///
    /// # Errors
    /// If the total exceeds the limit.
    pub(crate) fn count_scan(&self, range: KeyRange<'_>, work: &mut Work) -> Result<(), KvError> {
        for run in self.keyspace.runs(range) {
            work.add(Work::SCAN * run.retained_keys(self.compact_revision) as u64)?;
        }
        Ok(())
    }
}

impl Record {
    /// Whether a key with this newest record survives a compaction at `compact`.
    pub(crate) fn is_retained(&self, compact: i64) -> bool {
        !self.is_tombstone() || self.mod_revision() >= compact
    }
}
