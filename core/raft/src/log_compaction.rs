//! Compacts the in-memory raft log. Normally it removes only entries that no active follower needs. Above a size limit
//! it removes entries that followers still need, too.
//!
//! openraft takes an in-memory snapshot after a fixed number of entries, which only copies a root pointer, and the
//! entries before it can then be purged. A few thousand transactions of the maximum size would take gigabytes, so the
//! size of the log also triggers snapshots. A member with peers allows a much larger log, and keeps most of it only in
//! the WAL.

use super::Raft;
use super::log_storage::LogStorage;
use super::retention::SharedLogRetention;
use super::runtime::Executor;
use metastore_store::config::{MemberConfig, MemberLimits};

/// Monitors the size of the log and tells openraft when to purge entries.
pub struct LogCompaction {
    log: LogStorage,
    retention: SharedLogRetention,
    /// Entries kept before a snapshot, for followers that are unreachable for a moment.
    entries_kept: u64,
    limits: MemberLimits,
    /// The size of the log that the disk has room for, in bytes.
    room_bytes: usize,
    /// The applied index when a snapshot was requested, until there is a snapshot.
    requested_at: Option<u64>,
    /// The size of the log below which no further snapshot is requested, while a purge is postponed.
    bytes_due: usize,
    /// Entries up to this index should be purged.
    target: u64,
    /// Whether the size of the log is the reason.
    is_too_large: bool,
    /// openraft was told to purge up to this index.
    purged: u64,
}

/// What a compaction of the log depends on.
#[derive(Debug, Clone, Copy)]
pub struct CompactionStatus {
    /// The applied index.
    pub applied: u64,
    /// The index of the newest snapshot in memory.
    pub snapshot: Option<u64>,
    /// The last entry that all active followers have. None without active followers.
    pub replicated: Option<u64>,
    /// The approximate size of the state in bytes.
    pub state_bytes: u64,
    /// The part of it that always stays in memory.
    pub state_memory_bytes: u64,
    /// Whether the cluster has other members.
    pub has_peers: bool,
    /// Whether there is memory pressure, so that lagging followers get their entries from the WAL.
    pub lacks_memory: bool,
}

impl LogCompaction {
    /// Starts with the limits of `config`, and keeps what `retention` asks for.
    pub fn new(log: LogStorage, retention: SharedLogRetention, config: &MemberConfig) -> Self {
        let limits = config.limits;
        Self {
            log,
            retention,
            entries_kept: config.catch_up_entries,
            limits,
            room_bytes: usize::MAX,
            requested_at: None,
            bytes_due: 0,
            target: 0,
            is_too_large: false,
            purged: 0,
        }
    }

    /// Replaces the limits, after the member's memory has changed.
    pub fn set_limits(&mut self, limits: MemberLimits) {
        self.limits = limits;
    }

    /// The approximate size of the entries in memory, in bytes.
    pub fn log_bytes(&self) -> usize {
        self.log.memory_bytes()
    }

    /// Limits the entries that stay on disk. The limit for those in memory applies if it is higher.
    pub fn set_room(&mut self, bytes: u64) {
        self.room_bytes = usize::try_from(bytes)
            .unwrap_or(usize::MAX)
            .max(self.limits.log_bytes_max);
        self.bytes_due = 0;
    }

    /// Checks the log once and starts the snapshot or purge that is due.
    pub fn poll(&mut self, executor: &Executor, raft: &Raft, status: CompactionStatus) {
        // The applied index is also 0 before entry 0 is applied.
        if status.applied > 0 && self.disk_bytes_max(status).is_some() {
            let replicated = status
                .replicated
                .filter(|_| !status.lacks_memory)
                .map_or(status.applied, |it| it.min(status.applied));
            self.log.unload(replicated, self.limits.log_bytes_max);
            self.log
                .unload(status.applied, self.limits.log_bytes_held_max);
        }
        self.retention.borrow_mut().unreadable = self.log.unreadable();
        self.poll_size(executor, raft, status);
        if let Some(snapshot) = status.snapshot {
            self.target = self.target.max(snapshot.saturating_sub(self.entries_kept));
        }
        let (to, is_needed) = self.purge_limit(status);
        let due = to >= self.purged + self.limits.compaction_entries
            || (self.is_too_large && to > self.purged);
        if !due {
            return;
        }
        self.purged = to;
        if is_needed {
            // Not earlier: a peer that is given up while the log still has its entries would be sent the same ones
            // again and again.
            self.retention.borrow_mut().release(to);
        }
        if to == self.target {
            self.is_too_large = false;
            self.bytes_due = 0;
        }
        let raft = raft.clone();
        drop(executor.spawn(async move { raft.0.trigger().purge_log(to).await }));
    }

    /// The peers for which entries are kept while they receive a snapshot.
    pub fn retained_for(&self) -> Vec<u64> {
        self.retention.borrow().receivers()
    }

    /// The limit on the size of the log if entries may be unloaded.
    fn disk_bytes_max(&self, status: CompactionStatus) -> Option<usize> {
        let (bytes_max, state_bytes) = (
            self.limits.log_bytes_on_disk_max,
            usize::try_from(status.state_bytes),
        );
        (status.has_peers && bytes_max > 0).then(|| {
            bytes_max
                .max(state_bytes.unwrap_or(usize::MAX))
                .min(self.room_bytes)
        })
    }

    /// Requests a snapshot when the log is too large. When it exists, all but the newest few bytes should be purged.
    fn poll_size(&mut self, executor: &Executor, raft: &Raft, status: CompactionStatus) {
        let in_memory = (self.limits.log_bytes_max, self.limits.log_bytes_kept);
        let (bytes_max, bytes_kept) = self
            .disk_bytes_max(status)
            .map_or(in_memory, |it| (it, it - it / 8));
        // Raft's first index is 0, and the purge must reach beyond `purged`.
        let unreadable = self
            .log
            .unreadable()
            .map(|it| it.max(1))
            .filter(|it| *it > self.purged);
        match self.requested_at {
            None if self.log.bytes() > self.bytes_due.max(bytes_max) || unreadable.is_some() => {
                self.requested_at = Some(status.applied);
                let raft = raft.clone();
                drop(executor.spawn(async move { raft.0.trigger().snapshot().await }));
            }
            Some(requested_at)
                if status
                    .snapshot
                    .is_some_and(|snapshot| snapshot >= requested_at) =>
            {
                self.requested_at = None;
                self.bytes_due = self.log.bytes() + self.limits.log_bytes_step;
                if let Some(last) = self.log.last_over_size(bytes_kept).max(unreadable) {
                    self.target = self.target.max(last.min(requested_at));
                    self.is_too_large = true;
                }
            }
            _ => {}
        }
    }

    /// Returns the index up to which the log can be purged now, and whether a peer still needs some of these entries.
    /// Active followers and receivers of snapshots hold the purge back until the log's memory exceeds a quarter of the
    /// state's and the limit for them, or until the log has twice its usual size on disk.
    fn purge_limit(&self, status: CompactionStatus) -> (u64, bool) {
        let retained = [status.replicated, self.retention.borrow().oldest_snapshot()];
        let Some(retained) = retained.into_iter().flatten().min() else {
            return (self.target, false);
        };
        let state_bytes = usize::try_from(status.state_memory_bytes).unwrap_or(usize::MAX);
        let memory_max = self.limits.log_bytes_held_max.max(state_bytes / 4);
        let is_too_large = match self.disk_bytes_max(status) {
            Some(bytes_max) => self.log.id_bytes() > memory_max || self.log.bytes() / 2 > bytes_max,
            None => self.log.bytes() > memory_max,
        };
        if is_too_large || self.log.unreadable().is_some() {
            return (self.target, true);
        }
        (self.target.min(retained), false)
    }
}
