//! The disk operations of raft.

use std::ops::Range;
use std::sync::Arc;

use metastore_store::mvcc::{self, FileSet};
use metastore_store::state::checkpoint::Checkpoint;
use metastore_store::storage::directories::Directories;
use metastore_store::storage::wal::Record;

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
    Checkpoint(Box<Checkpoint>),
    /// Deletes the WAL segments that hold no entries after `index`, where a checkpoint is now durable.
    DropCovered {
        /// The index of the last entry that the checkpoint covers.
        index: u64,
    },
    /// Reads from the disk, in any order with other operations. The reply carries the number of the call.
    Read(u64, Read),
    /// Stores parts of an incoming snapshot, in order with the checkpoints. The reply is [`DiskReply::Staged`].
    Stage(u64, Stage),
}

/// What a member needs from its disk.
pub enum Read {
    /// The values of these evicted records. The reply is [`DiskReply::Values`].
    Values(Arc<FileSet>, Vec<mvcc::Record>),
    /// The durable entries with these indexes. The reply is [`DiskReply::Entries`].
    Entries(Range<u64>),
}

/// The parts of an incoming snapshot that do not fit into memory.
pub struct Stage {
    /// Its address identifies the transfer. Once the member has dropped it, the files of the transfer are not needed.
    pub transfer: Arc<()>,
    /// The records with their values.
    pub records: Vec<mvcc::Record>,
    /// Whether no more follow.
    pub is_last: bool,
    /// The next bytes of the index file, if not even the index fits.
    pub index: Vec<u8>,
    /// Comes with the last of those bytes, and makes the files the newest checkpoint. The older one stays until a start has
    /// loaded it.
    pub checkpoint: Option<Box<StagedCheckpoint>>,
}

/// What the manifest of a staged snapshot needs besides its files.
pub struct StagedCheckpoint {
    /// The index of the last entry in the snapshot.
    pub index: u64,
    /// Longer values are in the value files.
    pub inline_bytes: usize,
    /// The encoded [`SnapshotMetadata`](metastore_store::state::checkpoint::SnapshotMetadata).
    pub metadata: Vec<u8>,
}

/// The result of a [`DiskOp::Read`] or a [`DiskOp::Stage`].
#[derive(Debug)]
pub enum DiskReply {
    /// The records in the order of the request. Those with damaged values are still evicted.
    Values(Vec<mvcc::Record>),
    /// The encoded entries from the first index on. They end early if the next one cannot be read.
    Entries(Vec<Vec<u8>>),
    /// The files of the whole transfer after its last values, and `None` before. After an error, all later ones fail too.
    Staged(Result<Option<Arc<FileSet>>, String>),
}
