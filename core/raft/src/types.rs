//! The type parameters of openraft: one leader per term, commands as payloads, the stepped executor as runtime, and
//! responders that write to the outbox.

use openraft::entry::RaftEntry;
use openraft::errors::ClientWriteError;
use openraft::impls::{BoxedErrorSource, InlineBatch, leader_id_std};
use openraft::raft::responder::Responder;
use openraft::raft::{AppendError, AppendResult, ClientWriteResult};
use openraft::type_config::alias;
use openraft::{EntryPayload, OptionalSend, RaftTypeConfig};
use serde::{Deserialize, Serialize};

use super::layout;
use super::outbox::SharedOutbox;
use super::runtime::Stepped;
use metastore_store::api::command::Command;

/// The type that names all type parameters of openraft.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

// Written by hand, because openraft's macro cannot name our own responder.
impl RaftTypeConfig for TypeConfig {
    type D = Command;
    // The response to a command goes through the outbox, because followers need it too.
    type R = ();
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<u64, Peer>;
    type MembershipEdit = openraft::ChangeMembers<u64, Peer>;
    type Payload = EntryPayload<Command, Self::Membership>;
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
pub type Append = openraft::raft::AppendEntriesRequest<TypeConfig>;
/// The response to a [`VoteRequest`].
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
/// The vote of a member: a term and a candidate.
pub type Vote = alias::VoteOf<TypeConfig>;
/// A membership and the entry that set it.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// The position and the membership of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot as openraft handles it.
pub type Snapshot = alias::SnapshotOf<TypeConfig, super::state_machine::SnapshotData>;

/// A request for a vote or a pre-vote.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The candidate and its term.
    #[serde(with = "layout")]
    pub vote: Vote,
    /// The last entry in the candidate's log.
    #[serde(with = "layout")]
    pub last_log_id: Option<LogId>,
    /// Whether the leader of the previous term has asked the candidate to succeed it.
    pub is_transfer: bool,
}

impl From<openraft::raft::VoteRequest<TypeConfig>> for VoteRequest {
    fn from(request: openraft::raft::VoteRequest<TypeConfig>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

impl VoteRequest {
    /// The request for a voter that has the vote `own`. A transfer overrides only the lease of the leader that began it.
    /// A term has one leader, so the message need not name it.
    pub(crate) fn for_voter(self, own: Vote) -> openraft::raft::VoteRequest<TypeConfig> {
        let is_next_term = own.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);
        openraft::raft::VoteRequest {
            vote: self.vote,
            last_log_id: self.last_log_id,
            leadership_transfer_from: (self.is_transfer && is_next_term).then_some(own),
        }
    }
}

/// The response to an [`Append`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendResponse {
    /// The follower has all entries on its disk.
    Success,
    /// It has them up to this one.
    PartialSuccess(#[serde(with = "layout")] Option<LogId>),
    /// It lacks the entry before them.
    Conflict,
    /// It has this later vote.
    HigherVote(#[serde(with = "layout")] Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendResponse {
    /// The result of an append with the entries after `prev` up to `last`. It is `None` for a conflict with no entry, which
    /// no member reports.
    pub(crate) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<TypeConfig>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matching) => Ok(matching),
            Self::Conflict => Err(AppendError::Conflict {
                log_id: prev?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// The log ids that an append proves to be in the leader's log, in ascending order.
pub fn log_ids(append: &Append) -> impl Iterator<Item = LogId> {
    let entries = append.entries.iter().map(RaftEntry::log_id);
    append.prev_log_id.into_iter().chain(entries)
}

/// The command in an entry. Blank and membership entries have none.
pub fn command_of(entry: &Entry) -> Option<&Command> {
    match &entry.payload {
        EntryPayload::Normal(command) => Some(command),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// The command in an entry, for tests.
pub fn command_in(entry: &mut Entry) -> Option<&mut Command> {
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
