//! Event log: the records that each revision wrote, in order. Watch catch-up and background compaction read it.

use std::ops::Deref;
use std::sync::Arc;

use arrayvec::ArrayVec;
use im::OrdMap;

use super::record::Record;
use crate::sizes::Size;

/// The records of every revision, from the oldest one kept to the newest. Cloning is O(1).
///
/// Revisions are contiguous and each has at least one record, so the position of a revision can be computed. The
/// records are shared with the key histories. Full blocks live in a persistent map and the newest block is kept outside
/// it, so an append touches only one block.
#[derive(Clone, Debug)]
pub struct EventLog {
    full: OrdMap<i64, Arc<Block>>,
    tail: Arc<Block>,
    /// The revision of the first entry of block 0, even if that block was dropped.
    origin: i64,
    /// The oldest revision that is not dropped. The entries before it in its block are empty.
    first: i64,
    /// The revision of the next append.
    next: i64,
}

/// The records of consecutive revisions.
#[derive(Clone, Debug, Default)]
struct Block {
    /// The only record of each revision. `None` if it has several, or was dropped.
    single: ArrayVec<Option<Record>, BLOCK>,
    /// At the same indexes, up to the last revision that has several records.
    many: Vec<Option<Arc<ManyRecords>>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ManyRecords {
    records: Vec<Record>,
    is_sorted_delete: bool,
}

impl From<Vec<Record>> for ManyRecords {
    fn from(records: Vec<Record>) -> Self {
        Self {
            records,
            is_sorted_delete: false,
        }
    }
}

impl Deref for ManyRecords {
    type Target = [Record];

    fn deref(&self) -> &[Record] {
        &self.records
    }
}

impl EventLog {
    /// An empty log. Its first revision will be `origin`.
    pub fn starting_at(origin: i64) -> Self {
        EventLog {
            full: OrdMap::new(),
            tail: Arc::default(),
            origin,
            first: origin,
            next: origin,
        }
    }

    /// The revision after the newest one.
    pub fn next_revision(&self) -> i64 {
        self.next
    }

    /// The oldest revision in the log, or [`EventLog::next_revision`] if the log is empty.
    pub fn first_revision(&self) -> i64 {
        self.first
    }

    /// The records written by `revision`, in order. Empty if the revision is not in the log.
    pub fn records(&self, revision: i64) -> &[Record] {
        match self
            .get(revision)
            .map(|(block, at)| (block.many.get(at), &block.single[at]))
        {
            Some((Some(Some(many)), _)) => many,
            Some((_, single)) => single.as_slice(),
            None => &[],
        }
    }

    fn many(&self, revision: i64) -> Option<&Arc<ManyRecords>> {
        let (block, at) = self.get(revision)?;
        block.many.get(at)?.as_ref()
    }

    fn get(&self, revision: i64) -> Option<(&Block, usize)> {
        if !(self.first..self.next).contains(&revision) {
            return None;
        }
        let block = self.block_of(revision);
        let written = match block == self.block_of(self.next) {
            true => &self.tail,
            false => self.full.get(&block)?,
        };
        Some((written, self.index_in_block(revision)))
    }

    /// The records of a revision, as a shared handle that can outlive the log.
    pub(crate) fn share(&self, revision: i64) -> Arc<ManyRecords> {
        match self.many(revision) {
            Some(many) => Arc::clone(many),
            None => Arc::new(self.records(revision).to_vec().into()),
        }
    }

    /// Whether a revision consists only of several deletes in key order. Range deletes and lease revocations produce
    /// such revisions, and they are the only commands whose size is unbounded.
    pub(crate) fn is_sorted_delete(&self, revision: i64) -> bool {
        self.many(revision).is_some_and(|it| it.is_sorted_delete)
    }

    /// Appends the records of the next revision. There must be at least one.
    pub fn push(&mut self, mut records: Vec<Record>) {
        assert!(!records.is_empty(), "every revision changes something");
        let (mut is_sorted_delete, mut last_key) = (true, &[][..]);
        for record in &records {
            assert!(
                record.mod_revision() == self.next,
                "revisions are contiguous"
            );
            is_sorted_delete = is_sorted_delete && record.is_tombstone() && last_key < record.key();
            last_key = record.key();
        }
        if records.len() == 1 {
            return self.push_one(records.swap_remove(0));
        }
        records.shrink_to_fit();
        let tail = Arc::make_mut(&mut self.tail);
        tail.many.resize(tail.single.len(), None);
        tail.many.push(Some(Arc::new(ManyRecords {
            records,
            is_sorted_delete,
        })));
        self.append(None);
    }

    /// Appends the next revision, which has only this record.
    pub fn push_one(&mut self, record: Record) {
        assert!(
            record.mod_revision() == self.next,
            "revisions are contiguous"
        );
        self.append(Some(record));
    }

    /// Drops the revisions below `revision`, which must not be above the newest one. Their records are released even if
    /// the rest of their block stays, because they may be large and no longer count against any quota.
    pub fn drop_below(&mut self, revision: i64) {
        if revision <= self.first {
            return;
        }
        let (block, count) = (self.block_of(revision), self.index_in_block(revision));
        for dropped in self.block_of(self.first)..block {
            self.full.remove(&dropped);
        }
        self.first = revision;
        let block = self.block_mut(block);
        block.single[..count].fill(None);
        block.many.iter_mut().take(count).for_each(|it| *it = None);
    }

    /// Replaces the record that has the same position, if the log still has it.
    pub(super) fn replace(&mut self, record: Record) {
        let revision = record.mod_revision();
        let Ok(index) = self
            .records(revision)
            .binary_search_by_key(&record.position(), Record::position)
        else {
            return;
        };
        let (block, entry) = (self.block_of(revision), self.index_in_block(revision));
        let block = self.block_mut(block);
        match block.many.get_mut(entry) {
            Some(Some(many)) => Arc::make_mut(many).records[index] = record,
            _ => block.single[entry] = Some(record),
        }
    }

    fn block_mut(&mut self, block: i64) -> &mut Block {
        Arc::make_mut(self.full.get_mut(&block).unwrap_or(&mut self.tail))
    }

    fn append(&mut self, single: Option<Record>) {
        let tail = Arc::make_mut(&mut self.tail);
        tail.single.push(single);
        if Size::BlockRevisions.is_reached(tail.single.len(), BLOCK) {
            tail.many.shrink_to_fit();
            let full = std::mem::take(&mut self.tail);
            self.full.insert(self.block_of(self.next), full);
        }
        self.next += 1;
    }

    fn block_of(&self, revision: i64) -> i64 {
        (revision - self.origin) / block_revisions()
    }

    fn index_in_block(&self, revision: i64) -> usize {
        usize::try_from((revision - self.origin) % block_revisions())
            .expect("a remainder of a positive number")
    }
}

/// A block takes exactly 512 bytes, with its reference counts.
const BLOCK: usize = 58;

#[inline(always)]
fn block_revisions() -> i64 {
    Size::BlockRevisions.or(BLOCK) as i64
}

#[cfg(test)]
mod tests {
    use super::super::record::RecordPacker;
    use super::*;

    fn records(revision: i64, count: u32) -> Vec<Record> {
        let mut packer = RecordPacker::default();
        (0..count)
            .map(|sub| packer.tombstone(b"k", (revision, sub)))
            .collect()
    }

    #[test]
    fn a_block_fills_its_allocation() {
        assert_eq!(size_of::<Block>() + 16, 512);
    }

    #[test]
    fn every_revision_is_found_until_it_is_dropped() {
        let mut log = EventLog::starting_at(2);
        let mut early = log.clone();
        for revision in 2..500 {
            log.push(records(revision, 1 + (revision % 7 == 0) as u32));
            if revision == 100 {
                early = log.clone();
            }
        }
        log.drop_below(300);
        assert_eq!(log.first_revision(), 300);
        for revision in 0..600 {
            let expected = if (log.first_revision()..500).contains(&revision) {
                1 + usize::from(revision % 7 == 0)
            } else {
                0
            };
            assert_eq!(log.records(revision).len(), expected, "{revision}");
            assert!(
                log.records(revision)
                    .iter()
                    .all(|record| record.mod_revision() == revision)
            );
        }
        assert_eq!(
            (early.first_revision(), early.next_revision()),
            (2, 101),
            "a clone does not change"
        );
        assert_eq!(early.records(100).len(), 1);
        assert!(early.records(101).is_empty());
    }

    #[test]
    fn a_dropped_record_is_freed_although_its_block_stays() {
        let mut log = EventLog::starting_at(2);
        let many: Vec<_> = (2..100)
            .map(|revision| {
                log.push(records(revision, 2));
                Arc::downgrade(&log.share(revision))
            })
            .collect();
        // In a full block, and in the tail.
        for below in [10, 90] {
            log.drop_below(below);
            let freed = many.iter().filter(|it| it.upgrade().is_none()).count();
            assert_eq!(freed as i64, below - 2);
        }
    }
}
