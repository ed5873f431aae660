//! The evicted values that a log entry is waiting for, and what its compares have learned from those that were loaded.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::batch::unloaded;
use crate::api::error::KvError;
use crate::mvcc::record::{Position, Record};

/// Evicted records that an entry needs. It may need others once these are supplied.
#[derive(Debug)]
pub struct MissingValues {
    /// The records whose values are needed.
    pub records: Vec<Record>,
    /// What they are needed for.
    pub purpose: Purpose,
}

/// What an entry needs values for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A compare needs their order.
    Compare,
    /// Puts with `ignore_value` write them again.
    Rewrite,
    /// Only the response needs them.
    Response,
    /// None are listed, because the response would exceed its limit.
    OversizeResponse,
}

/// How the evicted values that an entry compares are ordered. The values themselves might not fit into memory.
#[derive(Debug, Default)]
pub(crate) struct ComparedValues {
    /// The values in the entry's compares, numbered from 1.
    given: BTreeMap<Arc<[u8]>, usize>,
    /// That of the last compare, with its number.
    current: (Arc<[u8]>, usize),
    orders: BTreeMap<usize, BTreeMap<Position, Ordering>>,
    /// The total length of the values that were read for `orders`.
    read_bytes: usize,
    /// The total length of those that the present trial of the entry has used. The limit on its work bounds this.
    used_bytes: usize,
    /// What `used_bytes` was when the last compare began.
    used_before_bytes: usize,
    /// Where the search for missing values goes on, once a trial has lacked one.
    cursor: Option<Cursor>,
    /// What the last failed call of `order` has lacked.
    pub(crate) missing: Option<MissingValues>,
}

/// A place among the compares of a transaction. `txn/cursor.rs` moves it.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    /// The progress in each transaction that has been entered, the outermost first.
    pub(crate) levels: Vec<Level>,
    /// The cost of the finished compares.
    pub(crate) work: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Level {
    pub(crate) compares: usize,
    pub(crate) has_failed: bool,
    pub(crate) operations: usize,
}

impl ComparedValues {
    /// Begins a trial of the entry at its first compare.
    pub(crate) fn restart(&mut self) {
        self.used_bytes = 0;
    }

    /// Goes back to the compare that has lacked a value, and returns its place. `None` if no value has been loaded.
    pub(crate) fn resume(&mut self) -> Option<Cursor> {
        let cursor = self.cursor.take()?;
        self.used_bytes = self.used_before_bytes;
        Some(cursor)
    }

    /// Returns what the compare at `cursor` lacks, and keeps the place for [`ComparedValues::resume`].
    pub(crate) fn suspend(&mut self, cursor: Cursor) -> Option<MissingValues> {
        let missing = self.missing.take()?;
        self.cursor = Some(cursor);
        Some(missing)
    }

    /// Begins a compare with this value.
    pub(crate) fn begin(&mut self, given: &[u8]) {
        let (given, next) = (Arc::<[u8]>::from(given), self.given.len() + 1);
        let number = *self.given.entry(Arc::clone(&given)).or_insert(next);
        (self.current, self.used_before_bytes) = ((given, number), self.used_bytes);
    }

    /// Takes a loaded value that the last compare has lacked.
    pub(crate) fn insert(&mut self, record: &Record) {
        let (given, number) = &self.current;
        self.read_bytes += record.value_len();
        if self.cursor.is_none() {
            (self.cursor, self.used_before_bytes) = (Some(Cursor::default()), 0);
        }
        let orders = self.orders.entry(*number).or_default();
        orders.insert(record.position(), record.value().cmp(given));
    }

    /// How the value of `record` compares with the given one. `rest` has this record and those that are compared after it.
    pub(crate) fn order<'a>(
        &mut self,
        record: &Record,
        rest: impl Iterator<Item = &'a Record>,
    ) -> Result<Ordering, KvError> {
        let orders = self.orders.get(&self.current.1);
        let known = |it: &Record| orders?.get(&it.position());
        if let Some(order) = known(record) {
            self.used_bytes += record.value_len();
            return Ok(*order);
        }
        // A compare ends at its first mismatch. Reading at most twice what is used keeps both the rounds and the unnecessary
        // reads few.
        let ahead_bytes = (2 * self.used_bytes).saturating_sub(self.read_bytes);
        let mut taken_bytes = 0;
        let is_affordable = |it: &&Record| {
            let before = taken_bytes;
            taken_bytes += it.value_len();
            before <= ahead_bytes
        };
        let missing = unloaded(rest).filter(|it| known(it).is_none());
        self.missing = Some(MissingValues {
            records: missing.take_while(is_affordable).cloned().collect(),
            purpose: Purpose::Compare,
        });
        Err(KvError::Unreadable)
    }
}
