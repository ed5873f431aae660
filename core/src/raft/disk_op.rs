//! The disk operations of raft.

use crate::state::checkpoint::Checkpoint;
use crate::storage::directories::Directories;
use crate::storage::wal::Record;

/// An operation for the disk.
pub enum DiskOp {
    /// Appends records to the log. Writes are confirmed by ticket and in order. One confirmation may cover many
    /// tickets.
    Write {
        /// Ascending without gaps.
        ticket: u64,
        /// The records to write.
        records: Vec<Record>,
        /// Whether the records must be durable before they are confirmed. Other records go with the next write.
        sync: bool,
    },
    /// Replaces the ids of the peers' data directories. They must be durable when the next write is confirmed.
    Directories(Directories),
    /// Writes the state to a file while the log continues. It has its own confirmation.
    Checkpoint(Checkpoint),
    /// A checkpoint at this index is durable. Log segments without later entries can be deleted.
    DropCovered {
        /// The last entry that is not needed any more.
        index: u64,
    },
}
