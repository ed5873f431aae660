//! "Sometimes" assertions, which count the situations that the worlds are designed to reach.
//!
//! A passing run says nothing about torn WAL tails unless a tail was actually torn. Each run therefore counts the
//! situations that it reached, and the counts of many seeds are added up. If a situation never occurs in many seeds,
//! the worlds no longer cover it, and the command fails.

use std::cell::Cell;
use std::collections::BTreeMap;

/// A list of situations, each with its description.
macro_rules! situations {
    ($($name:ident = $words:literal,)*) => {
        /// A situation.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Situation {
            $(#[doc = $words] $name,)*
        }

        impl Situation {
            /// All situations, with their descriptions.
            pub(crate) const ALL: &'static [(Situation, &'static str)] =
                &[$((Situation::$name, $words),)*];
        }
    };
}

situations! {
    // Disks.
    TornTailTruncated = "a torn tail was truncated",
    TornTailHalfTruncated = "a start crashed that had a torn tail to truncate",
    StartCrashed = "a start crashed and the next one went on",
    CheckpointAhead = "a start found its checkpoint ahead of its log",
    ReplayedBehindCheckpoint = "a start replayed a log behind a checkpoint",
    CheckpointUnconfirmed = "a start found a checkpoint that was never confirmed",
    SegmentsDropped = "segments were dropped behind a checkpoint",
    DiskRefused = "a disk refused a write and its member stopped",
    CheckpointFailed = "a checkpoint failed and the log went on",
    EntriesTruncated = "a follower truncated entries that it had written",
    DamagedLogRefused = "a member refused a log with a flipped bit",
    DamagedCheckpointRefused = "a member refused a checkpoint with a flipped bit",
    LostFilesRefused = "a member refused a log with truncated, lost or swapped files",
    TamperingRefused = "a start refused a copy of a disk that was tampered with",
    DamageNeverRead = "damaged data was removed before it was read",
    DamagedNodeReplaced = "a node with a damaged disk was replaced",
    WalStalled = "a write of the log waited for half an election timeout",
    HandedOverStalled = "a leader handed over while its log was stalled",
    RefusedWhileStalled = "a member with a stalled log refused a request",
    DroppedOut = "a member dropped out because of its disks or its memory",
    PassedOn = "a sick member passed a call of a Go client on",
    WatchMoved = "a sick member ended the watch of a Go client",
    ForcedNewCluster = "a new cluster was forced on a copy of a disk",
    ForcedUncommitted = "a forced cluster took over entries that were not known to be committed",
    StartedFromRestore = "a cluster was started from a restore",
    // Connections.
    FrameShared = "several messages shared a frame",
    SentAgain = "a message arrived again on the next stream",
    SendQueueFull = "a message was returned because too many waited",
    SilentStreamReplaced = "a silent stream was given up",
    // Leaders.
    DeposedWithWrites = "a leader was deposed with writes in flight",
    CrashedWithWrites = "a leader crashed with writes in flight",
    TwoLeaders = "two members considered themselves the leader",
    LeaderAlone = "a leader without a quorum stepped down",
    TransferredWithWrites = "leadership was transferred with writes in flight",
    TransferTimedOut = "a leader transfer timed out",
    SteppedDown = "a stopping member transferred leadership",
    StoppedGracefully = "a start found a gracefully closed log",
    PausedThroughElection = "a process was paused while others elected a leader",
    ElectedBesideLeader = "a majority elected a leader while it received messages of one without a quorum",
    SuspendedLeader = "a leader was suspended with its clock",
    // Proposals.
    Overloaded = "a write was rejected because there were too many",
    SurvivedLeaderChange = "a write was requested under one leader and acknowledged under the next",
    ForwardedSurvived = "a forwarded proposal survived a leader change",
    TruncatedAndCommitted = "a write was truncated on its leader, and committed by a later one",
    OutcomeUnknown = "a client was told that the outcome of its write is unknown",
    TimedOut = "a request timed out",
    DuplicateInLaterIncarnation = "a duplicate message reached a later incarnation",
    HeldIntoLaterIncarnation = "a held message reached a later incarnation",
    // Reads.
    ReadByFollower = "a linearizable read was answered by a follower",
    ReadSurvivedLeaderChange = "a read was requested under one leader and answered under the next",
    ReadIndexRefused = "a read index was refused",
    StaleSerializable = "a serializable read showed an older state",
    PastCompacted = "a read was rejected because its revision was compacted",
    // Leases.
    RenewedThroughFollower = "a lease was renewed through a follower",
    RenewedUnderAnother = "a lease was renewed under another leader than granted it",
    LeaseExpired = "a lease expired",
    RenewedTooLate = "a renewal came too late",
    LeasedKeysDeleted = "a range with keys of a lease was deleted",
    AttachedTooLate = "a key was to be attached to a missing lease",
    // Locks.
    LockCallAbandoned = "a client left a lock call before its response",
    LockKeyRewritten = "a lock call found the key of an earlier one and wrote it again",
    LockCleanupFailed = "an attempt to delete an abandoned lock key failed",
    // Watchers.
    ResumedAcrossCompaction = "a watcher resumed across a compaction",
    OvertakenByCompaction = "a watcher was cancelled because its start was compacted",
    ResumedAcrossLeaders = "a watcher resumed on another member under another leader",
    CaughtUp = "a watcher began in the past and caught up",
    FragmentOnSharedStream = "a response was fragmented on a stream with several watchers",
    RequestBetweenFragments = "a request was made between two fragments",
    SharedStreamFull = "the buffer of a stream with several watchers was full",
    OrderedAcrossWatchers = "a client that kept up had revisions of several watchers to compare",
    // Snapshots.
    Installed = "a snapshot was installed",
    InstalledInChange = "a snapshot was installed during a membership change",
    InstalledTwice = "a member installed two snapshots within seconds",
    CompactedWhileSent = "a compaction came while a snapshot was being sent",
    CheckpointWhileInstalled = "a snapshot arrived during a checkpoint",
    ReceiverCrashed = "a member crashed while a snapshot was on its way to it",
    SenderCrashed = "a leader crashed while it sent a snapshot",
    ChunkWaited = "a chunk of a snapshot waited for earlier ones",
    // Membership.
    Promoted = "a learner was promoted",
    FinishedByNext = "a leader finished the membership change of the one before",
    MembershipTruncated = "a membership in a log was truncated",
    RemovedLeader = "a removed leader stepped down",
    RemovedWhileDown = "a member was removed while it was down",
    RemovedRestarted = "a removed member was restarted and told",
    NonMemberSent = "a non-member told a member that it was removed",
    NotInSync = "a promotion was rejected because the learner lagged",
    AutoPromoted = "a leader promoted a learner without a request",
    NodeReplaced = "a destroyed node was replaced",
    ChangeForwarded = "a membership change was forwarded to the leader",
    AddedAtOldAddress = "a member was added at the peer URL of a removed one",
    // Alarms and backups.
    StoppedByNoSpace = "a NOSPACE alarm stopped a write",
    StoppedByCorrupt = "a CORRUPT alarm stopped a write",
    RestoredCompacted = "a backup of a compacted store was restored",
    RestoredChanges = "a snapshot and later changes were restored",
    BackupsForked = "a member that was rolled back began a new series of backups",
    DamagedBackupStayed = "a damaged backup could not be deleted",
    BackupClockWrong = "a restore to a time noticed a wrong clock",
    SeriesPruned = "the backups of a former member were pruned",
    ForkedSeriesKept = "pruning kept backups that no current member continues",
    RestoredMixedKeys = "backups with old and new keys were restored together",
    RefusedAtApply = "an admitted write found no space when it was applied",
    RolledBack = "an upgraded member was started with the previous release again",
    UpgradedUnderFaults = "the cluster version rose in the fault phase",
    // The general workload.
    AuthErrorAtApply = "an entry failed for a reason of auth",
    WatcherDenied = "a watcher was cancelled because its user lost the permission",
    AuthDisabled = "auth was disabled again",
    SeveralAlarms = "an entry was applied under several alarms",
    PrefixFull = "an entry did not fit into the quota of a prefix",
    LargeDeleteByUser = "a user whose permissions are checked deleted many keys",
    AutoCompacted = "a leader compacted without a request",
    // Dangerous windows.
    ReadIndexAcrossElection = "a leader was elected while another had an unconfirmed read index",
    LeaseEntryAcrossLeaders = "two leader changes followed an entry about a lease's time",
    FaultBeforeCompaction = "a fault hit a member between the entry of a compaction and its view",
    // The final phase.
    CostsMeasured = "the costs of a cluster were measured under one leader",
    FullStoreTried = "a store or a prefix was filled in every way, and emptied",
    LeaseRequestWithoutQuorum = "a lease request was sent to a leader without a quorum",
    GaveWayToLeader = "a follower with another state than its leader gave way",
    CorruptLeaderFound = "a majority told its leader that it is corrupt",
    SnapshotWithheld = "a leader withheld its snapshot because a voter had another state",
    WipedMemberRefused = "a wiped member was refused",
    WipedMemberUnknown = "a wiped member elected a leader with a member that had never heard of it",
    CorruptMemberReplaced = "a corrupt member was replaced",
    // Coincidences.
    ThreeFaults = "faults of three kinds began within an election timeout",
    ThreeAfterElection = "three faults followed an election",
    ThreeAfterSnapshot = "three faults followed the installation of a snapshot",
    ThreeInChange = "three faults followed a new membership in the leader's log",
    ThreeAfterTruncation = "three faults followed the truncation of a log",
    ThreeAfterRestart = "three faults followed a restart",
    AnswerLostBehindSnapshot = "a write lost its answer and was retried, and its member got a snapshot from a new leader",
    // Transactions and registers.
    InvalidRejected = "an invalid request was rejected",
    TookFailureBranch = "a transaction took its failure branch",
    ReadTxnByFollower = "a read-only transaction was answered by a follower",
    OrderFound = "a register search found an order",
    // Sizes of the core, see `constants.rs`.
    LeafSplit = "a leaf of the keyspace was split",
    HistoryChunkClosed = "a chunk of the history of a key was full",
    EventBlockClosed = "a block of the event log was full",
    RangeInPieces = "a piece of the response to a range was full",
    WatchBatchFull = "a response to a watcher had all the revisions it may have",
    RevisionInPieces = "a piece of a large revision was full",
    AppendWaited = "a follower had all the pending appends it may have",
    DigestStored = "a hash of the state was stored",
    DigestDropped = "the oldest hash of the state was dropped",
    TxnWaitedForCompaction = "a transaction waited for background compaction",
    RequestNumberDropped = "the oldest number of a forwarded request was dropped",
    TxnRolledBack = "a transaction was rolled back because it cost too much",
    LedTermDropped = "a leader forgot the oldest term that it had led",
    SnapshotSpooled = "the index of an incoming snapshot went straight to a file",
    RestartedForSnapshot = "a member restarted to load a snapshot",
    Repacked = "a member under memory pressure repacked all its records",
    CrashHint = "a follower campaigned early because its leader had exited",
    FalseCrashHint = "a follower campaigned early although its leader was running",
    LeadershipAvoided = "a leader that avoids leadership handed over",
    ProgressInWindow = "a watcher was notified in the window after a progress request",
    // Situations for scenarios. Few drawn worlds reach them, see FOR_SCENARIOS.
    DrainedAtStop = "a stopping member flushed its log",
    AloneWithPromotionDue = "a leader without a quorum had a member to promote",
    LeftWithPromotionDue = "a leader that had removed itself had a member to promote",
    CrashedLeaving = "a leader that had removed itself crashed before that was committed",
    CrashedDeleting = "a member crashed while it deleted many keys",
    AnsweredByRemoved = "a removed member answered a request for a membership change",
    ListedInChange = "members were listed with an uncommitted change in the log",
    LocationPageSplit = "a page of the table of values was split",
    SortedInWindows = "a sort by evicted values needed a second pass",
    ValuesRead = "a member read evicted values",
    EntriesReadBack = "a leader read entries back from its WAL",
    EntriesUnreadable = "a leader could not read entries back from its WAL",
    ValuesStaged = "values of an incoming snapshot went straight to files",
    ValuesRepaired = "damaged values were repaired",
    ManagedDiskLost = "a member in the state auto lost its disk",
    ManagedDiskDamaged = "a member in the state auto refused its damaged disk",
    ManagedRejoined = "a member in the state auto gave up its old data and rejoined",
    AwaitedValue = "an entry needed a damaged value that no peer supplied",
    StoppedForValue = "a member without peers stopped at an entry that needs a damaged value",
    InstallFailed = "the checkpoint of a received snapshot failed",
    ChunkLost = "a chunk of a snapshot was lost silently",
    AppendLost = "an append was lost silently",
    ForwardedTwice = "a second copy of forwarded proposals reached a later incarnation",
    CompactionReplayed = "a start replayed a compaction from its log",
    ResumedWithin = "a watcher resumed within a transaction",
    SnapshotOfCorruptMember = "a corrupt member received a snapshot, which left no verdict",
    ProgressWhileBehind = "progress was requested while a watcher of the stream lagged",
}

/// The first situation that drawn worlds need not reach, because scenarios do.
const FOR_SCENARIOS: Situation = Situation::DrainedAtStop;

/// How often each situation occurred.
pub(crate) struct Sometimes(Vec<Cell<u64>>);

impl Default for Sometimes {
    fn default() -> Self {
        Self(vec![Cell::new(0); Situation::ALL.len()])
    }
}

impl Sometimes {
    /// Counts one occurrence of a situation.
    pub(crate) fn saw(&self, situation: Situation) {
        self.saw_times(situation, 1);
    }

    /// Counts one occurrence of a situation if `holds` is true.
    pub(crate) fn saw_if(&self, holds: bool, situation: Situation) {
        self.saw_times(situation, u64::from(holds));
    }

    /// Counts `times` occurrences of a situation.
    pub(crate) fn saw_times(&self, situation: Situation, times: u64) {
        let count = &self.0[situation as usize];
        count.set(count.get() + times);
    }

    /// How often a situation occurred.
    pub(crate) fn count(&self, situation: Situation) -> u64 {
        self.0[situation as usize].get()
    }

    /// Formats one line per situation, in the form that [`Tally::take`] parses.
    pub(crate) fn lines(&self) -> impl Iterator<Item = String> + '_ {
        let all = Situation::ALL.iter().zip(&self.0);
        all.map(|((_, words), count)| line(count.get(), words))
    }
}

/// The sum of many runs: how often each situation occurred, and in how many runs.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    runs: u64,
    seen: BTreeMap<String, (u64, u64)>,
}

impl Tally {
    /// Adds the output of a run.
    pub(crate) fn take(&mut self, output: &str) {
        self.runs += 1;
        for line in output.lines().filter_map(|line| line.strip_prefix(LINE)) {
            let Some((count, words)) = line.split_once(' ') else {
                continue;
            };
            let count: u64 = count.parse().unwrap_or(0);
            let (times, runs) = self.seen.entry(words.to_owned()).or_default();
            *times += count;
            *runs += u64::from(count > 0);
        }
    }

    /// How often the situation with this description occurred.
    pub(crate) fn times(&self, words: &str) -> u64 {
        self.seen.get(words).map_or(0, |(times, _)| *times)
    }

    /// The situations that never occurred.
    pub(crate) fn never(&self) -> Vec<&'static str> {
        let names = Situation::ALL.iter().take(FOR_SCENARIOS as usize);
        let names = names.map(|(_, words)| *words);
        names.filter(|words| self.times(words) == 0).collect()
    }

    /// Formats a table with one line per situation, the rarest first.
    pub(crate) fn table(&self) -> String {
        let row = |words: &'static str| {
            let (times, runs) = self.seen.get(words).copied().unwrap_or_default();
            (runs, times, words)
        };
        let names = Situation::ALL.iter().map(|(_, words)| *words);
        let mut rows: Vec<(u64, u64, &str)> = names.map(row).collect();
        rows.sort_unstable();
        let mut text = format!("sometimes, in {} runs:\n", self.runs);
        for (runs, times, words) in rows {
            text.push_str(&format!("  {times:>8} times in {runs:>6} runs: {words}\n"));
        }
        text
    }
}

/// The line that says how often something occurred.
pub(crate) fn line(count: u64, words: &str) -> String {
    format!("{LINE}{count} {words}")
}

/// The description under which a scenario counts its situation.
pub(crate) const COVERED: &str = "the situation of the scenario";

/// The output without the counts of situations.
pub(crate) fn without_counts(output: &str) -> String {
    let lines = output.lines().filter(|line| !line.starts_with(LINE));
    lines.map(|line| format!("{line}\n")).collect()
}

const LINE: &str = "sometimes ";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_situation_has_a_name_of_its_own_and_there_are_many() {
        let names: std::collections::BTreeSet<&str> =
            Situation::ALL.iter().map(|(_, words)| *words).collect();
        assert_eq!(names.len(), Situation::ALL.len());
        assert!(names.len() >= 30);
        for (place, (situation, _)) in Situation::ALL.iter().enumerate() {
            assert_eq!(*situation as usize, place);
        }
    }

    #[test]
    fn situations_that_never_occurred_are_listed() {
        let some = Sometimes::default();
        some.saw(Situation::TornTailTruncated);
        some.saw(Situation::TornTailTruncated);
        let mut tally = Tally::default();
        let output: String = some.lines().map(|line| line + "\n").collect();
        tally.take(&format!("world\n{output}ok seed=1\n"));
        tally.take("no counts here\n");
        let never = tally.never();
        assert_eq!(never.len(), FOR_SCENARIOS as usize - 1);
        assert!(!never.contains(&"a torn tail was truncated"));
        let expected = "2 times in      1 runs: a torn tail was truncated";
        assert!(tally.table().contains(expected), "{}", tally.table());
        let people = without_counts(&format!("world\n{output}ok\n"));
        assert_eq!(people, "world\nok\n");
    }
}
