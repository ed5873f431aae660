//! Tracks which in-memory log entries peers still need, and which are purged regardless.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Shared between the peer clients and the log compaction, on one thread.
pub type SharedLogRetention = Rc<RefCell<LogRetention>>;

/// The entries that snapshot receivers will need, and the index up to which entries are purged regardless.
#[derive(Debug, Default)]
pub struct LogRetention {
    /// By peer: the index of the snapshot that it receives. It will need the entries after that.
    snapshots: BTreeMap<u64, u64>,
    /// Entries up to this index are purged, even if a peer needs them.
    released: Option<u64>,
    /// An entry that cannot be sent and is about to be purged.
    pub(crate) unreadable: Option<u64>,
}

/// A guard that retains the entries after a snapshot until the guard is dropped.
pub(crate) struct RetentionGuard {
    retention: SharedLogRetention,
    target: u64,
}

/// Keeps the entries after a snapshot while a peer receives it.
pub(crate) fn retain(retention: &SharedLogRetention, target: u64, index: u64) -> RetentionGuard {
    retention.borrow_mut().snapshots.insert(target, index);
    RetentionGuard {
        retention: Rc::clone(retention),
        target,
    }
}

impl Drop for RetentionGuard {
    fn drop(&mut self) {
        self.retention.borrow_mut().snapshots.remove(&self.target);
    }
}

impl LogRetention {
    /// The index of the oldest snapshot that is being sent to a peer.
    pub(crate) fn oldest_snapshot(&self) -> Option<u64> {
        self.snapshots.values().min().copied()
    }

    /// Stops retaining the entries up to `index`.
    pub(crate) fn release(&mut self, index: u64) {
        self.released = self.released.max(Some(index));
    }

    /// Whether this entry is purged even if a peer needs it.
    pub(crate) fn is_released(&self, index: u64) -> bool {
        Some(index) <= self.released
    }

    /// The peers to which a snapshot is being sent.
    pub(crate) fn receivers(&self) -> Vec<u64> {
        self.snapshots.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_first_no_entry_is_released() {
        let mut retention = LogRetention::default();
        assert!(!retention.is_released(0));
        retention.release(1);
        retention.release(0);
        assert!([0, 1].iter().all(|index| retention.is_released(*index)));
        assert!(!retention.is_released(2));
    }
}
