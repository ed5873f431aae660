//! Injected faults, which prove that the checkers can fail.
//!
//! This module defines the faults in the simulated environment. Those in the core are behind its `failpoints` feature,
//! which does not compile in release builds. A checker is never told which fault is active.

mod worlds;

use metastore_core::failpoint::{Failpoint as CoreFault, Failpoints};

use self::worlds::{CORRUPTS, LEADERS_LEAVE, LEASES_RETURN, MANY_KEYS, WIPES};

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
pub(crate) struct Mutant {
    pub(crate) injected_fault: InjectedFault,
    pub(crate) name: &'static str,
    /// Each of the checkers must fail within this number of seeds.
    pub(crate) seeds: u64,
    /// The checkers that must find it. If another one fails first in a seed, that proves nothing about these.
    pub(crate) checkers: &'static [&'static str],
    /// Parameter overrides, for faults that few random worlds would expose.
    pub(crate) set: &'static [(&'static str, u64)],
}

impl Mutant {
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
    pub(crate) const ALL: &'static [Mutant] = &[
        Mutant::new(
            InjectedFault::AckBeforeSync,
            "ack-before-sync",
            200,
            &["quorum"],
        ),
        Mutant::new(
            InjectedFault::ReadWithoutReadIndex,
            "read-without-read-index",
            100,
            &["linearizable"],
        ),
        Mutant::new(
            InjectedFault::StaleLeaderRead,
            "stale-leader-read",
            200,
            &["linearizable"],
        ),
        Mutant::new(
            InjectedFault::LosesSyncedBatch,
            "loses-synced-batch",
            100,
            &["durable"],
        ),
        Mutant::new(
            InjectedFault::VoteNotDurable,
            "vote-not-durable",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::LeaderRestore),
            "leader-restore",
            200,
            &["one-history", "membership"],
        ),
        Mutant::new(
            InjectedFault::CheckpointWithoutLeases,
            "checkpoint-without-leases",
            200,
            &["equal-states"],
        ),
        Mutant::new(
            InjectedFault::ShortensLeases,
            "shortens-leases",
            100,
            &["leases"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::PromotesEarly),
            "promotes-early",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ReusesMemberIds),
            "ids-return",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::AcksChangesEarly,
            "acks-changes-early",
            100,
            &["changes"],
        ),
        Mutant::new(
            InjectedFault::ListWithoutReadIndex,
            "list-without-read-index",
            200,
            &["changes"],
        ),
        Mutant::new(
            InjectedFault::LosesWatchResponses,
            "loses-watch-responses",
            100,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::TruncationNotDurable,
            "truncation-not-durable",
            200,
            &["recovery"],
        ),
        Mutant::new(
            InjectedFault::DropsLogEarly,
            "drops-log-early",
            200,
            &["recovery"],
        ),
        Mutant::new(
            InjectedFault::CheckpointWithoutRemoved,
            "checkpoint-without-removed",
            200,
            &["replay"],
        ),
        Mutant::new(
            InjectedFault::GuardsTooEarly,
            "guards-too-early",
            200,
            &["answers", "bank"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::FollowersRevokeLeases),
            "followers-end-leases",
            200,
            &["leases"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::FollowersRenewLeases),
            "renews-anywhere",
            200,
            &["leases"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ShowsUncommitted),
            "shows-uncommitted",
            200,
            &["equal-states"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ForgetsCompaction),
            "forgets-compaction",
            200,
            &["replay"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ReusesRevision),
            "reuses-revision",
            200,
            &["one-history"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::TearsTransaction),
            "tears-transaction",
            200,
            &["one-history"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::AppliesTwice),
            "applies-twice",
            200,
            &["one-history"],
        ),
        Mutant {
            // Members are removed all the time and crash for a moment, also a leader that removes itself. The others
            // have shorter logs than a voter, and get no vote for that reason alone.
            set: LEADERS_LEAVE,
            ..Mutant::new(
                InjectedFault::Core(CoreFault::VotesForRemovedMembers),
                "votes-for-removed",
                200,
                &["membership"],
            )
        },
        Mutant::new(
            InjectedFault::Core(CoreFault::IgnoresRemoval),
            "removed-keeps-voting",
            200,
            &["liveness"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::TrustsOneRemovalNotice),
            "trusts-any-removal-notice",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::AcceptsNonMembers),
            "accepts-non-members",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ReusesReadIndex),
            "keeps-read-index",
            200,
            &["linearizable"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::AcceptsDuplicateProposals),
            "accepts-duplicate-proposals",
            200,
            &["once"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::RetriesEarly),
            "retries-too-early",
            200,
            &["once"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::InstallsEarly),
            "installs-early",
            200,
            &["membership"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::SkipsCompacted),
            "watch-skips-compacted",
            200,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::StartsEarly),
            "watch-starts-early",
            200,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ProgressTooEarly),
            "progress-too-early",
            200,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::NewestAsPrevious),
            "newest-as-previous",
            200,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::ReadsOlderView,
            "reads-older-view",
            200,
            &["monotonic-reads"],
        ),
        Mutant::new(
            InjectedFault::OwnsLockTooEarly,
            "owns-lock-too-early",
            200,
            &["locks"],
        ),
        Mutant::new(
            InjectedFault::DropsResponses,
            "drops-responses",
            100,
            &["deadline"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::CountsCompactedBytes),
            "counts-compacted-records",
            200,
            &["liveness"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::SkipsAuthAtApply),
            "skips-auth-at-apply",
            100,
            &["auth"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::KeepsDeniedWatchers),
            "keeps-denied-watchers",
            100,
            &["auth"],
        ),
        Mutant::new(
            InjectedFault::FailureBranchReadsOld,
            "failure-branch-reads-old",
            200,
            &["answers"],
        ),
        Mutant::new(
            InjectedFault::ReadTxnMixesRevisions,
            "read-txn-mixes-revisions",
            200,
            &["answers"],
        ),
        Mutant::new(InjectedFault::QuotaHalved, "quota-halved", 200, &["quota"]),
        Mutant::new(
            InjectedFault::RenewalSaysLonger,
            "renewal-says-longer",
            200,
            &["leases"],
        ),
        Mutant::new(
            InjectedFault::CheckpointWithoutRemainingTtls,
            "checkpoint-without-remaining-ttls",
            200,
            &["equal-states"],
        ),
        Mutant {
            // Many leases are revoked and granted again just when they expire, with writes in between. Then it is known
            // which of two leases with one id a revocation ended.
            set: LEASES_RETURN,
            ..Mutant::new(
                InjectedFault::Core(CoreFault::RevokesReusedLease),
                "expiry-ends-newer-lease",
                200,
                &["leases"],
            )
        },
        Mutant::new(
            InjectedFault::Core(CoreFault::OmitsPrevious),
            "forgets-previous",
            200,
            &["watch"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::LosesWakeUps),
            "loses-wake-ups",
            200,
            &["watch"],
        ),
        Mutant {
            set: MANY_KEYS,
            ..Mutant::new(
                InjectedFault::Core(CoreFault::ShowsPartialDeletes),
                "shows-half-deletes",
                200,
                &["equal-states"],
            )
        },
        Mutant::new(
            InjectedFault::StopsWithoutFlush,
            "stops-without-flush",
            200,
            &["recovery"],
        ),
        Mutant::new(
            InjectedFault::AcceptsTruncatedFiles,
            "accepts-truncated-files",
            200,
            &["disk-damage"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::LeadsWithoutQuorum),
            "heartbeats-without-quorum",
            200,
            &["majority"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::KeepsRemovedSenders),
            "keeps-removed-senders",
            100,
            &["leftovers"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::ListsRemovedMembers),
            "lists-removed-members",
            100,
            &["leftovers"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::LeadsWithHungDisk),
            "leads-with-hung-disk",
            100,
            &["hung-disk"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::InterruptsFragments),
            "interrupts-fragments",
            100,
            &["stream-order"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::CancelsCompactedSilently),
            "cancels-compacted-silently",
            100,
            &["stream-order"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::OvertakesOtherWatchers),
            "overtakes-other-watchers",
            100,
            &["stream-order"],
        ),
        Mutant::new(
            InjectedFault::Core(CoreFault::RetriesBehindSnapshot),
            "retries-behind-snapshot",
            200,
            &["once"],
        ),
        Mutant::in_worlds(
            WIPES,
            CoreFault::IgnoresDirectories,
            "ignores-directories",
            &["lost-disk"],
        ),
        Mutant::in_worlds(
            WIPES,
            CoreFault::ForgetsDirectories,
            "forgets-directories",
            &["lost-disk"],
        ),
        Mutant::in_worlds(
            WIPES,
            CoreFault::TruncatesDisputedEntries,
            "truncates-disputed-entries",
            &["lost-disk"],
        ),
        Mutant::in_worlds(
            CORRUPTS,
            CoreFault::ComparesOnlyEffects,
            "compares-only-effects",
            &["corruption"],
        ),
        Mutant::in_worlds(
            CORRUPTS,
            CoreFault::SendsUncheckedSnapshots,
            "sends-unchecked-snapshots",
            &["corruption"],
        ),
        Mutant::new(
            InjectedFault::BackupLosesRecord,
            "backup-loses-record",
            100,
            &["backups"],
        ),
        Mutant::of_backups(CoreFault::ContinuesAnyBackups, "continues-any-backups"),
        Mutant::of_backups(CoreFault::RestoresAnyHistory, "restores-any-history"),
        Mutant::of_backups(
            CoreFault::RestoresFirstFileOfRevision,
            "restores-first-file-of-revision",
        ),
        Mutant::of_backups(CoreFault::TrustsBackupTimes, "trusts-backup-times"),
        Mutant::of_backups(CoreFault::RestoresByWrongClock, "restores-by-wrong-clock"),
        Mutant::of_backups(
            CoreFault::CountsUnverifiedBackups,
            "counts-unverified-backups",
        ),
    ];

    /// The injected fault of this name.
    pub(crate) fn named(name: &str) -> Option<InjectedFault> {
        let found = Self::ALL.iter().find(|mutant| mutant.name == name);
        found.map(|mutant| mutant.injected_fault)
    }

    /// Its name on the command line.
    pub(crate) fn name(self) -> &'static str {
        let found = Self::ALL
            .iter()
            .find(|mutant| mutant.injected_fault == self);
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
