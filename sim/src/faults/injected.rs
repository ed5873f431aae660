//! Injected faults, which prove that the checkers can fail.
//!
//! This module defines the faults in the simulated environment. Those in the core are behind its `failpoints` feature,
//! which does not compile in release builds. A checker is never told which fault is active.

mod worlds;

use metastore_core::failpoint::{Failpoint as CoreFault, Failpoints};

use self::worlds::{CORRUPTS, LEADERS_LEAVE, LEASES_RETURN, LOCKS, MANY_KEYS, PROMOTES, WIPES};

/// An injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    /// A fault inside the core.
    Core(CoreFault),
    /// The disk confirms entries when their write begins instead of when it is synced. Votes are confirmed in time.
    AckBeforeSync,
    /// Every member answers linearizable reads from its own state, without a read index.
    ReadWithoutReadIndex,
    /// A member that considers itself the leader answers linearizable reads without asking the quorum.
    StaleLeaderRead,
    /// A crash also loses the last synced batch.
    LosesSyncedBatch,
    /// Votes never reach the disk.
    VoteNotDurable,
    /// Truncations of the log never reach the disk.
    TruncationNotDurable,
    /// The WAL that a checkpoint covers is removed as soon as the checkpoint starts.
    DropsLogEarly,
    /// Checkpoints lack the leases without keys.
    CheckpointWithoutLeases,
    /// Checkpoints lack the ids of removed members.
    CheckpointWithoutRemoved,
    /// Leases are granted for half the requested TTL, but the response reports the full TTL.
    ShortensLeases,
    /// A leader acknowledges membership changes when they are requested.
    AcksChangesEarly,
    /// The member list is answered without a read index.
    ListWithoutReadIndex,
    /// Every fiftieth watch response with events is lost.
    LosesWatchResponses,
    /// The guards of a transaction are evaluated when it is requested, not when it is executed.
    GuardsTooEarly,
    /// Every fifth serializable read is answered from the revision before.
    ReadsOlderView,
    /// Every fiftieth response of a member is lost.
    DropsResponses,
    /// A client that waits for a lock assumes that it owns it as soon as any key ahead of its own is deleted.
    OwnsLockTooEarly,
    /// A transaction whose guards fail reads the revision before.
    FailureBranchReadsOld,
    /// The last read of a read-only transaction comes from the revision before.
    ReadTxnMixesRevisions,
    /// A store counts as full at half of its quota.
    QuotaHalved,
    /// The response to a renewal overstates the TTL by one second.
    RenewalSaysLonger,
    /// Checkpoints lack the remaining TTLs of leases.
    CheckpointWithoutRemainingTtls,
    /// A member that stops gracefully drops the records that are still queued for its WAL.
    StopsWithoutFlush,
    /// A truncated log file is read as if its end had never been written.
    AcceptsTruncatedFiles,
    /// An incremental backup omits its last record.
    BackupLosesRecord,
}

/// An injected fault, and who must find it.
pub(crate) struct Injection {
    pub(crate) injected_fault: InjectedFault,
    pub(crate) name: &'static str,
    /// Each of the checkers must fail within this number of seeds.
    pub(crate) seeds: u64,
    /// The checkers that must find it. If another one fails first in a seed, that proves nothing about these.
    pub(crate) checkers: &'static [&'static str],
    /// Parameter overrides, for faults that few random worlds would expose.
    pub(crate) set: &'static [(&'static str, u64)],
}

impl Injection {
    const fn new(
        injected_fault: InjectedFault,
        name: &'static str,
        seeds: u64,
        checkers: &'static [&'static str],
    ) -> Self {
        Self {
            injected_fault,
            name,
            seeds,
            checkers,
            set: &[],
        }
    }

    const fn of_backups(fault: CoreFault, name: &'static str) -> Self {
        Self::new(InjectedFault::Core(fault), name, 100, &["backup-histories"])
    }

    /// A fault of the core that only worlds with these parameters show.
    const fn in_worlds(
        set: &'static [(&'static str, u64)],
        fault: CoreFault,
        name: &'static str,
        checkers: &'static [&'static str],
    ) -> Self {
        Self {
            set,
            ..Self::new(InjectedFault::Core(fault), name, 100, checkers)
        }
    }
}

impl InjectedFault {
    /// All injected faults. The checkers of each are those that would be useless if they missed it.
    pub(crate) const ALL: &'static [Injection] = &[
        Injection::new(
            InjectedFault::AckBeforeSync,
            "ack-before-sync",
            200,
            &["quorum"],
        ),
        Injection::new(
            InjectedFault::ReadWithoutReadIndex,
            "read-without-read-index",
            100,
            &["linearizable"],
        ),
        Injection::new(
            InjectedFault::StaleLeaderRead,
            "stale-leader-read",
            200,
            &["linearizable"],
        ),
        Injection::new(
            InjectedFault::LosesSyncedBatch,
            "loses-synced-batch",
            100,
            &["durable"],
        ),
        Injection::new(
            InjectedFault::VoteNotDurable,
            "vote-not-durable",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::LeaderRestore),
            "leader-restore",
            200,
            &["one-history", "membership"],
        ),
        Injection::new(
            InjectedFault::CheckpointWithoutLeases,
            "checkpoint-without-leases",
            200,
            &["equal-states"],
        ),
        Injection::new(
            InjectedFault::ShortensLeases,
            "shortens-leases",
            100,
            &["leases"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::PromotesEarly),
            "promotes-early",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ReusesMemberIds),
            "ids-return",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::AcksChangesEarly,
            "acks-changes-early",
            100,
            &["changes"],
        ),
        Injection::new(
            InjectedFault::ListWithoutReadIndex,
            "list-without-read-index",
            200,
            &["changes"],
        ),
        Injection::new(
            InjectedFault::LosesWatchResponses,
            "loses-watch-responses",
            100,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::TruncationNotDurable,
            "truncation-not-durable",
            200,
            &["recovery"],
        ),
        Injection::new(
            InjectedFault::DropsLogEarly,
            "drops-log-early",
            200,
            &["recovery"],
        ),
        Injection::new(
            InjectedFault::CheckpointWithoutRemoved,
            "checkpoint-without-removed",
            200,
            &["replay"],
        ),
        Injection::new(
            InjectedFault::GuardsTooEarly,
            "guards-too-early",
            200,
            &["answers", "bank"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::FollowersRevokeLeases),
            "followers-end-leases",
            200,
            &["leases"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::FollowersRenewLeases),
            "renews-anywhere",
            200,
            &["leases"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ShowsUncommitted),
            "shows-uncommitted",
            200,
            &["equal-states"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ForgetsCompaction),
            "forgets-compaction",
            200,
            &["replay"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ReusesRevision),
            "reuses-revision",
            200,
            &["one-history"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::TearsTransaction),
            "tears-transaction",
            200,
            &["one-history"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::AppliesTwice),
            "applies-twice",
            200,
            &["one-history"],
        ),
        Injection {
            // Members are removed all the time and crash for a moment, also a leader that removes itself. The others
            // have shorter logs than a voter, and get no vote for that reason alone.
            set: LEADERS_LEAVE,
            ..Injection::new(
                InjectedFault::Core(CoreFault::VotesForRemovedMembers),
                "votes-for-removed",
                200,
                &["membership"],
            )
        },
        Injection::new(
            InjectedFault::Core(CoreFault::IgnoresRemoval),
            "removed-keeps-voting",
            200,
            &["liveness"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::TrustsOneRemovalNotice),
            "trusts-any-removal-notice",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::AcceptsNonMembers),
            "accepts-non-members",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ReusesReadIndex),
            "keeps-read-index",
            200,
            &["linearizable"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::AcceptsDuplicateProposals),
            "accepts-duplicate-proposals",
            200,
            &["once"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::RetriesEarly),
            "retries-too-early",
            200,
            &["once"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::InstallsEarly),
            "installs-early",
            200,
            &["membership"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::SkipsCompacted),
            "watch-skips-compacted",
            200,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::StartsEarly),
            "watch-starts-early",
            200,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ProgressTooEarly),
            "progress-too-early",
            200,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::NewestAsPrevious),
            "newest-as-previous",
            200,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::ReadsOlderView,
            "reads-older-view",
            200,
            &["monotonic-reads"],
        ),
        Injection::new(
            InjectedFault::OwnsLockTooEarly,
            "owns-lock-too-early",
            200,
            &["locks"],
        ),
        Injection::new(
            InjectedFault::DropsResponses,
            "drops-responses",
            100,
            &["deadline"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::CountsCompactedBytes),
            "counts-compacted-records",
            200,
            &["liveness"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::SkipsAuthAtApply),
            "skips-auth-at-apply",
            100,
            &["auth"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::KeepsDeniedWatchers),
            "keeps-denied-watchers",
            100,
            &["auth"],
        ),
        Injection::new(
            InjectedFault::FailureBranchReadsOld,
            "failure-branch-reads-old",
            200,
            &["answers"],
        ),
        Injection::new(
            InjectedFault::ReadTxnMixesRevisions,
            "read-txn-mixes-revisions",
            200,
            &["answers"],
        ),
        Injection::new(InjectedFault::QuotaHalved, "quota-halved", 200, &["quota"]),
        Injection::new(
            InjectedFault::RenewalSaysLonger,
            "renewal-says-longer",
            200,
            &["leases"],
        ),
        Injection::new(
            InjectedFault::CheckpointWithoutRemainingTtls,
            "checkpoint-without-remaining-ttls",
            200,
            &["equal-states"],
        ),
        Injection {
            // Many leases are revoked and granted again just when they expire, with writes in between. Then it is known
            // which of two leases with one id a revocation ended.
            set: LEASES_RETURN,
            ..Injection::new(
                InjectedFault::Core(CoreFault::RevokesReusedLease),
                "expiry-ends-newer-lease",
                200,
                &["leases"],
            )
        },
        Injection::new(
            InjectedFault::Core(CoreFault::OmitsPrevious),
            "forgets-previous",
            200,
            &["watch"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::LosesWakeUps),
            "loses-wake-ups",
            200,
            &["watch"],
        ),
        Injection {
            set: MANY_KEYS,
            ..Injection::new(
                InjectedFault::Core(CoreFault::ShowsPartialDeletes),
                "shows-half-deletes",
                200,
                &["equal-states"],
            )
        },
        Injection::new(
            InjectedFault::StopsWithoutFlush,
            "stops-without-flush",
            200,
            &["recovery"],
        ),
        Injection::new(
            InjectedFault::AcceptsTruncatedFiles,
            "accepts-truncated-files",
            200,
            &["disk-damage"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::LeadsWithoutQuorum),
            "heartbeats-without-quorum",
            200,
            &["majority"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::KeepsRemovedSenders),
            "keeps-removed-senders",
            100,
            &["leftovers"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::ListsRemovedMembers),
            "lists-removed-members",
            100,
            &["leftovers"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::LeadsWithHungDisk),
            "leads-with-hung-disk",
            100,
            &["hung-disk"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::InterruptsFragments),
            "interrupts-fragments",
            100,
            &["stream-order"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::CancelsCompactedSilently),
            "cancels-compacted-silently",
            100,
            &["stream-order"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::OvertakesOtherWatchers),
            "overtakes-other-watchers",
            100,
            &["stream-order"],
        ),
        Injection::new(
            InjectedFault::Core(CoreFault::RetriesBehindSnapshot),
            "retries-behind-snapshot",
            200,
            &["once"],
        ),
        Injection::in_worlds(
            WIPES,
            CoreFault::IgnoresDirectories,
            "ignores-directories",
            &["lost-disk"],
        ),
        Injection::in_worlds(
            WIPES,
            CoreFault::ForgetsDirectories,
            "forgets-directories",
            &["lost-disk"],
        ),
        Injection::in_worlds(
            WIPES,
            CoreFault::TruncatesDisputedEntries,
            "truncates-disputed-entries",
            &["lost-disk"],
        ),
        Injection::in_worlds(
            CORRUPTS,
            CoreFault::ComparesOnlyEffects,
            "compares-only-effects",
            &["corruption"],
        ),
        Injection::in_worlds(
            CORRUPTS,
            CoreFault::SendsUncheckedSnapshots,
            "sends-unchecked-snapshots",
            &["corruption"],
        ),
        Injection::new(
            InjectedFault::BackupLosesRecord,
            "backup-loses-record",
            100,
            &["backups"],
        ),
        Injection::of_backups(CoreFault::ContinuesAnyBackups, "continues-any-backups"),
        Injection::of_backups(CoreFault::RestoresAnyHistory, "restores-any-history"),
        Injection::of_backups(
            CoreFault::RestoresFirstFileOfRevision,
            "restores-first-file-of-revision",
        ),
        Injection::of_backups(CoreFault::TrustsBackupTimes, "trusts-backup-times"),
        Injection::of_backups(CoreFault::RestoresByWrongClock, "restores-by-wrong-clock"),
        Injection::of_backups(
            CoreFault::CountsUnverifiedBackups,
            "counts-unverified-backups",
        ),
        Injection::in_worlds(
            PROMOTES,
            CoreFault::NeverPromotesLearners,
            "never-promotes-learners",
            &["liveness"],
        ),
        Injection::in_worlds(
            PROMOTES,
            CoreFault::AutoPromotesLaggingLearners,
            "auto-promotes-lagging-learners",
            &["membership"],
        ),
        Injection::in_worlds(
            LOCKS,
            CoreFault::KeepsAbandonedLockKeys,
            "keeps-abandoned-lock-keys",
            &["locks"],
        ),
        Injection::in_worlds(
            LOCKS,
            CoreFault::DeletesRewrittenLockKeys,
            "deletes-rewritten-lock-keys",
            &["locks"],
        ),
    ];

    /// The injected fault of this name.
    pub(crate) fn named(name: &str) -> Option<InjectedFault> {
        let found = Self::ALL.iter().find(|injection| injection.name == name);
        found.map(|injection| injection.injected_fault)
    }

    /// Its name on the command line.
    pub(crate) fn name(self) -> &'static str {
        let found = Self::ALL
            .iter()
            .find(|injection| injection.injected_fault == self);
        found.expect("every injected fault is in the list").name
    }

    /// The failpoints to configure in a member or a watch hub of the core.
    pub(crate) fn for_core(injected_fault: Option<InjectedFault>) -> Failpoints {
        Failpoints::new(match injected_fault {
            Some(InjectedFault::Core(injected_fault)) => Some(injected_fault),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests;
