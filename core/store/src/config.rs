//! The configuration of a member. Only its attributes and its shares of the memory change while the member runs.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::command::MemberAttributes;
use crate::api::standing::Fence;
use crate::mvcc::{INLINE_BYTES_MAX, Store};
use crate::storage::checkpoint;
use crate::storage::plan::Plan;

/// The configuration of a member.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    /// The member's id. It is never reused within the cluster.
    pub id: u64,
    /// The highest cluster version that this member supports. This is [`crate::state::cluster::VERSION`], except in
    /// tests of upgrades.
    pub version: u32,
    /// The id of this member's data directory. It is never 0.
    pub directory_id: u64,
    /// What this member publishes about itself once it has a leader. `None` to publish nothing.
    pub attributes: Option<MemberAttributes>,
    /// The initial members of a new cluster, with their peer URLs. Empty if this member waits until it is added.
    pub initial_members: BTreeMap<u64, Vec<String>>,
    /// The members of the cluster that this member joins, with their peer URLs. Until its own log lists the members, it
    /// accepts messages only from these, or from anyone if the map is empty.
    pub known_members: BTreeMap<u64, Vec<String>>,
    /// What this member tells others about itself when they ask who is at its address.
    pub survey: SurveyConfig,
    /// The interval of heartbeats.
    pub heartbeat: Duration,
    /// How long a follower waits for a heartbeat. At least five heartbeat intervals.
    pub election_timeout: Duration,
    /// Whether a candidate holds a pre-vote before an election.
    pub pre_vote: bool,
    /// How long a request may take before it fails with [`crate::api::error::RequestError::TimedOut`].
    pub request_timeout: Duration,
    /// The number of log entries between two in-memory snapshots. The in-memory log is compacted after each snapshot.
    pub snapshot_entries: u64,
    /// The number of entries before the snapshot that stay in memory, for followers that lag slightly.
    pub catch_up_entries: u64,
    /// The minimum number of WAL bytes between two checkpoints. Half the size of the last checkpoint is used if that is
    /// more.
    pub checkpoint_wal_bytes: u64,
    /// The number of entries after which a checkpoint is written regardless of size. `None` disables this trigger.
    pub checkpoint_entries: Option<u64>,
    /// Which values stay in memory.
    pub values: ValueConfig,
    /// How often the remaining time of a lease is recorded in the log, for a new leader to resume from. With `None`, a
    /// new leader gives every lease its full TTL.
    pub lease_record_interval: Option<Duration>,
    /// The auto compaction policy, which applies while this member is the leader.
    pub auto_compaction: AutoCompaction,
    /// The maximum number of learners.
    pub learners_max: usize,
    /// Whether this member, while it leads, promotes the learners that have caught up.
    pub auto_promote_learners: bool,
    /// Whether this member hands the leadership to one without this setting. It still votes and campaigns as usual.
    pub avoids_leadership: bool,
    /// Whether changes of the membership that endanger the quorum are rejected.
    pub strict_reconfiguration: bool,
    /// The interval of corruption checks. None for no checks.
    pub comparison_interval: Option<Duration>,
    /// Limits that are the same in every server.
    pub limits: MemberLimits,
    /// The seed of the random number generator (for election timeouts). It differs per member and per start.
    pub seed: u64,
    /// A random id of this run of the process. It separates this run's request numbers from those of earlier runs.
    pub incarnation: u32,
}

/// The parts of a [`MemberConfig`] that follow the memory limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryShares {
    /// See [`MemberAttributes::memory_quota_bytes`].
    pub quota_bytes: u64,
    /// See [`ValueConfig::budget_bytes`].
    pub value_bytes: u64,
    /// See [`ValueConfig::slack_bytes`].
    pub slack_bytes: u64,
    /// See [`MemberConfig::checkpoint_wal_bytes`].
    pub wal_bytes: u64,
    /// See [`MemberLimits::log_bytes_held_max`].
    pub log_bytes: usize,
}

/// How near a process is to its memory limit, by what it really uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemoryPressure {
    /// There is room.
    #[default]
    Low,
    /// The member frees what the quota does not count.
    High,
    /// Puts also wait while the member is freeing memory.
    Critical,
}

impl MemoryShares {
    /// Whether a store has so many values in memory that it must not take more.
    pub fn is_exceeded_by(&self, store: &Store) -> bool {
        store.resident_value_bytes() > self.value_bytes.saturating_add(self.slack_bytes)
    }
}

impl MemberConfig {
    /// The present shares of the memory.
    pub fn memory(&self) -> MemoryShares {
        let attributes = self.attributes.as_ref();
        MemoryShares {
            quota_bytes: attributes.map_or(0, |it| it.memory_quota_bytes),
            value_bytes: self.values.budget_bytes,
            slack_bytes: self.values.slack_bytes,
            wal_bytes: self.checkpoint_wal_bytes,
            log_bytes: self.limits.log_bytes_held_max,
        }
    }

    /// Replaces them.
    pub fn set_memory(&mut self, shares: MemoryShares) {
        if let Some(attributes) = &mut self.attributes {
            attributes.memory_quota_bytes = shares.quota_bytes;
        }
        self.values.budget_bytes = shares.value_bytes;
        self.values.slack_bytes = shares.slack_bytes;
        self.checkpoint_wal_bytes = shares.wal_bytes;
        self.limits.log_bytes_held_max = shares.log_bytes;
    }
}

impl MemberConfig {
    /// A configuration for tests, with typical timeouts and limits, and without any other members.
    pub fn usual(id: u64) -> Self {
        Self {
            id,
            version: crate::state::cluster::VERSION,
            directory_id: id,
            attributes: None,
            initial_members: BTreeMap::new(),
            known_members: BTreeMap::new(),
            survey: SurveyConfig::default(),
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            pre_vote: true,
            request_timeout: Duration::from_secs(7),
            snapshot_entries: 100,
            catch_up_entries: 50,
            checkpoint_wal_bytes: 1 << 30,
            checkpoint_entries: None,
            values: ValueConfig::with_budget(1 << 30),
            lease_record_interval: Some(Duration::from_secs(60)),
            auto_compaction: AutoCompaction::Off,
            learners_max: 1,
            auto_promote_learners: false,
            avoids_leadership: false,
            strict_reconfiguration: true,
            comparison_interval: Some(Duration::from_secs(5)),
            limits: MemberLimits {
                log_bytes_on_disk_max: 0,
                ..MemberLimits::default()
            },
            seed: id,
            incarnation: 0,
        }
    }
}

/// What a member knows about its place in a cluster apart from its log.
#[derive(Debug, Clone, Default)]
pub struct SurveyConfig {
    /// The id of the cluster to which its data directory belongs.
    pub cluster_id: u64,
    /// The peer URLs that it advertises.
    pub peer_urls: Vec<String>,
    /// The last `Stop::Fenced` on this data directory, unless an operator has lifted it.
    pub fence: Option<Fence>,
    /// Whether its WAL has a directory of its own. No process starts with only one of the two, so it cannot replace itself
    /// after losing one.
    pub has_wal_dir: bool,
}

/// Decides which values a member keeps in memory. Members of one cluster may differ in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueConfig {
    /// The total length of the large values that stay in memory after they are written to files.
    pub budget_bytes: u64,
    /// The bytes by which new values may exceed the budget before apply waits for a checkpoint.
    pub slack_bytes: u64,
    /// A value is large if it is longer than this, which is at most [`INLINE_BYTES_MAX`].
    pub inline_bytes: usize,
    /// The size at which a value file is full, in bytes.
    pub file_bytes: u64,
}

impl ValueConfig {
    /// The configuration of a server. With a budget of 0, even short values leave memory.
    pub fn with_budget(budget_bytes: u64) -> Self {
        Self {
            budget_bytes,
            slack_bytes: 16 << 20,
            inline_bytes: if budget_bytes == 0 {
                0
            } else {
                INLINE_BYTES_MAX
            },
            file_bytes: 32 << 20,
        }
    }

    /// The plan for the first checkpoint of a store that somebody waits for.
    pub fn plan(&self) -> Plan {
        Plan {
            inline_bytes: self.inline_bytes,
            file_bytes: self.file_bytes,
            index_bytes: 0,
            finds_garbage: false,
            defragments_below: 0,
            is_urgent: true,
            is_under_load: false,
            repaired: Vec::new(),
        }
    }
}

/// Limits that are the same in every server. Simulations lower them, because their small clusters would never reach the
/// defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberLimits {
    /// The maximum number of pending proposals. Further ones are rejected immediately.
    pub proposals_max: usize,
    /// The maximum number of waiting linearizable reads. Further ones are rejected immediately.
    pub reads_max: usize,
    /// The minimum number of entries that a compaction of the in-memory log removes.
    pub compaction_entries: u64,
    /// The size in bytes at which the in-memory log is compacted.
    pub log_bytes_max: usize,
    /// The bytes of entries that such a compaction keeps for followers that lag slightly.
    pub log_bytes_kept: usize,
    /// The maximum bytes of entries kept for active followers that lag. A quarter of the state's size is used if that
    /// is more.
    pub log_bytes_held_max: usize,
    /// The maximum bytes of entries that a member with peers keeps for them in the WAL. The size of the state is used if
    /// that is more, because beyond it a snapshot is smaller. With 0, followers are served only from memory.
    pub log_bytes_on_disk_max: usize,
    /// How many bytes the log must grow before a postponed compaction is retried.
    pub log_bytes_step: usize,
    /// The maximum bytes of entries in one log read for a follower. A read always returns at least one entry.
    pub read_bytes: usize,
    /// The maximum bytes of unacknowledged entries per follower. The append that reaches the limit may exceed it.
    pub append_bytes: usize,
    /// The size in bytes at which forwarded proposals, or responses to lease requests, are split into another message.
    pub message_bytes: usize,
    /// The size of a snapshot chunk in bytes, at most [`checkpoint::PAYLOAD_BYTES`].
    pub chunk_bytes: usize,
    /// The number of changes that background compaction examines in one slice.
    pub compaction_changes: usize,
    /// How much apply work, in the units of [`crate::mvcc::work::Work`], the member does before it pauses for other
    /// tasks. A larger range delete or lease revocation is applied in steps of this size.
    pub apply_work: u64,
    /// The minimum length of that pause.
    pub apply_pause: Duration,
    /// The maximum number of revocations of expired leases in flight.
    pub lease_revokes: usize,
    /// The maximum number of leases checked for expiry in one step, and listed in one entry of remaining times.
    pub lease_checks: usize,
    /// The maximum number of entries by which the target of a leader transfer may lag. The cluster has no leader until
    /// the target has them, and the target is not elected if that takes longer than an election timeout.
    pub transfer_entries: u64,
    /// The maximum total size of the entries that the target of a leader transfer lacks, in bytes.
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
            log_bytes_on_disk_max: 256 << 20,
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

/// The policy by which the leader compacts the key history automatically.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No auto compaction.
    #[default]
    Off,
    /// Keeps the history for this long. Must not be zero.
    Periodic(Duration),
    /// Keeps this many revisions. Must not be 0.
    Revisions(u64),
}
