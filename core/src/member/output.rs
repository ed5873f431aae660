//! The outputs of a member. The caller must perform them in order.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::DirectoryCheck;
use crate::api::auth::Login;
use crate::api::error::RequestError;
use crate::api::join::Question;
use crate::api::response::ClientResponse;
use crate::api::standing::{Fence, Findings};
use crate::raft::PeerMessage;
use crate::raft::disk_op::DiskOp;
use crate::state::published::Published;

/// One action for the caller.
pub enum Output {
    /// A disk operation. Disk operations must be performed strictly in order.
    Disk(DiskOp),
    /// A message for another member. Delivery is not guaranteed. If the caller knows that it failed, it passes the
    /// message back as [`crate::member::Input::PeerUnreachable`].
    Send {
        /// The receiver.
        to: u64,
        /// The message.
        message: PeerMessage,
    },
    /// A question for the processes at these peer URLs. The caller must dial each URL itself, without a tunnel, and pass on
    /// the results as [`crate::member::Input::Answer`].
    Ask {
        /// The number of the round.
        round: u64,
        /// The peer URLs.
        urls: BTreeSet<String>,
        /// The question.
        question: Arc<Question>,
    },
    /// What this member has found at the addresses that it knows, whenever that changes.
    Findings(Arc<Findings>),
    /// The state that clients see from now on. It precedes the responses that depend on it.
    Publish(Arc<Published>),
    /// A client has logged in with a simple token, on any member. This output precedes the first view that includes
    /// `index`.
    Login {
        /// The index of the entry.
        index: u64,
        /// The user and the digest of the token.
        login: Login,
    },
    /// The response to a client request. Every request gets exactly one.
    Response {
        /// The token of the request.
        token: u64,
        /// The response or the error.
        result: Result<ClientResponse, RequestError>,
    },
    /// This member's attributes are replicated, and it has applied everything that was committed before it started.
    /// This output occurs once.
    AttributesPublished,
    /// Background compaction is done up to this revision.
    Compacted {
        /// The compact revision.
        revision: i64,
    },
    /// The data directory ids to send in handshakes, and to check incoming handshakes against, from now on. This output
    /// precedes the first view and the first message.
    Directories(Arc<DirectoryCheck>),
    /// Something has happened that an operator should know of.
    Report(Report),
    /// This member no longer participates. The caller ends its process, except after [`Stop::Fenced`].
    Stop(Stop),
}

/// Why a member no longer participates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stop {
    /// This member was removed from the cluster. In the state `auto`, the reason is [`Stop::Retired`] instead.
    Removed,
    /// This member is in the state `auto`, and gives up its id because it was removed, is corrupt or has lost its files. Store
    /// that with its data, and run a [`Joiner`](super::joiner::Joiner) in its place.
    Retired,
    /// The leader's snapshot is this member's newest checkpoint now, but does not fit into memory beside its old state. Start
    /// the member again on the same data, with nothing left of that state or of its readers.
    LoadsSnapshot,
    /// This member has applied an entry that the leader's log lacks, which means that other disks have lost
    /// acknowledged writes. Stop it and keep its disk, which may hold the only copy of those
    /// writes.
    Diverged {
        /// The leader.
        leader: u64,
        /// The index of such an entry, or the last applied index of this member.
        index: u64,
    },
    /// The leader lacks entries of this member that may be committed, and the two have recorded different data
    /// directory ids for some member. Stop it and keep its disk.
    Disputed {
        /// The leader.
        leader: u64,
        /// The index of such an entry, or a later one.
        index: u64,
        /// The member that has had two directories.
        member: u64,
    },
    /// The cluster knows this member by a different data directory id, so it has lost its data.
    LostDirectory {
        /// The directory id that the cluster has recorded.
        known: u64,
        /// The peer that reported the id, or `None` if it comes from the replicated state.
        peer: Option<u64>,
    },
    /// An entry needs a damaged value, and there is no peer to ask.
    ValueLost {
        /// The index of the entry.
        index: u64,
        /// The revision that wrote the value.
        revision: i64,
    },
    /// This member has left raft in favour of another cluster. Store this with its data, and keep it running, so that it can
    /// tell its operator and other processes.
    Fenced(Box<Fence>),
}

/// An event for the log and the metrics. It needs no other action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// This leader withholds snapshots because its own state may be corrupt.
    SnapshotWithheld {
        /// The member that needs a snapshot.
        target: u64,
        /// A voter whose state differs, or this member's own id if it considers itself corrupt.
        differs: u64,
    },
    /// This member's state differs from that of the others. It rejects writes and linearizable reads from now on.
    Corrupt {
        /// The index at which the states differ.
        index: u64,
        /// True if a majority has a different state, false if only the leader is known to.
        by_majority: bool,
    },
    /// This member had deferred to its leader and declared itself corrupt, but a majority agrees with its state. It
    /// serves requests again.
    CorruptionCleared,
    /// The leader with this id seems to have exited, so this member does not wait for the election timeout.
    LeaderGone(u64),
    /// This member avoids leadership, and is handing it to the member with this id.
    HandsOver(u64),
    /// Damaged values were replaced with intact copies.
    ValuesRepaired {
        /// Their number.
        count: u64,
    },
    /// An entry needs a damaged value that no peer has supplied. This member keeps asking, also for a snapshot.
    AwaitsValue {
        /// The index of the entry.
        index: u64,
        /// The revision that wrote the value.
        revision: i64,
    },
    /// This leader has promoted the learner with this id without a request.
    LearnerPromoted(u64),
    /// An attempt to delete the key of an abandoned Lock or Campaign call has failed with this error.
    LockKeyCleanupFailed(RequestError),
}
