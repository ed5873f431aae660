//! Keeps track of the large values that are in memory, and of whether any are not.

use std::collections::BTreeMap;

use crate::mvcc::record::{Position, Record};

/// A value up to this length stays in its record and counts against the memory quota. It is the same on all members.
pub const INLINE_BYTES_MAX: usize = 256;

/// Whether `record` has a value in memory that is longer than `inline_bytes`, and so belongs in a value file.
#[inline]
pub fn is_evictable(record: &Record, inline_bytes: usize) -> bool {
    record.value_len() > inline_bytes && !record.is_evicted()
}

/// Remembers whether an evicted record was added to a view. If none was, nobody has to look for missing values.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evictions(bool);

impl Evictions {
    /// Takes note of a record that is added to the view.
    pub(crate) fn note(&mut self, record: &Record) {
        self.0 |= record.is_evicted();
    }

    /// False if all values are in memory.
    #[inline]
    pub(crate) fn any(self) -> bool {
        self.0
    }
}

/// What a store knows about the large values that it has in memory. It is local to a member.
#[derive(Clone, Debug, Default)]
pub struct Residency {
    /// A value is large if it is longer than this. `None` until `Store::track_values` is called.
    pub inline_bytes: Option<usize>,
    /// The total length of the large values in memory.
    pub(crate) resident_bytes: u64,
    /// The total length of the large values that were put since the last durable checkpoint.
    pub unwritten_bytes: u64,
    /// The records whose copy on disk is damaged. They stay in memory until a checkpoint has written them again.
    pub repaired: BTreeMap<Position, Record>,
}

impl Residency {
    #[inline]
    pub(crate) fn add(&mut self, record: &Record) {
        let bytes = self.bytes_of(record);
        self.resident_bytes += bytes;
        self.unwritten_bytes += bytes;
    }

    pub(crate) fn remove(&mut self, record: &Record) {
        self.resident_bytes -= self.bytes_of(record);
    }

    /// The length of the record's value if that is large and in memory, and otherwise 0.
    pub(crate) fn bytes_of(&self, record: &Record) -> u64 {
        match self.inline_bytes {
            Some(inline) if is_evictable(record, inline) => record.value_len() as u64,
            _ => 0,
        }
    }

    /// Counts `new` in place of `old`, which is an equal record. Returns false if `old` must stay, because both have the
    /// same form, or because its value is repaired and not written yet.
    pub(crate) fn exchange(&mut self, old: &Record, new: &Record) -> bool {
        if old.is_evicted() == new.is_evicted()
            || new.is_evicted() && self.repaired.contains_key(&new.position())
        {
            return false;
        }
        self.remove(old);
        self.resident_bytes += self.bytes_of(new);
        true
    }
}
