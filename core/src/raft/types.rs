//! The type parameters of openraft: one leader per term, commands as payloads, the stepped executor as runtime, and
//! responders that write to the outbox.

use openraft::entry::RaftEntry;
use openraft::errors::ClientWriteError;
use openraft::impls::{BoxedErrorSource, InlineBatch, leader_id_std};
use openraft::raft::ClientWriteResult;
use openraft::raft::responder::Responder;
use openraft::type_config::alias;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::outbox::SharedOutbox;
use super::runtime::Stepped;
use crate::api::command::Command;

/// The type that names all type parameters of openraft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

// Written by hand, because openraft's macro cannot name our own responder.
impl RaftTypeConfig for TypeConfig {
    type D = Command;
    // The response to a command goes through the outbox and not through openraft. openraft's response type must be
    // serialisable, and a response never leaves this process.
    type R = ();
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Payload = EntryPayload<Command, u64, Peer>;
    type Entry = openraft::Entry<alias::CommittedLeaderIdOf<Self>, Self::Payload>;
    type AsyncRuntime = Stepped;
    type Responder<T>
        = ProposalResponder<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// What the membership in the log says about a member, besides its id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The advertised peer URLs, as given. The other members connect to them.
    pub urls: Vec<String>,
    /// Whether the member was added as a voter. It starts as a raft learner, so that it does not count towards the
    /// quorum before it is running, and the leader promotes it once it has caught up.
    pub added_as_voter: bool,
}

/// The position of an entry: the term of its leader, and its index.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// One log entry.
pub type Entry = alias::EntryOf<TypeConfig>;
/// An append from a leader to a follower.
pub(crate) type Append = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// A request for a vote or a pre-vote.
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
/// The response to a [`VoteRequest`].
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// The vote of a member: a term and a candidate.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A membership and the entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The position and the membership of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot as openraft handles it.
pub type Snapshot = alias::SnapshotOf<TypeConfig, super::state_machine::SnapshotData>;
/// The raft node of one member.
pub type Raft = openraft::Raft<TypeConfig, super::state_machine::StateMachine>;

/// The log ids that an append proves to be in the leader's log, in ascending order.
pub(crate) fn log_ids(append: &Append) -> impl Iterator<Item = LogId> {
    let entries = append.entries.iter().map(RaftEntry::log_id);
    append.prev_log_id.into_iter().chain(entries)
}

/// The command in an entry.
#[cfg(test)]
pub(crate) fn command_in(entry: &mut Entry) -> Option<&mut Command> {
    match &mut entry.payload {
        EntryPayload::Normal(command) => Some(command),
        _ => None,
    }
}

/// Responds to a proposal by writing to the outbox. A proposal needs no task and no channel.
pub struct ProposalResponder<T> {
    outbox: SharedOutbox,
    proposal: u64,
    finish: fn(&SharedOutbox, u64, T),
}

impl ProposalResponder<ClientWriteResult<TypeConfig>> {
    /// The responder of the proposal with this number.
    pub(crate) fn new(outbox: SharedOutbox, proposal: u64) -> Self {
        Self {
            outbox,
            proposal,
            finish: finish_proposal,
        }
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ProposalResponder<T> {
    fn on_complete(self, result: T) {
        (self.finish)(&self.outbox, self.proposal, result);
    }
}

fn finish_proposal(outbox: &SharedOutbox, proposal: u64, result: ClientWriteResult<TypeConfig>) {
    let mut outbox = outbox.borrow_mut();
    match result {
        Ok(applied) => outbox.finish_applied(proposal, applied.log_id.index()),
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            outbox.finish_forward(proposal, &forward)
        }
        Err(_) => outbox.finish_lost(proposal),
    }
}
