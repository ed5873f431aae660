//! Work: the cost of a log entry, which is the same on all members.
//!
//! Every member runs each transaction, and runs it again after a restart. Other writes wait meanwhile. A transaction
//! that looks at hundreds of millions of keys would stop all writes. So the cost of a transaction is limited to
//! [`Work::ENTRY_MAX`]. One that exceeds it is rejected without effect by every member at the same index.
//!
//! So the cost may depend only on replicated state. Existing keys and keys deleted since the last compaction count.
//! Compacted records that are not removed yet do not.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::error::KvError;

/// Adds up costs and limits the total.
#[derive(Debug)]
pub struct Work {
    done: u64,
    max: u64,
    /// Only reads have it. Log entries are never cancelled.
    cancelled: Option<Arc<AtomicBool>>,
}

impl Work {
    /// The limit for one transaction in the log. One unit is about one look at a key: 5 ns when whole leaves are
    /// counted, up to 90 ns. With a million keys, the most expensive transactions took 0.1 s (compares) and 0.2 s
    /// (65,000 puts or deletes) of CPU time, in a test build.
    ///
    /// This limit and all costs must be equal on all members, or their states diverge.
    pub const ENTRY_MAX: u64 = 1 << 21;

    /// Cost of one key in a scanned range.
    pub(crate) const SCAN: u64 = 1;
    /// Cost of one key in a response, without its bytes.
    pub(crate) const READ: u64 = 8;
    /// Cost of sorting or filtering one key.
    pub(crate) const SORT: u64 = 16;
    /// Cost of putting or deleting one key, without its bytes.
    pub const WRITE: u64 = 32;

    /// A count with the limit for log entries.
    pub(crate) fn for_entry() -> Self {
        Self::at_most(Self::ENTRY_MAX)
    }

    /// A count without a limit, for work that only this member does.
    pub(crate) fn unbounded() -> Self {
        Self::at_most(u64::MAX)
    }

    /// A count with this limit.
    pub fn at_most(max: u64) -> Self {
        Self {
            done: 0,
            max,
            cancelled: None,
        }
    }

    /// A count for a read. Its limit is also exceeded once `cancelled` is set.
    pub fn cancellable(max: u64, cancelled: Arc<AtomicBool>) -> Self {
        Self {
            cancelled: Some(cancelled),
            ..Self::at_most(max)
        }
    }

    /// The total so far.
    pub fn done(&self) -> u64 {
        self.done
    }

    /// Adds the cost of the next operation.
    ///
    /// # Errors
    /// If the total exceeds the limit. Then the operation must not run.
    pub fn add(&mut self, units: u64) -> Result<(), KvError> {
        self.done = self.done.saturating_add(units);
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        match self.done <= self.max && !self.cancelled.as_deref().is_some_and(is_set) {
            true => Ok(()),
            false => Err(KvError::TooManyOperations),
        }
    }

    /// The cost of copying or comparing bytes.
    pub(crate) fn for_bytes(bytes: u64) -> u64 {
        bytes / BYTES_PER_UNIT
    }
}

/// Number of bytes that cost one unit.
pub const BYTES_PER_UNIT: u64 = 32;

#[cfg(test)]
mod tests;
