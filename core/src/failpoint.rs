//! Injected faults. The simulator uses them to prove that its checkers can fail. They exist only with the feature
//! `failpoints`, which does not compile without debug assertions. Without the feature every query returns false at compile
//! time.

/// An injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failpoint {
    /// A restarted leader leads the same term again.
    LeaderRestore,
    /// Learners are promoted no matter how far they lag.
    PromotesEarly,
    /// New members get the ids of removed members.
    ReusesMemberIds,
    /// Followers also count leases down, from what they know, and have the leader revoke them.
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
    /// The last read index is used again: by a leader until it learns of another one, by others for a moment.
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
    /// An unsynced watcher gets the newest value of a key as the previous one.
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
    /// Rights are checked only when a write arrives, and not when it is applied.
    SkipsAuthAtApply,
    /// A watcher goes on after its user has lost the right.
    KeepsDeniedWatchers,
    /// The request numbers of removed members are kept.
    KeepsRemovedSenders,
    /// The view with a removal lists the removed member, if an operator or a peer had named it.
    ListsRemovedMembers,
    /// A member continues the backups in its folder, whichever history they are of.
    ContinuesAnyBackups,
    /// A restore that finds several histories takes the highest revision.
    RestoresAnyHistory,
    /// A restore to a revision takes the first backup with that revision, not the last.
    RestoresFirstFileOfRevision,
    /// A backup is never dated before the previous one, and a time in the future counts as recent.
    TrustsBackupTimes,
    /// A restore to a time believes the times of backups that contradict their order.
    RestoresByWrongClock,
    /// A backup counts as soon as it is uploaded.
    CountsUnverifiedBackups,
    /// A leader whose disk hangs goes on leading.
    LeadsWithHungDisk,
    /// The history of another watcher may be read between two fragments.
    InterruptsFragments,
    /// The request to cancel a compacted watcher has no answer.
    CancelsCompactedSilently,
    /// Live events overtake the last queued ones of another watcher.
    OvertakesOtherWatchers,
    /// A proposal without a result is repeated, though a snapshot may have replaced its entry.
    RetriesBehindSnapshot,
    /// A member with another data directory than before is accepted.
    IgnoresDirectories,
    /// The ids of the peers' data directories are not written to the disk.
    ForgetsDirectories,
    /// A leader that was elected with another data directory of some member may truncate the log.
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
