//! Retained records: those that are part of the replicated state, as opposed to compacted records that have not been
//! removed yet.

use super::history::History;
use super::values::file_set::Wait;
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

    /// The part of [`View::retained`] that follows `last`, which may come from an earlier view. All of it for `None`.
    pub fn retained_after<'a>(
        &'a self,
        last: Option<&'a Record>,
    ) -> impl Iterator<Item = &'a Record> {
        let (key, position) = last.map_or((&[][..], (0, 0)), |it| (it.key(), it.position()));
        let compact = self.compact_revision;
        let mut histories = self.histories(KeyRange::From(key)).peekable();
        let begun = histories
            .next_if(|it| it.key() == key)
            .into_iter()
            .flat_map(move |history| {
                let is_passed = move |it: &&Record| {
                    it.position() <= position
                        || history.retained_at(it.position(), compact).is_none()
                };
                history.since(position.0).skip_while(is_passed)
            });
        begun.chain(histories.flat_map(move |it| it.retained(compact)))
    }

    /// The retained record that has the key and the position of `record`. It may be evicted even if `record` is not.
    pub fn own_copy(&self, record: &Record) -> Option<&Record> {
        self.history(record.key())?
            .retained_at(record.position(), self.compact_revision)
    }

    /// The record with its value, if this view has an intact copy of one that is damaged in an earlier view. It may wait
    /// for the disk.
    pub fn repaired(&self, damaged: &Record) -> Option<Record> {
        let mut record = self.own_copy(damaged).filter(|it| *it == damaged)?.clone();
        self.files
            .load(std::slice::from_mut(&mut record), Wait::ForDisk)
            .ok()?;
        Some(record)
    }

    /// Every record that a reader can reach, including compacted ones that are not removed yet. Those may come twice.
    pub fn held(&self) -> impl Iterator<Item = &Record> {
        let compacted =
            (self.log.first_revision()..self.compact_revision).flat_map(|it| self.records(it));
        self.histories(KeyRange::ALL)
            .flat_map(History::iter)
            .chain(compacted)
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
