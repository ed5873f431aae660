//! The state that readers see.

use std::sync::Arc;
use std::time::Duration;

use metastore_proto::metastorepb::Quotas;

use crate::api::alarm::Alarm;
use crate::api::auth::Caller;
use crate::api::condition::Condition;
use crate::api::error::AuthError;
use crate::api::response::MemberInfo;
use crate::api::trouble::Trouble;
use crate::auth::{Access, AuthStore};
use crate::mvcc::leases::Leases;
use crate::mvcc::{Compaction, PrefixSizes, View};
use crate::state::cluster::ClusterState;
use crate::state::quota::{Limits, Space, Usage};

/// The state that readers see: the keys at one index and the status of the member. Published as one value.
#[derive(Clone)]
pub struct Published {
    /// The keys and their history.
    pub view: View,
    /// The users and roles.
    pub auth: Arc<AuthStore>,
    /// The cluster version and the alarms.
    pub cluster: ClusterState,
    /// The prefix quotas and the per-user rate limits, both sorted.
    pub quotas: Arc<Quotas>,
    /// The sizes of the prefixes that have a quota, in the same order as the quotas.
    pub prefix_sizes: PrefixSizes,
    /// The leases with their keys, for checking permissions and per-owner lease budgets. Empty while auth is disabled,
    /// because sharing the map makes every change to it copy some nodes.
    pub leases: Leases,
    /// Approximate size of the keys, their history and the leases on this member, in bytes. It includes compacted records
    /// until they are removed.
    pub bytes_in_use: u64,
    /// Bytes that compactions have freed since this member started or installed a snapshot.
    pub removed_bytes: u64,
    /// A view whose [`View::released_bytes`] are below this keeps memory that the member needs, so its reader must be ended.
    /// It rises only in a large store, or under [pressure](crate::config::MemoryPressure).
    pub released_bytes_min: u64,
    /// The total length of the large values that are in memory.
    pub resident_value_bytes: u64,
    /// The usage that counts against the limits.
    pub usage: Usage,
    /// The limits of the store.
    pub limits: Limits,
    /// The index of the last applied entry. 0 if there is none.
    pub applied: u64,
    /// The index of the last entry known to be committed.
    pub committed: u64,
    /// The current term.
    pub term: u64,
    /// The leader, or `None` if this member has not heard from one for an election timeout. On the leader itself, it is
    /// `None` if no quorum has responded for that long.
    pub leader: Option<u64>,
    /// Whether reading this view is linearizable without a read index. This holds if this member is the leader and the
    /// only member, because then no write is acknowledged before it is in a published view.
    pub reads_need_no_quorum: bool,
    /// Whether this member serves, and why not.
    pub condition: Condition,
    /// How long a WAL write has been waiting for its fsync, rounded down to a multiple of half an election timeout.
    /// `None` if no write has waited that long.
    pub wal_stalled_for: Option<Duration>,
    /// What is wrong with this member's disks or memory.
    pub trouble: Option<Trouble>,
    /// The members that this member communicates with, sorted by id. These are the members in the log's latest
    /// membership, committed or not, plus those learned from peers that the log does not list yet. An uncommitted
    /// membership causes no new view by itself, so it appears with the next one.
    pub members: Arc<[MemberInfo]>,
    /// The members as of the last applied entry, sorted by id. This is the list that clients see. Before the first
    /// entry is applied, a new cluster lists its initial members.
    pub committed_members: Arc<[MemberInfo]>,
    /// The most recent compactions since this member started or installed a snapshot, oldest first. The first view that
    /// lists a compaction still contains the compacted records.
    pub compactions: Arc<[Compaction]>,
}

impl Published {
    /// Checks that `caller` is allowed `access` at this index.
    ///
    /// # Errors
    /// See [`AuthStore::authorize`].
    pub fn authorize(&self, caller: &Caller, access: Access<'_>) -> Result<(), AuthError> {
        self.auth.authorize(caller, access, &self.leases)
    }

    /// The active alarms.
    pub fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        self.cluster.alarms.iter()
    }

    /// The data needed to check a request against the quotas at this index.
    pub fn space(&self) -> Space<'_> {
        Space {
            view: &self.view,
            leases: &self.leases,
            auth: &self.auth,
            cluster: &self.cluster,
            quotas: &self.quotas,
            prefix_sizes: &self.prefix_sizes,
            usage: self.usage,
            limits: self.limits,
        }
    }

    /// A hash of keys, history, users and roles, which is equal on all members at one index. It reads the whole store.
    pub fn hash(&self) -> u32 {
        let auth = prost::Message::encode_to_vec(&self.auth.encode().unwrap_or_default());
        crc32c::crc32c_append(self.view.state_hash(), &auth)
    }

    /// The published state before raft has started: the given keys, with all status fields empty.
    pub fn at_start(view: View, bytes_in_use: u64) -> Self {
        Self {
            view,
            auth: Arc::default(),
            cluster: ClusterState::default(),
            quotas: Arc::default(),
            prefix_sizes: PrefixSizes::default(),
            removed_bytes: 0,
            released_bytes_min: 0,
            resident_value_bytes: 0,
            leases: Leases::default(),
            bytes_in_use,
            usage: Usage::default(),
            limits: Limits::default(),
            applied: 0,
            committed: 0,
            term: 0,
            leader: None,
            reads_need_no_quorum: false,
            condition: Condition::default(),
            wal_stalled_for: None,
            trouble: None,
            members: Arc::new([]),
            committed_members: Arc::new([]),
            compactions: Arc::new([]),
        }
    }
}
