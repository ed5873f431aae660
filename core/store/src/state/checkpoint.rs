//! Checkpoints: the state as it is written to disk.

use std::fmt;
use std::sync::Arc;

use metastore_proto::metastorepb::Quotas;
use prost::Message;

use crate::api::command::MemberAttributes;
use crate::api::lease::LeaseTerms;
use crate::auth::{AuthStore, EncodedAuth};
use crate::mvcc::leases::Leases;
use crate::mvcc::{Store, View};
use crate::state::cluster::ClusterState;
use crate::state::{Digest, State, StateMetadata, StateView};
use crate::storage::plan::Plan;

/// A state to write to disk. A restart needs only this and the log after it.
#[derive(Clone)]
pub struct Checkpoint {
    /// The index of the last applied entry.
    pub index: u64,
    /// The keys. They are shared with the current state.
    pub view: View,
    /// Everything except the keys.
    pub description: SnapshotMetadata,
    /// Whether this is a snapshot received from the leader. It is installed only once it is durable, so the member
    /// cannot catch up until the write finishes.
    pub awaited: bool,
    /// How to continue the files of the view.
    pub plan: Box<Plan>,
}

/// Everything in a checkpoint except the keys.
#[derive(Clone)]
pub struct SnapshotMetadata {
    pub(crate) meta: Vec<u8>,
    pub(crate) members: Vec<MemberAttributes>,
    pub(crate) leases: Box<Leases>,
    pub(crate) auth: Arc<AuthStore>,
    pub(crate) cluster: Box<ClusterState>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) removed: Box<[u64]>,
    pub(crate) digest: Digest,
}

impl StateView {
    /// Splits the state into its keys and everything else. `meta` is raft's encoded position and membership.
    pub fn into_checkpoint(self, meta: Vec<u8>) -> (View, SnapshotMetadata) {
        let description = SnapshotMetadata {
            meta,
            members: self.members.values().cloned().collect(),
            leases: self.leases.into(),
            auth: self.auth,
            cluster: self.cluster.into(),
            quotas: self.quotas,
            removed: self.removed.iter().copied().collect(),
            digest: self.digest,
        };
        (self.kv, description)
    }
}

impl SnapshotMetadata {
    /// Encodes the metadata. The cost grows with the number of leases.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_for_peer(0)
    }

    /// Like [`SnapshotMetadata::encode`], with the memory that the state needs.
    pub fn encode_for_peer(&self, peak_bytes: u64) -> Vec<u8> {
        let written = EncodedMetadata {
            peak_bytes,
            meta: self.meta.clone(),
            members: self.members.clone(),
            leases: self.leases.terms().collect(),
            removed: self.removed.to_vec(),
            digest: self.digest.value(),
            auth: self.auth.encode(),
            cluster: ClusterState::clone(&self.cluster),
            quotas: Some(Quotas::clone(&self.quotas)).filter(|it| it.encoded_len() > 0),
        };
        written.encode_to_vec()
    }
}

/// The protobuf message in which a checkpoint stores a [`SnapshotMetadata`].
#[derive(Clone, PartialEq, Message)]
pub struct EncodedMetadata {
    /// Raft's position and membership, as the raft adapter encodes them.
    #[prost(bytes = "vec", tag = "1")]
    pub meta: Vec<u8>,
    /// The attributes that the members have published.
    #[prost(message, repeated, tag = "2")]
    pub members: Vec<MemberAttributes>,
    /// The leases without their keys, which are restored from the lease ids in the records.
    #[prost(message, repeated, tag = "3")]
    pub(crate) leases: Vec<LeaseTerms>,
    /// The ids of all removed members.
    #[prost(fixed64, repeated, tag = "4")]
    pub removed: Vec<u64>,
    #[prost(fixed32, tag = "5")]
    pub(crate) digest: u32,
    #[prost(message, optional, tag = "6")]
    pub(crate) auth: Option<EncodedAuth>,
    /// The cluster version, the alarms and the other facts about the whole cluster.
    #[prost(message, required, tag = "7")]
    pub cluster: ClusterState,
    #[prost(message, optional, tag = "8")]
    pub(crate) quotas: Option<Quotas>,
    /// [`Store::peak_bytes`](crate::mvcc::Store::peak_bytes) in a snapshot for a peer.
    #[prost(uint64, tag = "9")]
    pub peak_bytes: u64,
}

impl EncodedMetadata {
    /// The state that has this metadata and these keys, after the entry at the index `applied`.
    ///
    /// # Errors
    /// If the metadata is invalid, or does not fit the keys.
    pub fn restore(self, store: Store, applied: Option<u64>) -> Result<State, BadMetadata> {
        let metadata = StateMetadata {
            members: self.members,
            leases: &self.leases,
            cluster: self.cluster,
            quotas: self.quotas.unwrap_or_default(),
            auth: AuthStore::decode(self.auth).map_err(|reason| BadMetadata(reason.into()))?,
            removed: self.removed,
            digest: Digest::from_value(self.digest),
        };
        State::restore(store, applied, metadata).map_err(|reason| BadMetadata(reason.into()))
    }
}

/// The metadata of a checkpoint is invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BadMetadata(pub String);

impl fmt::Display for BadMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the checkpoint has invalid metadata: {}", self.0)
    }
}

impl std::error::Error for BadMetadata {}
