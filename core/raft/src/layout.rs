//! The bytes of openraft's types in files and peer messages. `wire/layouts.rs` pins them.
//!
//! openraft is built without serde. So a new version of it cannot change a layout unnoticed: a changed field is a compile
//! error here. The encoding has no field names, so a tuple and a struct with the same fields have the same bytes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::raft::{SnapshotResponse, TransferLeaderError, TransferLeaderRequest};
use openraft::vote::RaftLeaderId;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::membership::MembershipConfig;
use super::types::{
    Append, Entry, LogId, Peer, SnapshotMeta, StoredMembership, TypeConfig, Vote, VoteResponse,
};
use metastore_store::api::command::Command;
use metastore_store::storage::codec::{self, DecodeError};

/// A type that is encoded through a definition of our own.
pub trait Layout: Sized {
    /// What is encoded.
    type Fields<'a>: Serialize + DeserializeOwned;

    /// Borrows or copies the fields.
    fn fields(&self) -> Self::Fields<'_>;

    /// Builds the value.
    ///
    /// # Errors
    /// What is wrong with fields that no member would write.
    fn from_fields(fields: Self::Fields<'_>) -> Result<Self, &'static str>;
}

/// Like [`codec::encode`].
pub fn encode(value: &impl Layout) -> Vec<u8> {
    codec::encode(&value.fields())
}

/// Like [`codec::decode`].
///
/// # Errors
/// If the bytes are not a value of this type.
pub fn decode<T: Layout>(bytes: &[u8]) -> Result<T, DecodeError> {
    T::from_fields(codec::decode(bytes)?).map_err(DecodeError::new)
}

/// For `#[serde(with = "layout")]`.
pub fn serialize<S: Serializer>(value: &impl Layout, to: S) -> Result<S::Ok, S::Error> {
    value.fields().serialize(to)
}

/// For `#[serde(with = "layout")]`.
pub fn deserialize<'de, T: Layout, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    T::from_fields(Deserialize::deserialize(from)?).map_err(D::Error::custom)
}

type Fields<'a, T> = <T as Layout>::Fields<'a>;

impl<T: Layout> Layout for Option<T> {
    type Fields<'a> = Option<T::Fields<'a>>;

    fn fields(&self) -> Self::Fields<'_> {
        self.as_ref().map(T::fields)
    }

    fn from_fields(fields: Self::Fields<'_>) -> Result<Self, &'static str> {
        fields.map(T::from_fields).transpose()
    }
}

impl<T: Layout> Layout for Vec<T> {
    type Fields<'a> = Vec<T::Fields<'a>>;

    fn fields(&self) -> Self::Fields<'_> {
        self.iter().map(T::fields).collect()
    }

    fn from_fields(fields: Self::Fields<'_>) -> Result<Self, &'static str> {
        fields.into_iter().map(T::from_fields).collect()
    }
}

impl Layout for Vote {
    /// The term, the candidate, and whether a quorum has granted the vote.
    type Fields<'a> = (u64, Option<u64>, bool);

    fn fields(&self) -> Self::Fields<'_> {
        let Self {
            leader_id,
            committed,
        } = *self;
        (leader_id.term, Some(leader_id.voted_for), committed)
    }

    fn from_fields((term, candidate, committed): Self::Fields<'_>) -> Result<Self, &'static str> {
        let leader_id = RaftLeaderId::new(term, candidate.ok_or("a vote has no candidate")?);
        Ok(Self {
            leader_id,
            committed,
        })
    }
}

impl Layout for LogId {
    /// The term and the index.
    type Fields<'a> = (u64, u64);

    fn fields(&self) -> Self::Fields<'_> {
        (self.leader_id.term, self.index)
    }

    fn from_fields((term, index): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self::new(
            Vote::new(term, 0).leader_id.to_committed(),
            index,
        ))
    }
}

impl Layout for MembershipConfig {
    /// The voters of each configuration, of which a joint one has two, and all members.
    type Fields<'a> = (Vec<BTreeSet<u64>>, BTreeMap<u64, Peer>);

    fn fields(&self) -> Self::Fields<'_> {
        let members = self.nodes().map(|(id, peer)| (*id, peer.clone()));
        (self.get_joint_config().clone(), members.collect())
    }

    fn from_fields((voters, members): Self::Fields<'_>) -> Result<Self, &'static str> {
        Self::new(voters, members).or(Err("a voter is not a member"))
    }
}

/// The content of an encoded [`Entry`].
#[derive(Serialize, Deserialize)]
pub enum Payload<'a> {
    /// The first entry of a leader.
    Blank,
    /// A command for the state machine.
    Command(Cow<'a, Command>),
    /// A new membership.
    Membership(#[serde(with = "self")] MembershipConfig),
}

impl Layout for Entry {
    type Fields<'a> = (Fields<'a, LogId>, Payload<'a>);

    fn fields(&self) -> Self::Fields<'_> {
        let payload = match &self.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(command) => Payload::Command(Cow::Borrowed(command)),
            EntryPayload::Membership(membership) => Payload::Membership(membership.clone()),
        };
        (self.log_id.fields(), payload)
    }

    fn from_fields((log_id, payload): Self::Fields<'_>) -> Result<Self, &'static str> {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Command(command) => EntryPayload::Normal(command.into_owned()),
            Payload::Membership(membership) => EntryPayload::Membership(membership),
        };
        let log_id = Layout::from_fields(log_id)?;
        Ok(Self { log_id, payload })
    }
}

impl Layout for StoredMembership {
    type Fields<'a> = (Fields<'a, Option<LogId>>, Fields<'a, MembershipConfig>);

    fn fields(&self) -> Self::Fields<'_> {
        (self.log_id().fields(), self.membership().fields())
    }

    fn from_fields((log_id, members): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self::new(
            Layout::from_fields(log_id)?,
            Layout::from_fields(members)?,
        ))
    }
}

impl Layout for SnapshotMeta {
    /// The last entry, the membership, and a name that is always empty.
    type Fields<'a> = (
        Fields<'a, Option<LogId>>,
        Fields<'a, StoredMembership>,
        String,
    );

    fn fields(&self) -> Self::Fields<'_> {
        (
            self.last_log_id.fields(),
            self.last_membership.fields(),
            String::new(),
        )
    }

    fn from_fields((last, membership, _): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self {
            last_log_id: Layout::from_fields(last)?,
            last_membership: Layout::from_fields(membership)?,
        })
    }
}

impl Layout for Append {
    /// The leader, the entry before the new ones, those entries, and the last committed one.
    type Fields<'a> = (
        Fields<'a, Vote>,
        Fields<'a, Option<LogId>>,
        Fields<'a, Vec<Entry>>,
        Fields<'a, Option<LogId>>,
    );

    fn fields(&self) -> Self::Fields<'_> {
        (
            self.vote.fields(),
            self.prev_log_id.fields(),
            self.entries.fields(),
            self.leader_commit.fields(),
        )
    }

    fn from_fields((vote, prev, entries, commit): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self {
            vote: Layout::from_fields(vote)?,
            prev_log_id: Layout::from_fields(prev)?,
            entries: Layout::from_fields(entries)?,
            leader_commit: Layout::from_fields(commit)?,
        })
    }
}

impl Layout for VoteResponse {
    /// The voter's vote, whether it grants the request, and its last entry.
    type Fields<'a> = (Fields<'a, Vote>, bool, Fields<'a, Option<LogId>>);

    fn fields(&self) -> Self::Fields<'_> {
        (
            self.vote.fields(),
            self.vote_granted,
            self.last_log_id.fields(),
        )
    }

    fn from_fields((vote, vote_granted, last): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self {
            vote: Layout::from_fields(vote)?,
            vote_granted,
            last_log_id: Layout::from_fields(last)?,
        })
    }
}

impl Layout for SnapshotResponse<TypeConfig> {
    type Fields<'a> = Fields<'a, Vote>;

    fn fields(&self) -> Self::Fields<'_> {
        self.vote.fields()
    }

    fn from_fields(vote: Self::Fields<'_>) -> Result<Self, &'static str> {
        Layout::from_fields(vote).map(|vote| Self { vote })
    }
}

impl Layout for TransferLeaderRequest<TypeConfig> {
    /// The leader, its successor, and the leader's last entry.
    type Fields<'a> = (Fields<'a, Vote>, u64, Fields<'a, Option<LogId>>);

    fn fields(&self) -> Self::Fields<'_> {
        let last = self.last_log_id().map(Layout::fields);
        (self.from_leader().fields(), *self.to_node_id(), last)
    }

    fn from_fields((leader, to, last): Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(Self::new(
            Layout::from_fields(leader)?,
            to,
            Layout::from_fields(last)?,
        ))
    }
}

/// Why a successor refuses a transfer, with what was expected and what it has.
#[derive(Serialize, Deserialize)]
pub enum TransferRefusal {
    /// It has a later vote.
    Vote(#[serde(with = "self")] Vote, #[serde(with = "self")] Vote),
    /// Its durable log is shorter.
    Log(
        #[serde(with = "self")] Option<LogId>,
        #[serde(with = "self")] Option<LogId>,
    ),
}

impl Layout for Result<(), TransferLeaderError<TypeConfig>> {
    type Fields<'a> = Result<(), TransferRefusal>;

    fn fields(&self) -> Self::Fields<'_> {
        self.clone().map_err(|it| match it {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusal::Vote(expected, actual)
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferRefusal::Log(expected, actual)
            }
        })
    }

    fn from_fields(fields: Self::Fields<'_>) -> Result<Self, &'static str> {
        Ok(fields.map_err(|it| match it {
            TransferRefusal::Vote(expected, actual) => {
                TransferLeaderError::VoteChanged { expected, actual }
            }
            TransferRefusal::Log(expected, actual) => {
                TransferLeaderError::LogNotFlushed { expected, actual }
            }
        }))
    }
}
