//! The inputs of a member.

use crate::api::command::Command;
use crate::api::lease::LeaseRequest;
use crate::api::membership::MembershipChange;
use crate::mvcc::Store;
use crate::raft::{PeerMessage, RecoveredLog};

/// One event or request. All outputs are performed before the next input.
pub enum Input {
    /// Only the time has passed.
    Tick,
    /// Commands of clients, proposed in this order.
    Propose(Vec<Proposal>),
    /// The same for clients that must know the result. If it is unknown at the deadline, they wait until it is known, or until
    /// no member can know it any more.
    ProposeToTheEnd(Vec<Proposal>),
    /// Linearizable reads: they must see every write that was acknowledged before now.
    ReadIndex {
        /// Chosen by the caller and returned with the response.
        tokens: Vec<u64>,
    },
    /// Lease requests, handled in this order.
    LeaseRequests(Vec<LeaseRequest>),
    /// A change of the membership. The leader makes one at a time.
    ChangeMembership {
        /// Chosen by the caller, unique among those without a response.
        token: u64,
        /// What to change.
        change: MembershipChange,
    },
    /// Transfers leadership to another member.
    TransferLeader {
        /// Chosen by the caller, unique among those without a response.
        token: u64,
        /// The new leader.
        to: u64,
    },
    /// This member is about to stop. If it leads, it transfers leadership to the most up-to-date voter. The response is that of
    /// a transfer, also if this member does not lead.
    StepDown {
        /// Chosen by the caller, unique among those without a response.
        token: u64,
    },
    /// A message from another member.
    Peer {
        /// The sender.
        from: u64,
        /// The message.
        message: PeerMessage,
    },
    /// A message to this member could not be delivered.
    PeerUnreachable {
        /// The message that came back.
        message: PeerMessage,
        /// Why.
        reason: String,
    },
    /// The log is written up to this ticket, durably if that was requested. Or writing has failed, which is final.
    Written {
        /// The last ticket confirmed.
        up_to: u64,
        /// The error of the disk.
        result: Result<(), String>,
    },
    /// A checkpoint is durable, or failed.
    Checkpointed {
        /// The index of the checkpoint.
        index: u64,
        /// The size of its file in bytes, or the error.
        result: Result<u64, String>,
    },
}

/// A command with the token of its response.
pub struct Proposal {
    /// Chosen by the caller, unique among those without a response.
    pub token: u64,
    /// The command.
    pub command: Command,
}

/// The contents of the disk at the start of a member.
#[derive(Default)]
pub struct Recovered {
    /// The newest checkpoint: the keys and the metadata.
    pub checkpoint: Option<(Store, Vec<u8>)>,
    /// The log after it.
    pub log: RecoveredLog,
}
