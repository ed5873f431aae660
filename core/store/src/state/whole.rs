//! The whole replicated state as a value that the simulator can compare and print.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metastore_proto::metastorepb::Quotas;

use super::cluster::ClusterState;
use super::quota::{Limits, Usage};
use super::{Digest, State};
use crate::api::command::MemberAttributes;
use crate::auth::AuthStore;
use crate::mvcc::leases::Leases;
use crate::mvcc::{PrefixSizes, Store, View};

/// Every field of a [`State`] that must be equal on all members at one index, including those that are derived from
/// others. The records are left out, so that keeping one of these for every index is cheap. Compare them through
/// [`View::retained`].
#[derive(Debug, PartialEq)]
#[allow(
    missing_docs,
    reason = "the fields are those of the state and its store"
)]
pub struct WholeState {
    pub applied: Option<u64>,
    pub revision: i64,
    pub compact_revision: i64,
    pub leases: Leases,
    pub auth: Arc<AuthStore>,
    pub cluster: ClusterState,
    pub quotas: Arc<Quotas>,
    pub members: BTreeMap<u64, MemberAttributes>,
    pub non_voters: BTreeSet<u64>,
    pub removed: Arc<BTreeSet<u64>>,
    pub limits: Limits,
    pub usage: Usage,
    pub prefix_sizes: PrefixSizes,
    pub digest: Digest,
}

impl State {
    /// Copies the state. A new field of the state, the store or the view does not compile until it is either copied
    /// here or marked as local.
    pub fn whole(&self) -> WholeState {
        let Self {
            activity: _,
            kv,
            auth,
            cluster,
            quotas,
            members,
            non_voters,
            limits,
            removed,
            digest,
            applied,
            work: _,
            compared: _,
        } = self;
        let Store {
            operations: _,
            view,
            leases,
            // Its totals are copied below, and `Store::validate` recomputes the rest.
            usage: _,
            // These depend on how far this member's background compaction has come, and on when it started.
            bytes_in_use: _,
            removed_bytes: _,
            packer: _,
            residency: _,
            eviction: _,
            cursor: _,
            compactions: _,
        } = kv;
        let View {
            // Where values are is local.
            files: _,
            evictions: _,
            released_bytes: _,
            moves: _,
            revision,
            compact_revision,
            keyspace: _,
            log: _,
        } = view;
        WholeState {
            applied: *applied,
            revision: *revision,
            compact_revision: *compact_revision,
            leases: leases.clone(),
            auth: Arc::clone(auth),
            cluster: cluster.clone(),
            quotas: Arc::clone(quotas),
            members: BTreeMap::clone(members),
            non_voters: non_voters.clone(),
            removed: Arc::clone(removed),
            limits: *limits,
            usage: self.usage(),
            prefix_sizes: kv.prefix_sizes().clone(),
            digest: *digest,
        }
    }
}
