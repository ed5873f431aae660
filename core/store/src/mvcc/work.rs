//! Work: a deterministic measure of the cost of a log entry.
//!
//! Every member runs every transaction, and runs it again after a restart, while all other writes wait. A transaction
//! that reads hundreds of millions of keys would stall the cluster. The cost of a transaction is therefore limited to
//! [`Work::ENTRY_MAX`]. Every member rejects a transaction that exceeds the limit, at the same index and without any
//! effect.
//!
//! For this to work, the cost may depend only on replicated state. Existing keys and keys deleted since the last
//! compaction count; compacted records that have not been removed yet do not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::record::Record;
use super::values::file_set::{Damage, FileSet, ValueError, Wait};
use super::values::{ComparedValues, needs_files};
use crate::api::error::KvError;
use crate::sizes::Size;

/// A counter that adds up costs and enforces a limit on the total. It also says how the operation may get at evicted values.
#[derive(Debug)]
pub struct Work {
    done: u64,
    max: u64,
    /// Only reads have it. Log entries are never cancelled.
    cancelled: Option<Arc<AtomicBool>>,
    /// How evicted values are read. A log entry reads none, and has `compared` instead.
    wait: Option<Wait>,
    pub(crate) compared: Option<Box<ComparedValues>>,
    damage: Option<Box<Damage>>,
}

impl Work {
    /// The limit for one transaction in the log. One unit is roughly one key read, which takes between 5 ns (when whole
    /// leaves are counted) and 90 ns. With a million keys, the most expensive transactions took 0.1 s (compares) and
    /// 0.2 s (65,000 puts or deletes) of CPU time in a test build.
    ///
    /// This limit and all costs must be the same on all members, or their states would diverge.
    pub const ENTRY_MAX: u64 = ENTRY_UNITS_MAX as u64;

    /// Cost of one key in a scanned range.
    pub(crate) const SCAN: u64 = 1;
    /// Cost of one key in a response, without its bytes.
    pub(crate) const READ: u64 = 8;
    /// Cost of sorting or filtering one key.
    pub(crate) const SORT: u64 = 16;
    /// Cost of putting or deleting one key, without its bytes.
    pub const WRITE: u64 = 32;

    /// A counter with the limit for log entries.
    pub(crate) fn for_entry() -> Self {
        Self {
            wait: None,
            ..Self::at_most(Size::EntryWork.or(ENTRY_UNITS_MAX) as u64)
        }
    }

    /// A counter without a limit, for a thread that may wait for the disk.
    pub(crate) fn unbounded() -> Self {
        Self::blocking(u64::MAX)
    }

    /// A counter with the limit `max`, for a thread that may wait for the disk.
    pub(super) fn blocking(max: u64) -> Self {
        Self {
            wait: Some(Wait::ForDisk),
            ..Self::at_most(max)
        }
    }

    /// A counter with the limit `max`. A wait for the disk exceeds any such limit.
    pub fn at_most(max: u64) -> Self {
        Self {
            done: 0,
            max,
            cancelled: None,
            wait: Some(Wait::Never),
            compared: None,
            damage: None,
        }
    }

    /// A counter for a read that may wait for the disk. Once `cancelled` is set, it behaves as if the limit were exceeded.
    pub fn cancellable(max: u64, cancelled: Arc<AtomicBool>) -> Self {
        Self {
            cancelled: Some(cancelled),
            ..Self::blocking(max)
        }
    }

    /// The total so far.
    pub fn done(&self) -> u64 {
        self.done
    }

    /// Adds the cost of the next operation.
    ///
    /// # Errors
    /// If the total exceeds the limit or the read was cancelled. The operation must then not run.
    pub fn add(&mut self, units: u64) -> Result<(), KvError> {
        self.done = self.done.saturating_add(units);
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        match self.done <= self.max && !self.cancelled.as_deref().is_some_and(is_set) {
            true => Ok(()),
            false => Err(KvError::TooManyOperations),
        }
    }

    /// A record with its value. `files` are those of the view that the record came from.
    ///
    /// # Errors
    /// [`KvError::TooManyOperations`] if the read is too expensive for this counter, and [`KvError::Unreadable`] if the
    /// value is damaged.
    pub fn load(&mut self, files: &FileSet, record: &Record) -> Result<Record, KvError> {
        let mut record = record.clone();
        if !needs_files([&record]) {
            return Ok(record);
        }
        let wait = self
            .wait
            .expect("the values of a log entry are loaded before it is applied");
        self.add(if wait == Wait::Never {
            Self::for_bytes(record.size())
        } else {
            0
        })?;
        match files.load(std::slice::from_mut(&mut record), wait) {
            Ok(()) => Ok(record),
            Err(ValueError::WouldBlock) => Err(KvError::TooManyOperations),
            Err(ValueError::Damaged(damage)) => {
                self.damage = Some(damage);
                Err(KvError::Unreadable)
            }
        }
    }

    /// The reason for a [`KvError::Unreadable`].
    pub fn take_damage(&mut self) -> Option<Box<Damage>> {
        self.damage.take()
    }

    /// The cost of copying or comparing bytes.
    pub(crate) fn for_bytes(bytes: u64) -> u64 {
        bytes / BYTES_PER_UNIT
    }
}

const ENTRY_UNITS_MAX: usize = 1 << 21;

/// Number of bytes that cost one unit.
pub const BYTES_PER_UNIT: u64 = 32;

#[cfg(test)]
mod tests;
