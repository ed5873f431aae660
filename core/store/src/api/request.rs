//! What a client can ask of a member. Each request has exactly one response.

use crate::api::command::Command;
use crate::api::lease::LeaseRequestKind;
use crate::api::lock::LockRequest;
use crate::api::membership::MembershipChange;

/// A request that the published view alone cannot answer.
#[derive(Debug, Clone)]
pub enum ClientRequest {
    /// Proposes a command.
    Propose(Command),
    /// Begins a Lock or Campaign call.
    Lock(Box<LockRequest>),
    /// A request to the lessor.
    Lease(LeaseRequestKind),
    /// Waits for a read index, in preparation for a linearizable read.
    ReadIndex,
    /// Changes the membership. The leader makes one change at a time.
    ChangeMembership(MembershipChange),
    /// Transfers leadership to the member with this id.
    TransferLeader(u64),
    /// This member is about to stop. If it leads, it transfers leadership to the most up-to-date voter. Otherwise the
    /// request succeeds at once.
    StepDown,
    /// Frees all disk space that compacted records still take on this member.
    Defragment,
}
