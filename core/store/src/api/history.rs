//! Histories, and the forks with which a force leaves one.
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

/// What one force has left behind.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct Fork {
    /// The id of the history that was left. After the forced conversion of an etcd member, it is etcd's id of the cluster.
    #[prost(fixed64, tag = "1")]
    pub parent: u64,
    /// The member that was forced.
    #[prost(fixed64, tag = "2")]
    pub member_id: u64,
    // Tags 3 to 6, 8 and 9 were used before release 0.4.
    /// The other members of the parent.
    #[prost(message, repeated, tag = "7")]
    pub left: Vec<Address>,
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
