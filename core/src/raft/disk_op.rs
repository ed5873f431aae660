//! The disk operations of raft.

use crate::state::checkpoint::Checkpoint;
use crate::storage::directories::Directories;
use crate::storage::wal::Record;

/// An operation for the disk.
pub enum DiskOp {
    /// Appends records to the WAL. Writes are confirmed in order, by ticket. One confirmation may cover many tickets.
    Write {
        /// The sequence number of this write. Tickets ascend without gaps.
        ticket: u64,
        /// The records to write.
        records: Vec<Record>,
        /// Whether the records must be durable before they are confirmed. If not, they are written with the next write.
        sync: bool,
    },
    /// Replaces the ids of the peers' data directories. They must be durable when the next write is confirmed.
    Directories(Directories),
    /// Writes the state to a checkpoint file, concurrently with WAL writes. It is confirmed separately.
    Checkpoint(Checkpoint),
    /// Deletes the WAL segments that hold no entries after `index`, where a checkpoint is now durable.
    DropCovered {
        /// The index of the last entry that the checkpoint covers.
        index: u64,
    },
}
