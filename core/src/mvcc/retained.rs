//! Retained records: those that belong to the state. Other records were compacted and are not removed yet.

use super::history::History;
use super::{Record, View};
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::work::Work;

impl View {
    /// Every record that no compaction may remove, ordered by key and position.
    ///
    /// Members with the same revision and compact revision have the same ones, however far their background compaction
    /// is.
    pub(crate) fn retained(&self) -> impl Iterator<Item = &Record> {
        let histories = self.keyspace.histories(KeyRange::ALL);
        histories.flat_map(|history| history.retained(self.compact_revision))
    }

    /// The newest record of each key that belongs to the state, in key order. A tombstone does until a compaction may
    /// remove it. The cost of scanning a range is the number of these records.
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
    /// Whether a key with this newest record belongs to the state.
    pub(crate) fn is_retained(&self, compact: i64) -> bool {
        !self.is_tombstone() || self.mod_revision() >= compact
    }
}
