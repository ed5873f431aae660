//! The inputs of a member.

use std::sync::Arc;

use crate::api::join::{Answer, Question};
use crate::api::lock::LockCallEnd;
use crate::api::request::ClientRequest;
use crate::api::trouble::Trouble;
use crate::config::{MemoryPressure, MemoryShares};
use crate::mvcc::{FileSet, Record, Store};
use crate::raft::disk_op::DiskReply;
use crate::raft::{PeerMessage, RecoveredLog};
use crate::state::disk_quota::DiskRoom;
use crate::storage::directories::Directories;

/// An event or request for a member. The caller must perform all outputs before it passes the next input.
#[derive(Debug)]
pub enum Input {
    /// Time has passed, and nothing else has happened.
    Tick,
    /// Client requests, each with a token that the caller chooses. The response carries the same token.
    Requests(Vec<(u64, ClientRequest)>),
    /// A message from another member.
    Peer {
        /// The sender.
        from: u64,
        /// The id of the sender's data directory, from the connection's handshake.
        directory: u64,
        /// The message.
        message: PeerMessage,
    },
    /// Another member has opened a connection. This input precedes all messages of that connection.
    Handshake {
        /// The sender.
        from: u64,
        /// The id of the sender's data directory.
        directory: u64,
        /// The data directory ids that the sender has recorded for the other members.
        known: Directories,
        /// The highest cluster version that the sender supports.
        version: u32,
    },
    /// A message that this member sent could not be delivered.
    PeerUnreachable {
        /// The undelivered message.
        message: PeerMessage,
        /// A description of the failure.
        reason: String,
    },
    /// All WAL writes up to a ticket have completed, with an fsync where one was requested, or a write has failed. A
    /// failure is fatal.
    Written {
        /// The ticket of the last write that this input covers.
        up_to: u64,
        /// Success, or the disk error.
        result: Result<(), String>,
    },
    /// A checkpoint has been written durably, or writing it has failed.
    Checkpointed {
        /// The index of the checkpoint.
        index: u64,
        /// The bytes that were written, without value files, or the error.
        result: Result<u64, String>,
        /// The files of an incremental checkpoint that has succeeded.
        files: Option<Arc<FileSet>>,
    },
    /// The client of the proposal with this token has given up. Unless the proposal is on its way, it is never sent. It still
    /// gets its response.
    Cancelled(u64),
    /// A call that began with [`ClientRequest::Lock`] has ended. This must not come before that request.
    LockCallEnded {
        /// The id of the call.
        call: u64,
        /// How it ended.
        end: LockCallEnd,
    },
    /// The previous step has taken until now, so its WAL writes have only just begun. The caller may omit this input after
    /// a step that was short compared with the election timeout.
    StepEnded,
    /// The disk has completed the call with this number.
    DiskReply(u64, DiskReply),
    /// A reader has found that the value of this evicted record is damaged.
    Damaged(Record),
    /// The room on the data disk, whenever it has changed noticeably.
    DiskRoom(DiskRoom),
    /// The bytes of entries that the disk has room to keep for lagging followers.
    LogRoom(u64),
    /// [`StoreFile::verify`](crate::mvcc::values::file_set::StoreFile::verify) has found a file that the next checkpoint must replace.
    BrokenFile,
    /// Bulk messages to this peer are delayed, but their bytes keep arriving. See
    /// [`SendQueue::is_progress_due`](crate::peers::send_queue::SendQueue::is_progress_due).
    PeerProgress(u64),
    /// Another process asks who is here, or asks to join. [`Member::answer`](super::Member::answer) has the response.
    Question(Box<Question>),
    /// One call of an [`Output::Ask`](super::Output::Ask) has ended.
    Answer {
        /// The round of the question.
        round: u64,
        /// The peer URL that was dialled.
        url: String,
        /// The answer, or `None` if the call has failed.
        answer: Option<Box<Answer>>,
    },
    /// The [`MemberList`](crate::api::join::MemberList) that this member publishes from now on.
    MemberList(String),
    /// What the caller's checks of the disks have found, whenever that changes.
    DiskFault(Option<Trouble>),
    /// The memory limit has changed.
    Memory(MemoryShares),
    /// A hint that the process of this peer has exited: its connections have ended, all their messages have been passed on,
    /// and its address refuses a new one. A false hint can cause an election, but no wrong result.
    PeerGone(u64),
    /// Whether this member is being drained, whenever that may have changed. It then accepts no offer of the leadership.
    Draining(bool),
    /// The memory pressure has changed. It is low at first.
    MemoryPressure(MemoryPressure),
}

/// The contents of the disk at the start of a member.
#[derive(Default)]
pub struct Recovered {
    /// The newest checkpoint: the keys and the metadata.
    pub checkpoint: Option<(Store, Vec<u8>)>,
    /// The raft log recovered from the WAL.
    pub log: RecoveredLog,
    /// The recorded data directory ids of the peers.
    pub directories: Directories,
}
