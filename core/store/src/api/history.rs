//! Histories, and the forks with which `--force-new-cluster` leaves one.
//!
//! A history is one line of committed log entries. Two members serve the same data only if they are in the same history.

use serde::{Deserialize, Serialize};

/// Identifies a history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message, Serialize, Deserialize)]
pub struct History {
    /// The cluster id. A bootstrap or a restore draws a new one, but a force keeps it.
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    /// See [`ClusterState::history_id`](crate::state::cluster::ClusterState::history_id). It is 0 if it is not known yet.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
}

impl History {
    /// Whether the two are known to be different histories.
    pub fn differs_from(self, other: Self) -> bool {
        self.cluster_id != other.cluster_id || self.id != other.id && self.id != 0 && other.id != 0
    }
}

/// The position of a log entry. Positions are ordered as raft orders logs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message, Serialize, Deserialize)]
pub struct Position {
    /// The term of the leader that wrote the entry. It is 0 for the data that a cluster starts with.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The index of the entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// A member, and where it is to be found.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct Address {
    /// The member id.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The name, which is empty if the member has never started.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The peer URLs.
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
}

/// What one `--force-new-cluster` has left behind, or a rollback to old volumes.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct Fork {
    /// The id of the history that was left.
    #[prost(fixed64, tag = "1")]
    pub parent: u64,
    /// The member that was forced.
    #[prost(fixed64, tag = "2")]
    pub member_id: u64,
    /// The id of the history to which that member had yielded, or 0.
    #[prost(fixed64, tag = "3")]
    pub overrides: u64,
    /// The index of the last entry that the member took from the parent.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// The term of the last entry that the member knew to be committed.
    #[prost(uint64, tag = "5")]
    pub committed_term: u64,
    /// Entries of the parent that existed before the force: the last one of each later term in the member's log, and the
    /// last writes of the survivors that it asked.
    #[prost(message, repeated, tag = "6")]
    pub earlier: Vec<Position>,
    /// The other members of the parent.
    #[prost(message, repeated, tag = "7")]
    pub left: Vec<Address>,
    /// For a rollback, the index of a committed membership of the parent that this side lacks. It is 0 for a force. A rollback
    /// has no other field but the parent.
    #[prost(uint64, tag = "8")]
    pub missed_membership: u64,
    /// The index of the last membership that the member knew to be committed.
    #[prost(uint64, tag = "9")]
    pub membership_index: u64,
}

impl Fork {
    /// Whether an operator has asked for this fork.
    pub fn is_force(&self) -> bool {
        self.missed_membership == 0
    }

    /// Whether a log of the parent whose last client write is at `write` has no write that was acknowledged after the
    /// force, provided that no disk was rolled back. That log has applied the membership at `membership_index`.
    ///
    /// An entry from before the committed term is either in the forced log, or can never commit. One leader writes all entries
    /// of a term in order, so an entry is no younger than a later one of its term. Neither holds for old volumes of an
    /// earlier membership, which can be a quorum that uses those terms again.
    pub fn covers(&self, write: Position, membership_index: u64) -> bool {
        membership_index >= self.membership_index
            && (write.term < self.committed_term || self.has_later(write))
    }

    /// Whether `write`, or a later entry of its term, is known to have existed before the force.
    pub fn has_later(&self, write: Position) -> bool {
        let mut earlier = self.earlier.iter();
        earlier.any(|it| it.term == write.term && it.index >= write.index)
    }
}

/// The forks that have led to a history, oldest first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Forks {
    #[prost(message, repeated, tag = "1")]
    pub(crate) all: Vec<Fork>,
}

/// The trace that a backup leaves in a history. A member proposes it after it has taken the state for the backup, so every
/// state that has the stamp descends from that backup. Indexes, terms and history ids cannot show this, because a cluster
/// that is rolled back uses them again.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct Stamp {
    /// The id of the backup's series.
    #[prost(fixed64, tag = "1")]
    pub series: u64,
    /// The number of the backup in that series.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// A random number, because two copies of a data directory would go on with the same series and number.
    #[prost(fixed64, tag = "3")]
    pub nonce: u64,
    /// The digest of the state to which the entry was applied. It is 0 in the entry. A member that has diverged from its
    /// leader thus gets another stamp than its peers.
    #[prost(fixed32, tag = "4")]
    pub digest: u32,
}

/// The stamps that a state remembers, oldest first.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Stamps {
    #[prost(message, repeated, tag = "1")]
    pub(crate) all: Vec<Stamp>,
}
