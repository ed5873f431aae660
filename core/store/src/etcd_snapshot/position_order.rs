//! Iterates over the retained records of a view in order of position, using bounded memory.
//!
//! The event log already has the records from the compact revision onwards in that order. Older records are indexed
//! only by key, so they are sorted in batches, and each batch costs one scan of all keys.

use std::io;

use crate::api::key::KeyRange;
use crate::mvcc::record::Position;
use crate::mvcc::view::FIRST_REVISION;
use crate::mvcc::{Record, View};

/// The number of records sorted in one batch, which takes 24 MiB.
pub(super) const BATCH_RECORDS: usize = 1 << 20;

pub(super) struct PositionOrder<'a> {
    view: &'a View,
    batch_records: usize,
    batch: Vec<(Position, &'a Record)>,
    /// The batch has all records from the first position up to the second. If one batch is enough, it is sorted once.
    range: (Position, Position),
}

impl<'a> PositionOrder<'a> {
    /// Creates the iterator. `batch_records` must be at least 2.
    pub(super) fn new(view: &'a View, batch_records: usize) -> Self {
        Self {
            view,
            batch_records,
            batch: Vec::new(),
            range: Default::default(),
        }
    }

    pub(super) fn for_each(
        &mut self,
        mut visit: impl FnMut(&Record) -> io::Result<()>,
    ) -> io::Result<()> {
        let (view, mut from) = (self.view, (FIRST_REVISION, 0));
        while from.0 < view.compact_revision {
            if self.range.0 != from {
                self.fill(from);
            }
            self.batch
                .iter()
                .try_for_each(|(_, record)| visit(record))?;
            from = self.range.1;
        }
        (from.0..=view.revision)
            .flat_map(|revision| view.log.records(revision))
            .try_for_each(visit)
    }

    fn fill(&mut self, from: Position) {
        let Self { view, batch, .. } = self;
        let mut end = (view.compact_revision, 0);
        batch.clear();
        batch.reserve_exact(self.batch_records.min(view.keyspace.len()));
        for record in view
            .keyspace
            .histories(KeyRange::ALL)
            .filter_map(|it| it.live_at(view.compact_revision))
        {
            if (from..end).contains(&record.position()) {
                batch.push((record.position(), record));
            }
            if batch.len() == self.batch_records {
                let kept = batch.len() * 3 / 4;
                (end, _) = *batch.select_nth_unstable_by_key(kept, |it| it.0).1;
                batch.truncate(kept);
            }
        }
        batch.sort_unstable_by_key(|it| it.0);
        self.range = (from, end);
    }
}
