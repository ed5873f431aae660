//! Finds the records to evict, oldest first.
//!
//! The event log has the records in the order of their age, so a cursor in it finds the next one without a search. Records
//! that a compaction has removed from the log before the cursor reached them are found by a sweep of the keyspace.

use super::record::Record;
use super::view::View;

/// How far eviction has come. It is local to a member.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvictionCursor {
    /// The revision of the next record in the event log, and its index there.
    next: (i64, usize),
    sweep: Option<Sweep>,
    /// Whether records that are older than the cursor may be in memory, so that another sweep is needed.
    has_skipped: bool,
}

/// A pass over the keyspace that evicts the records before the cursor.
#[derive(Clone, Debug, Default)]
struct Sweep {
    last: Option<Record>,
}

impl EvictionCursor {
    /// Moves the sweep or the cursor by one record. Returns the record if it is old enough, and `None` at the end.
    pub(super) fn next_candidate(&mut self, view: &View, written: i64) -> Option<Option<Record>> {
        let first = view.log.first_revision().min(written + 1);
        if self.next.0 < first {
            (self.next, self.has_skipped) = ((first, 0), true);
        }
        if self.sweep.is_none() && std::mem::take(&mut self.has_skipped) {
            self.sweep = Some(Sweep::default());
        }
        let (revision, index) = self.next;
        if let Some(Sweep { last }) = self.sweep.take() {
            let record = view.retained_after(last.as_ref()).next().cloned();
            self.sweep = record.is_some().then(|| Sweep {
                last: record.clone(),
            });
            return Some(record.filter(|it| it.mod_revision() < revision));
        }
        if revision > written {
            return None;
        }
        let records = view.records(revision);
        self.next = if index + 1 < records.len() {
            (revision, index + 1)
        } else {
            (revision + 1, 0)
        };
        Some(records.get(index).cloned())
    }

    /// Makes the cursor return the records that it has passed again, even those of its own revision.
    pub(super) fn revisit(&mut self) {
        (self.next.1, self.has_skipped) = (0, true);
    }
}
