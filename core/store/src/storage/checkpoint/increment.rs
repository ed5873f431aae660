//! Adds the revisions of an incremental index file to the store of the files before it.

use super::follows;
use crate::mvcc::{Record, Store};

/// A store that is being extended. Its leases have keys but no terms yet.
#[derive(Debug)]
pub(super) struct Increment {
    pub(super) store: Store,
    /// The records of the next revision so far.
    current: Vec<Record>,
}

impl Increment {
    pub(super) fn after(store: Store) -> Self {
        Self {
            store,
            current: Vec::new(),
        }
    }

    pub(super) fn push(
        &mut self,
        record: Record,
        compact_revision: i64,
    ) -> Result<(), &'static str> {
        if record.sub_revision() == 0 {
            self.end_revision();
            // The later records may have taken the memory that the compaction has freed.
            if self.store.compact_revision() < compact_revision
                && compact_revision <= self.store.revision()
            {
                self.store.restore_compaction(compact_revision);
            }
        }
        if (record.mod_revision() - 1, record.sub_revision() as usize)
            != (self.store.revision(), self.current.len())
        {
            return Err("a change missing from its revision");
        }
        let previous = self
            .store
            .view
            .history(record.key())
            .map(|it| it.newest().clone());
        match &previous {
            Some(previous) => follows(previous, &record)?,
            None if (record.version(), record.create_revision()) == (1, record.mod_revision()) => {}
            None => return Err("a history without its beginning"),
        }
        self.store
            .restore_change(&record, previous.as_ref().filter(|it| !it.is_tombstone()));
        self.current.push(record);
        Ok(())
    }

    pub(super) fn finish(
        mut self,
        revision: i64,
        compact_revision: i64,
    ) -> Result<Store, &'static str> {
        self.end_revision();
        if revision != self.store.revision() || compact_revision < self.store.compact_revision() {
            return Err("revisions that do not continue the file before");
        }
        self.store.restore_compaction(compact_revision);
        Ok(self.store)
    }

    fn end_revision(&mut self) {
        if !self.current.is_empty() {
            self.store.view.log.push(std::mem::take(&mut self.current));
            self.store.view.revision += 1;
        }
    }
}
