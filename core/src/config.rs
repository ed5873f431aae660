//! The configuration of a member. It does not change while the member runs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::command::MemberAttributes;
use crate::failpoint::Failpoints;
use crate::storage::checkpoint;

/// The configuration of a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberConfig {
    /// The member's id. No other member of the cluster ever has the same.
    pub id: u64,
    /// The highest cluster version that this member knows: [`crate::state::cluster::VERSION`], except where a
    /// simulation plays an older release.
    pub version: u32,
    /// The id of this member's data directory. With 0 the member does not check those of its peers either.
    pub directory_id: u64,
    /// What this member publishes about itself once it has a leader. `None` to publish nothing.
    pub attributes: Option<MemberAttributes>,
    /// The initial members of a new cluster, with their peer URLs. Empty if this member waits until it is added.
    pub initial_members: BTreeMap<u64, Vec<String>>,
    /// The members of the cluster that this member joins, with their peer URLs. It accepts only their messages until its
    /// log lists the members. If this is empty, it accepts all messages until then.
    pub known_members: BTreeMap<u64, Vec<String>>,
    /// The interval of heartbeats. A heartbeat and its reply may take a quarter of the election timeout.
    pub heartbeat: Duration,
    /// How long a follower waits for a heartbeat. At least five heartbeat intervals.
    pub election_timeout: Duration,
    /// Whether a candidate holds a pre-vote before an election.
    pub pre_vote: bool,
    /// How long a request may take before it fails with [`crate::api::error::RequestError::TimedOut`].
    pub request_timeout: Duration,
    /// Log entries between two snapshots in memory. After a snapshot the log in memory is compacted.
    pub snapshot_entries: u64,
    /// Log entries kept in memory before the snapshot, for followers that lag a little.
    pub catch_up_entries: u64,
    /// A checkpoint is written to the disk after this many bytes of log.
    pub checkpoint_wal_bytes: u64,
    /// A checkpoint is also written after this many entries. None for no such limit.
    pub checkpoint_entries: Option<u64>,
    /// How often the remaining time of a lease is recorded. A new leader continues from the record. None to record nothing:
    /// then a new leader gives every lease its full TTL.
    pub lease_record_interval: Option<Duration>,
    /// What this member compacts while it leads.
    pub auto_compaction: AutoCompaction,
    /// The maximum number of learners.
    pub learners_max: usize,
    /// Whether this member, while it leads, promotes the learners that have caught up.
    pub auto_promote_learners: bool,
    /// Whether changes of the membership that endanger the quorum are rejected.
    pub strict_reconfiguration: bool,
    /// The interval of corruption checks. None for no checks.
    pub comparison_interval: Option<Duration>,
    /// Limits that are the same in every server.
    pub limits: MemberLimits,
    /// The seed of the random number generator (for election timeouts). It differs per member and per start.
    pub seed: u64,
    /// A random id of this process run. Messages that carry another one are stale.
    pub incarnation: u32,
    /// The injected faults.
    #[cfg(feature = "failpoints")]
    #[serde(skip)]
    pub failpoints: Failpoints,
}

impl MemberConfig {
    /// The faults that are injected into this member.
    #[cfg(feature = "failpoints")]
    pub(crate) fn failpoints(&self) -> Failpoints {
        self.failpoints
    }

    /// The faults that are injected into this member.
    #[cfg(not(feature = "failpoints"))]
    pub(crate) fn failpoints(&self) -> Failpoints {
        Failpoints::default()
    }
}

#[cfg(test)]
impl MemberConfig {
    /// A member without a cluster, with the usual times and limits.
    pub(crate) fn usual(id: u64) -> Self {
        Self {
            id,
            version: crate::state::cluster::VERSION,
            directory_id: 0,
            attributes: None,
            initial_members: BTreeMap::new(),
            known_members: BTreeMap::new(),
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            pre_vote: true,
            request_timeout: Duration::from_secs(7),
            snapshot_entries: 100,
            catch_up_entries: 50,
            checkpoint_wal_bytes: 1 << 30,
            checkpoint_entries: None,
            lease_record_interval: Some(Duration::from_secs(60)),
            auto_compaction: AutoCompaction::Off,
            learners_max: 1,
            auto_promote_learners: false,
            strict_reconfiguration: true,
            comparison_interval: Some(Duration::from_secs(5)),
            limits: MemberLimits::default(),
            seed: id,
            incarnation: 0,
            #[cfg(feature = "failpoints")]
            failpoints: Failpoints::default(),
        }
    }
}

/// Limits that are the same in every server. The small clusters of a simulation would never reach them, so simulations set
/// lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberLimits {
    /// Pending proposals. Further ones are rejected at once.
    pub proposals_max: usize,
    /// Waiting linearizable reads. Further ones are rejected at once.
    pub reads_max: usize,
    /// The log in memory is compacted by at least this many entries.
    pub compaction_entries: u64,
    /// The log in memory is compacted when its entries have this many bytes.
    pub log_bytes_max: usize,
    /// Bytes of entries that such a compaction keeps, for followers that lag a little.
    pub log_bytes_kept: usize,
    /// Bytes of entries that are kept for active followers that lag. If a quarter of the state is more, that much is kept.
    pub log_bytes_held_max: usize,
    /// Bytes by which the log grows before a postponed compaction is tried again.
    pub log_bytes_step: usize,
    /// Bytes of entries in one read of the log for a follower. It always returns at least one entry.
    pub read_bytes: usize,
    /// Bytes of unconfirmed entries per follower. No further append starts beyond that. The last one may exceed it.
    pub append_bytes: usize,
    /// Bytes of proposals, or of responses to lease requests, after which the next message begins.
    pub message_bytes: usize,
    /// Bytes in a chunk of a snapshot, at most [`checkpoint::PAYLOAD_BYTES`].
    pub chunk_bytes: usize,
    /// Changes that background compaction checks in one slice.
    pub compaction_changes: usize,
    /// The work of applied entries, as [`crate::mvcc::work::Work`] counts it, after which the member pauses for other tasks.
    /// A larger delete of a range, or a revocation of a lease with many keys, is applied in steps of this size.
    pub apply_work: u64,
    /// The minimum length of that pause.
    pub apply_pause: Duration,
    /// Expired leases that are revoked at the same time.
    pub lease_revokes: usize,
    /// Leases that are checked in one step, and leases in one record.
    pub lease_checks: usize,
    /// Entries that the target of a leader transfer may lack. There is no leader until it has them, and it is not elected if
    /// that takes longer than an election timeout.
    pub transfer_entries: u64,
    /// The size of those entries in bytes.
    pub transfer_bytes: usize,
}

impl Default for MemberLimits {
    fn default() -> Self {
        Self {
            proposals_max: 16_384,
            reads_max: 65_536,
            compaction_entries: 256,
            log_bytes_max: 4 << 20,
            log_bytes_kept: 1 << 20,
            log_bytes_held_max: 64 << 20,
            log_bytes_step: 1 << 20,
            read_bytes: 1 << 20,
            append_bytes: 2 << 20,
            message_bytes: 1 << 20,
            chunk_bytes: checkpoint::PAYLOAD_BYTES,
            compaction_changes: 256,
            apply_work: 1 << 18,
            apply_pause: Duration::from_micros(100),
            lease_revokes: 64,
            lease_checks: 512,
            transfer_entries: 1_000,
            transfer_bytes: 8 << 20,
        }
    }
}

/// What the leader compacts by itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AutoCompaction {
    /// Nothing.
    #[default]
    Off,
    /// Everything that was overwritten longer ago than this; not zero.
    Periodic(Duration),
    /// Everything but this many revisions; not 0.
    Revisions(u64),
}
