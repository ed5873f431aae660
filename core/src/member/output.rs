//! The outputs of a member. The caller performs them in their order.

use std::sync::Arc;

use super::DirectoryCheck;
use crate::api::auth::Login;
use crate::api::error::RequestError;
use crate::api::response::ClientResponse;
use crate::raft::PeerMessage;
use crate::raft::disk_op::DiskOp;
use crate::state::published::Published;

/// One action for the caller.
pub enum Output {
    /// Work for the disk, strictly first in, first out.
    Disk(DiskOp),
    /// A message for another member. It may be lost. If the caller knows that, it returns the message as
    /// [`crate::member::Input::PeerUnreachable`].
    Send {
        /// The receiver.
        to: u64,
        /// The message.
        message: PeerMessage,
    },
    /// The state that clients see from now on. It comes before the responses that depend on it.
    Publish(Arc<Published>),
    /// A client has got a simple token from any member. This comes before the first view with that index.
    Login {
        /// The index of the entry.
        index: u64,
        /// The user and the digest of the token.
        login: Login,
    },
    /// The one response to a request of a client.
    Response {
        /// The token of the request.
        token: u64,
        /// The response or the error.
        result: Result<ClientResponse, RequestError>,
    },
    /// The cluster has the attributes of this member, and this member has applied everything that was committed before
    /// it started. This comes once.
    AttributesPublished,
    /// Background compaction is done up to this revision.
    Compacted {
        /// The compact revision.
        revision: i64,
    },
    /// This member was removed from the cluster. It takes no part any more: stop it.
    Removed,
    /// This member has applied an entry that its leader's log lacks: other disks have lost acknowledged writes. It takes no
    /// part any more: stop it, and keep its disk, which may be the only one that has them.
    Diverged {
        /// The leader.
        leader: u64,
        /// The index of such an entry, or the last applied index of this member.
        index: u64,
    },
    /// The leader lacks entries of this member that may be committed, because the two know some member by
    /// different data directories. This member takes no part any more: stop it, and keep its disk.
    Disputed {
        /// The leader.
        leader: u64,
        /// The index of such an entry, or a later one.
        index: u64,
        /// The member that has had two directories.
        member: u64,
    },
    /// This member had another data directory before. It takes no part any more: stop it.
    LostDirectory {
        /// The id of that directory.
        known: u64,
        /// The peer that says so. `None` if the replicated state does.
        peer: Option<u64>,
    },
    /// What handshakes list and are checked against from now on. It comes before the first view and the first message.
    Directories(Arc<DirectoryCheck>),
    /// This leader sends no snapshots, because it is not known whether its state is the right one.
    SnapshotWithheld {
        /// The member that needs one.
        target: u64,
        /// A voter with another state, or this member if it takes itself for corrupt.
        differs: u64,
    },
    /// This member's state differs from that of the others. It rejects writes and linearizable reads from now on.
    Corrupt {
        /// The index at which the states differ.
        index: u64,
        /// Whether a majority has another state. Otherwise only the leader has.
        by_majority: bool,
    },
    /// A majority has the same state as this member, which had given way to its leader. It serves again.
    CorruptionCleared,
    /// This leader has promoted the learner with this id without a request.
    LearnerPromoted(u64),
    /// An attempt to delete the key of an abandoned Lock or Campaign call has failed with this error.
    LockKeyCleanupFailed(RequestError),
}
