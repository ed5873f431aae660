//! Messages between members. Outside the core they are opaque.

use std::fmt;
use std::time::Duration;

use openraft::entry::RaftEntry;
use serde::{Deserialize, Serialize};

use super::network::{Reply, Request};
use super::snapshot_send::CHUNKS_MAX;
use super::types::AppendResponse;
use metastore_store::api::command::Command;
use metastore_store::api::error::RequestError;
use metastore_store::api::lease::{LeaseRequest, LeaseResponse};
use metastore_store::api::membership::MembershipChange;
use metastore_store::state::quota::{Limits, Usage};

/// Larger lease responses are sent behind heartbeats. An approximate size in bytes.
const URGENT_BYTES_MAX: usize = 256 << 10;

/// A request or a reply between members. A reply carries the call number of its request.
#[derive(Clone, Serialize, Deserialize)]
pub struct PeerMessage {
    /// The number by which a reply finds its request.
    pub call: u64,
    /// The content.
    pub body: Body,
}

/// The content of a [`PeerMessage`].
#[derive(Clone, Serialize, Deserialize)]
pub enum Body {
    /// A call that expects one reply.
    Request(Request),
    /// The reply to a call.
    Reply(Reply),
    /// A message of the protocols that serve clients through the leader.
    Forwarded(Forwarded),
}

/// The kind of a message, for metrics and traces. The content stays opaque.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageKind {
    /// Log entries or a heartbeat.
    Append,
    /// A vote request or a pre-vote request.
    Vote,
    /// A chunk of a snapshot.
    Chunk,
    /// Client proposals for the leader.
    Proposals,
    /// A request for a read index.
    ReadIndexRequest,
    /// The request with which a leader confirms a read index.
    LeadershipCheck,
    /// The reply to a read index request from a member that is not the leader.
    NoReadIndex,
    /// A membership change for the leader.
    Change,
    /// The receiver was removed from the cluster.
    RemovalNotice,
    /// A leader transfer request.
    Transfer,
    /// The leader's reply to a read index request.
    ReadIndex,
    /// Renewals and time-to-live requests for the leader.
    LeaseRequests,
    /// A request for the member list.
    ListMembers,
    /// The state hashes of a corruption check.
    Compare,
    /// The question whether the others serve.
    Inquiry,
    /// Anything else.
    Other,
}

/// Requests that members forward to the leader for their clients, and the responses. openraft does not see them.
#[derive(Clone, Serialize, Deserialize)]
pub enum Forwarded {
    /// Client proposals with the sender's numbers. Only the leader of this term may accept them.
    Proposals {
        /// The term in which the sender takes the receiver for the leader.
        term: u64,
        /// The commands, each after its number.
        proposals: Vec<(u64, Command)>,
    },
    /// The results of proposals.
    ProposalResults(Vec<ForwardedResult>),
    /// Asks for a read index: the index that a state must reach to contain every write acknowledged so far.
    ReadIndexRequest,
    /// The read index from the leader of this term.
    ReadIndex {
        /// The leader's term.
        term: u64,
        /// The read index.
        index: u64,
    },
    /// The member that was asked for a read index is not the leader.
    NoReadIndex,
    /// Sent by the leader of this term. Asks whether the receiver has voted in a later term.
    LeadershipCheck {
        /// The leader's term.
        term: u64,
    },
    /// The reply to `LeadershipCheck`: the voter has not voted in a term after this one.
    LeadershipConfirmed {
        /// The leader's term.
        term: u64,
    },
    /// Requests for the lessor, with the sender's numbers as tokens.
    LeaseRequests(Vec<LeaseRequest>),
    /// The lessor's responses.
    LeaseResponses(LeaseResponses),
    /// A membership change. Only the leader of this term may make it.
    Change {
        /// The term in which the sender takes the receiver for the leader.
        term: u64,
        /// What to change.
        change: MembershipChange,
    },
    /// The result of the change requested in the message with the same call number, and the leader's applied index at
    /// that time. A `NotLeader` error means that nothing was changed.
    ChangeResult {
        /// The leader's applied index.
        index: u64,
        /// Whether the change was made.
        result: Result<(), RequestError>,
    },
    /// Follows a heartbeat while the sender has trouble, or waits for its disk.
    Notice(Notice),
    /// From the leader of this term, after a notice and before a snapshot.
    Outlook {
        /// The leader's term.
        term: u64,
        /// What the leader knows.
        outlook: Outlook,
    },
    /// The leader of this term avoids leadership, and asks whether the receiver is willing to lead.
    LeadershipOffer {
        /// The leader's term.
        term: u64,
    },
    /// The reply to `LeadershipOffer` from a member that is willing. Others do not reply.
    LeadershipAccepted {
        /// The leader's term.
        term: u64,
    },
    /// Answers a heartbeat of the leader of this term while raft's reply has to wait for the disk.
    WalStalled {
        /// The leader's term.
        term: u64,
    },
    /// From a member that cannot serve. Asks whether the others do.
    Inquiry {
        /// The time on the sender's clock.
        asked_at: Duration,
    },
    /// The reply to `Inquiry`.
    InquiryAnswer {
        /// The time in the question.
        asked_at: Duration,
        /// Whether the sender is healthy, and has a leader that does not need the receiver.
        others_serve: bool,
    },
}

/// What a member that a quorum should not count on still takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// Whether the sender still appends entries.
    pub takes_entries: bool,
    /// Whether it asks for a snapshot, although it takes no entries.
    pub wants_snapshot: bool,
}

/// What a member needs to know to drop out or to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlook {
    /// Whether the other voters that answer the leader and have no trouble are a quorum.
    pub has_quorum: bool,
    /// Those of the leader's state.
    pub usage: Usage,
    /// The limits in the leader's state.
    pub limits: Limits,
}

/// The lessor's responses, by the number of the request.
pub type LeaseResponses = Vec<(u64, Result<LeaseResponse, RequestError>)>;

/// The result of a forwarded proposal.
#[derive(Clone, Serialize, Deserialize)]
pub struct ForwardedResult {
    /// The number of the message that carried the proposal. A result for an earlier message does not apply to a retry.
    pub request: u64,
    /// The number that the forwarding member gave the proposal.
    pub number: u64,
    /// The index of the applied entry, or 0.
    pub index: u64,
    /// `Ok` if the entry was applied, whatever its response, which the forwarding member finds in its own state
    /// machine. A `NotLeader` error means that nothing was appended.
    pub result: Result<(), RequestError>,
}

impl Body {
    /// A heartbeat, a vote request and a rejection that carry this vote, for tests and the simulator.
    pub fn with_vote(vote: super::types::Vote) -> [Self; 3] {
        let append = openraft::raft::AppendEntriesRequest {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        let ballot = openraft::raft::VoteRequest::new(vote, None).into();
        [
            Self::Request(Request::Append(append)),
            Self::Request(Request::Vote(ballot)),
            Self::Reply(Reply::Append(AppendResponse::HigherVote(vote))),
        ]
    }

    /// An append of blank entries with these indexes after this position, for tests.
    pub fn blank_append(
        vote: super::types::Vote,
        prev_log_id: Option<super::types::LogId>,
        indexes: &[u64],
    ) -> Self {
        let blank =
            |index: &u64| openraft::testing::blank_ent::<super::types::TypeConfig>(1, 1, *index);
        Self::Request(Request::Append(openraft::raft::AppendEntriesRequest {
            vote,
            prev_log_id,
            leader_commit: None,
            entries: indexes.iter().map(blank).collect(),
        }))
    }
}

#[cfg(feature = "simulation")]
impl PeerMessage {
    /// The number of each forwarded request or response in this message, and the bytes with which it counts against
    /// [`metastore_store::config::MemberLimits::message_bytes`]. Raft's own messages have no such parts.
    pub fn parts(&self) -> Vec<(u64, usize)> {
        let Body::Forwarded(forwarded) = &self.body else {
            return Vec::new();
        };
        match forwarded {
            Forwarded::Proposals { proposals, .. } => proposals
                .iter()
                .map(|(number, it)| (*number, it.encoded_len()))
                .collect(),
            Forwarded::LeaseResponses(responses) => responses
                .iter()
                .map(|(number, it)| (*number, it.as_ref().map_or(0, LeaseResponse::encoded_size)))
                .collect(),
            Forwarded::LeaseRequests(requests) => requests.iter().map(|it| (it.token, 0)).collect(),
            _ => vec![(self.call, 0)],
        }
    }

    /// Messages with which a non-member could harm a member, for the simulator. They claim that `to` was removed, and
    /// that `from` leads in `term`.
    pub fn from_non_member(from: u64, to: u64, term: u64) -> Vec<Self> {
        let members = vec![(from, Vec::new()), (to, Vec::new())];
        let mut said = vec![
            Body::Request(Request::RemovalNotice),
            Body::Reply(Reply::Removed),
            Body::Reply(Reply::Members(members)),
        ];
        said.extend(Body::with_vote(super::types::Vote::new_committed(
            term, from,
        )));
        said.into_iter()
            .zip(1..)
            .map(|(body, call)| Self { call, body })
            .collect()
    }
}

impl PeerMessage {
    /// The entries of an append. Other messages have none.
    pub fn entries(&self) -> &[super::types::Entry] {
        match &self.body {
            Body::Request(Request::Append(rpc) | Request::AppendInOrder(rpc)) => &rpc.entries,
            _ => &[],
        }
    }

    /// The kind of the message.
    pub fn kind(&self) -> MessageKind {
        match &self.body {
            Body::Request(Request::Append(_) | Request::AppendInOrder(_)) => MessageKind::Append,
            Body::Request(Request::Vote(_) | Request::PreVote(_)) => MessageKind::Vote,
            Body::Request(Request::Chunk(_)) => MessageKind::Chunk,
            Body::Request(Request::Transfer(_)) => MessageKind::Transfer,
            Body::Request(Request::RemovalNotice) | Body::Reply(Reply::Removed) => {
                MessageKind::RemovalNotice
            }
            Body::Forwarded(Forwarded::Proposals { .. }) => MessageKind::Proposals,
            Body::Forwarded(Forwarded::ReadIndexRequest) => MessageKind::ReadIndexRequest,
            Body::Forwarded(Forwarded::LeadershipCheck { .. }) => MessageKind::LeadershipCheck,
            Body::Forwarded(Forwarded::NoReadIndex) => MessageKind::NoReadIndex,
            Body::Forwarded(Forwarded::Change { .. }) => MessageKind::Change,
            Body::Forwarded(Forwarded::ReadIndex { .. }) => MessageKind::ReadIndex,
            Body::Forwarded(Forwarded::LeaseRequests(_)) => MessageKind::LeaseRequests,
            Body::Request(Request::ListMembers) => MessageKind::ListMembers,
            Body::Forwarded(Forwarded::Inquiry { .. }) => MessageKind::Inquiry,
            Body::Request(Request::Compare(_)) => MessageKind::Compare,
            Body::Request(Request::Values(_) | Request::Snapshot(_))
            | Body::Reply(_)
            | Body::Forwarded(_) => MessageKind::Other,
        }
    }

    /// The term of the vote in the message, if it has one.
    pub fn term(&self) -> Option<u64> {
        let vote = match &self.body {
            Body::Request(Request::Append(rpc) | Request::AppendInOrder(rpc)) => &rpc.vote,
            Body::Request(Request::Vote(rpc) | Request::PreVote(rpc)) => &rpc.vote,
            Body::Request(Request::Chunk(chunk)) => &chunk.vote(),
            Body::Request(Request::Transfer(rpc)) => rpc.from_leader(),
            Body::Reply(Reply::Append(AppendResponse::HigherVote(vote))) => vote,
            Body::Reply(Reply::Vote(reply)) => &reply.vote,
            Body::Reply(Reply::Snapshot(reply)) => &reply.vote,
            _ => return None,
        };
        Some(vote.leader_id.term)
    }

    /// Whether this is an append whose entries do not follow `prev_log_id` consecutively. No member sends such a
    /// message, and the log could not store its entries.
    pub fn has_gaps(&self) -> bool {
        let Body::Request(Request::Append(rpc) | Request::AppendInOrder(rpc)) = &self.body else {
            return false;
        };
        let before = rpc.prev_log_id.as_ref();
        let mut next = before.map_or(Some(0), |id| id.index().checked_add(1));
        !rpc.entries.iter().map(RaftEntry::index).all(|index| {
            let expected = next;
            next = index.checked_add(1);
            Some(index) == expected
        })
    }

    /// Whether this is a snapshot chunk beyond the initial send window, which is sent only after an earlier chunk was
    /// acknowledged.
    pub fn is_chunk_beyond_window(&self) -> bool {
        match &self.body {
            Body::Request(Request::Chunk(chunk)) => chunk.number >= CHUNKS_MAX as u64,
            _ => false,
        }
    }

    /// The position of a chunk in its snapshot, if this message is one.
    pub fn chunk_number(&self) -> Option<u64> {
        match &self.body {
            Body::Request(Request::Chunk(chunk)) => Some(chunk.number),
            _ => None,
        }
    }

    /// Whether this message carries entries, proposals, a snapshot chunk or large lease responses, or must stay in order behind
    /// entries. Such messages must not delay heartbeats and votes, so they are sent on a separate connection.
    pub fn is_bulk(&self) -> bool {
        match &self.body {
            Body::Request(Request::Append(rpc)) => !rpc.entries.is_empty(),
            Body::Request(Request::AppendInOrder(_))
            | Body::Forwarded(Forwarded::Proposals { .. }) => true,
            Body::Request(Request::Chunk(_)) | Body::Reply(Reply::Values(_)) => true,
            Body::Forwarded(Forwarded::LeaseResponses(_)) => self.encoded_size() > URGENT_BYTES_MAX,
            _ => false,
        }
    }
}

impl fmt::Debug for PeerMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.body {
            Body::Request(Request::Append(rpc) | Request::AppendInOrder(rpc)) => {
                return write!(f, "#{} append {rpc}", self.call);
            }
            Body::Request(Request::Vote(rpc)) => return write!(f, "#{} vote {rpc:?}", self.call),
            Body::Request(Request::PreVote(rpc)) => {
                return write!(f, "#{} pre-vote {rpc:?}", self.call);
            }
            Body::Request(Request::Chunk(chunk)) => {
                let (transfer, number) = (chunk.transfer, chunk.number);
                return write!(f, "#{} chunk {number} of snapshot {transfer}", self.call);
            }
            Body::Request(Request::RemovalNotice) => "farewell",
            Body::Request(Request::Compare(_)) => "comparison",
            Body::Request(Request::ListMembers) => "who are the members",
            Body::Request(Request::Transfer(_)) => "transfer",
            Body::Request(Request::Values(_)) => "request for values",
            Body::Request(Request::Snapshot(_)) => "request for a snapshot",
            Body::Reply(Reply::Values(_)) => "values",
            Body::Reply(Reply::Append(reply)) => {
                return write!(f, "#{} append reply {reply:?}", self.call);
            }
            Body::Reply(Reply::Vote(reply)) => {
                return write!(f, "#{} vote reply {reply}", self.call);
            }
            Body::Reply(Reply::Snapshot(_)) => "snapshot reply",
            Body::Reply(Reply::Transfer(_)) => "transfer reply",
            Body::Reply(Reply::Acknowledged) => "taken",
            Body::Reply(Reply::Removed) => "removed",
            Body::Reply(Reply::Failed(_)) => "failed",
            Body::Reply(Reply::Members(members)) => {
                return write!(f, "#{} {} members", self.call, members.len());
            }
            Body::Forwarded(forwarded) => return write!(f, "#{} {forwarded}", self.call),
        };
        write!(f, "#{} {kind}", self.call)
    }
}

impl fmt::Display for Forwarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Proposals { term, proposals } => {
                write!(f, "{} proposals in term {term}", proposals.len())
            }
            Self::ProposalResults(ends) => {
                let at: Vec<u64> = ends.iter().map(|end| end.index).collect();
                write!(f, "ends of proposals at {at:?}")
            }
            Self::ReadIndexRequest => f.write_str("which read index"),
            Self::ReadIndex { term, index } => write!(f, "read index {index} of term {term}"),
            Self::NoReadIndex => f.write_str("no read index"),
            Self::LeadershipCheck { term } => write!(f, "does term {term} last"),
            Self::LeadershipConfirmed { term } => write!(f, "no vote after term {term}"),
            Self::LeaseRequests(queries) => write!(f, "{} questions about leases", queries.len()),
            Self::Change { term, change } => write!(f, "change in term {term}: {change:?}"),
            Self::ChangeResult { index, result } => {
                write!(f, "end of a change at {index}: {result:?}")
            }
            Self::LeaseResponses(answers) => write!(f, "{} answers about leases", answers.len()),
            Self::Notice(notice) => write!(f, "{notice:?}"),
            Self::Outlook { term, outlook } => write!(f, "in term {term}: {outlook:?}"),
            Self::LeadershipOffer { term } => write!(f, "offer of the leadership of term {term}"),
            Self::LeadershipAccepted { term } => write!(f, "offer of term {term} accepted"),
            Self::WalStalled { term } => write!(f, "the WAL is stalled in term {term}"),
            Self::Inquiry { .. } => f.write_str("do the others serve"),
            Self::InquiryAnswer { others_serve, .. } => {
                write!(f, "the others serve: {others_serve}")
            }
        }
    }
}
