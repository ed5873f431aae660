//! Injected faults, which the simulator uses to prove that its checkers can fail. They exist only with the `failpoints`
//! feature, which requires debug assertions. Without the feature, every check is constant false.

/// An injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failpoint {
    /// A restarted leader leads the same term again.
    LeaderRestore,
    /// Learners are promoted no matter how far they lag.
    PromotesEarly,
    /// New members get the ids of removed members.
    ReusesMemberIds,
    /// Followers also count leases down, using their own state, and ask the leader to revoke them.
    FollowersRevokeLeases,
    /// A follower answers renewals from its own state.
    FollowersRenewLeases,
    /// The revocation of an expired lease also revokes a later lease with the same id.
    RevokesReusedLease,
    /// Readers and watchers see uncommitted entries.
    ShowsUncommitted,
    /// A restart forgets the compactions before its checkpoint.
    ForgetsCompaction,
    /// A restart loses the last write in the log, and another write gets its revision.
    ReusesRevision,
    /// A restart executes only the first operation of the last transaction in the log.
    TearsTransaction,
    /// The first entry after a checkpoint or a snapshot is applied twice.
    AppliesTwice,
    /// Removed members still get votes, and are not told that they were removed.
    VotesForRemovedMembers,
    /// A removed member ignores the removal notice.
    IgnoresRemoval,
    /// Messages from non-members are accepted like those from members.
    AcceptsNonMembers,
    /// A member stops after a single removal notice, no matter who sends it.
    TrustsOneRemovalNotice,
    /// The last read index is reused: by a leader until it learns of a newer leader, and briefly by followers.
    ReusesReadIndex,
    /// A message with proposals that arrives twice is accepted twice.
    AcceptsDuplicateProposals,
    /// Proposals are sent to the next leader before the result from the previous one is known.
    RetriesEarly,
    /// A snapshot counts as installed before it is durable.
    InstallsEarly,
    /// A watcher that asks for compacted revisions starts at the compact revision and gets no error.
    SkipsCompacted,
    /// A watcher whose start revision is in the future starts at once.
    StartsEarly,
    /// Unsynced watchers get progress notifications.
    ProgressTooEarly,
    /// An unsynced watcher gets a key's latest value as its previous value.
    NewestAsPrevious,
    /// An unsynced watcher never gets the previous value of a key.
    OmitsPrevious,
    /// The waiter of a stream is not woken for every seventh revision.
    LosesWakeUps,
    /// A leader without a quorum acts as if it had one.
    LeadsWithoutQuorum,
    /// A delete of many keys is visible before it is complete.
    ShowsPartialDeletes,
    /// The quota still counts what background compaction has freed.
    CountsCompactedBytes,
    /// Permissions are checked only when a write arrives, not when it is applied.
    SkipsAuthAtApply,
    /// A watcher keeps running after its user has lost permission.
    KeepsDeniedWatchers,
    /// The request numbers of removed members are kept.
    KeepsRemovedSenders,
    /// The view that contains a removal still lists the removed member if an operator or a peer had named it.
    ListsRemovedMembers,
    /// A member continues the backups in its folder even if they belong to another history.
    ContinuesAnyBackups,
    /// A restore that finds several histories takes the highest revision.
    RestoresAnyHistory,
    /// A restore to a revision takes the first backup with that revision, not the last.
    RestoresFirstFileOfRevision,
    /// A backup is never dated before the previous one, and a time in the future counts as recent.
    TrustsBackupTimes,
    /// A restore to a point in time trusts backup timestamps even if they contradict the order of the backups.
    RestoresByWrongClock,
    /// A backup counts as complete as soon as it is uploaded, without verification.
    CountsUnverifiedBackups,
    /// A leader whose disk hangs goes on leading.
    LeadsWithHungDisk,
    /// The history of another watcher may be read between two fragments.
    InterruptsFragments,
    /// A request to cancel a compacted watcher gets no response.
    CancelsCompactedSilently,
    /// Live events overtake the last queued ones of another watcher.
    OvertakesOtherWatchers,
    /// A proposal without a result is retried even though a snapshot may have replaced its entry.
    RetriesBehindSnapshot,
    /// A member is accepted even though its data directory id has changed.
    IgnoresDirectories,
    /// The ids of the peers' data directories are not written to the disk.
    ForgetsDirectories,
    /// A leader may truncate a follower's log even though the two disagree about some member's data directory id.
    TruncatesDisputedEntries,
    /// The hashes that members compare lack users, roles, quotas, alarms and the attributes of members.
    ComparesOnlyEffects,
    /// A leader sends snapshots without comparing its state with that of others.
    SendsUncheckedSnapshots,
    /// A leader that should promote learners by itself never does.
    NeverPromotesLearners,
    /// A leader that promotes learners by itself does so no matter how far they lag.
    AutoPromotesLaggingLearners,
    /// The key of an abandoned lock call is not deleted.
    KeepsAbandonedLockKeys,
    /// The key of an abandoned lock call is deleted even if a later call has written it.
    DeletesRewrittenLockKeys,
}

/// The faults that are injected into one member or watch hub. Always none in a release build.
#[derive(Debug, Clone, Copy, Default)]
pub struct Failpoints {
    #[cfg(feature = "failpoints")]
    enabled: Option<Failpoint>,
}

impl Failpoints {
    /// One fault or none.
    #[cfg(feature = "failpoints")]
    pub fn new(enabled: Option<Failpoint>) -> Self {
        Self { enabled }
    }

    /// Whether this fault is injected.
    #[cfg(feature = "failpoints")]
    pub(crate) fn is(self, enabled: Failpoint) -> bool {
        self.enabled == Some(enabled)
    }

    /// Whether this fault is injected.
    #[cfg(not(feature = "failpoints"))]
    pub(crate) const fn is(self, _: Failpoint) -> bool {
        false
    }
}
