//! The timers that can wake a member without an input.

use std::time::Duration;

use super::Member;

/// What a timeout is for, so that a trace can name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timer {
    /// Raft: replication, pauses of its tasks.
    Raft,
    /// Raft has tasks that can run at once.
    RaftTasks,
    /// A client's proposal times out.
    ProposalTimeout,
    /// Proposals wait to be sent to the leader.
    ProposalForwarding,
    /// A heartbeat is due, or the leader has been silent for too long.
    CheckQuorum,
    /// This member campaigns.
    Election,
    /// A linearizable read needs its next step, or times out.
    ReadIndex,
    /// The next slice of a background compaction is due.
    BackgroundCompaction,
    /// A lease expires, or a lease request needs its next step.
    Leases,
    /// The next auto compaction is due.
    AutoCompaction,
    /// A membership change needs its next step, or times out.
    MembershipChange,
    /// A leader transfer times out.
    LeaderTransfer,
    /// An incomplete incoming snapshot times out.
    SnapshotInstall,
    /// A snapshot waits until other voters confirm the leader's state.
    SnapshotCheck,
    /// It is time to ask the peers for the member list.
    MemberDiscovery,
    /// The next corruption check is due.
    CorruptionCheck,
    /// A WAL write has waited for another half election timeout.
    WalStall,
    /// The attributes of this member are proposed again.
    Attributes,
    /// The leader tries to promote its learners.
    LearnerPromotion,
    /// The key of an abandoned lock call is deleted.
    LockKeyCleanup,
    /// The next slice of values is evicted.
    Eviction,
    /// A failed checkpoint may be tried again.
    Checkpoint,
    /// A failed repair of values may be tried again.
    ValueRepair,
    /// The leader compares the membership with the desired list.
    Reconciler,
    /// The next round of questions to the known addresses is due.
    Survey,
    /// The result of this member's copy check is proposed again.
    CopyCheck,
    /// Apply has waited so long for the disk that this member is stalled, or has trouble.
    ApplyStall,
    /// The peers are asked whether they serve, this member begins to lag, or its condition has yet to be published.
    Condition,
}

impl Member {
    /// The time of the next timeout, and the timer that causes it.
    pub fn next_timer(&self) -> Option<(Duration, Timer)> {
        if self.is_stopped {
            return None;
        }
        let timers = self.timers().into_iter();
        let set = timers.filter_map(|(timer, at)| Some((at?, timer)));
        set.min_by_key(|(at, _)| *at)
    }

    pub(super) fn timers(&self) -> [(Timer, Option<Duration>); 28] {
        let cx = &self.cx;
        let raft = cx.executor.next_deadline().map(|at| at.to_epoch());
        let raft_tasks = (!cx.executor.is_idle()).then_some(cx.now);
        let condition = (self.condition() != cx.published.condition).then_some(cx.now);
        [
            (Timer::Raft, raft),
            (Timer::RaftTasks, raft_tasks),
            (Timer::ProposalTimeout, self.requests.proposals.deadline()),
            (
                Timer::ProposalForwarding,
                self.requests.proposals.send_at(cx),
            ),
            (Timer::CheckQuorum, self.leadership.check_quorum.deadline()),
            (Timer::Election, self.leadership.election_timer.deadline(cx)),
            (Timer::ReadIndex, self.requests.read_index.deadline(cx)),
            (
                Timer::BackgroundCompaction,
                self.storage.background_compaction.deadline(),
            ),
            (Timer::Leases, self.requests.lease_requests.deadline(cx)),
            (
                Timer::AutoCompaction,
                self.storage.auto_compactor.deadline(),
            ),
            (
                Timer::MembershipChange,
                self.requests.membership_changes.deadline(cx),
            ),
            (
                Timer::LeaderTransfer,
                self.leadership.leader_transfer.deadline(),
            ),
            (
                Timer::SnapshotInstall,
                self.storage.snapshot_install.deadline(),
            ),
            (
                Timer::SnapshotCheck,
                self.integrity.snapshot_check.deadline(),
            ),
            (
                Timer::MemberDiscovery,
                self.membership.member_discovery.deadline(cx),
            ),
            (
                Timer::CorruptionCheck,
                self.integrity.corruption_check.deadline(cx),
            ),
            (Timer::WalStall, self.storage.wal_stall.deadline(cx.now)),
            (Timer::Attributes, self.membership.attributes.deadline()),
            (
                Timer::LearnerPromotion,
                self.membership.learner_promotion.deadline(),
            ),
            (Timer::LockKeyCleanup, self.requests.lock_keys.deadline()),
            (Timer::Eviction, self.storage.eviction.deadline()),
            (Timer::Checkpoint, self.storage.checkpoints.deadline()),
            (Timer::ValueRepair, self.integrity.value_repair.deadline()),
            (Timer::Reconciler, self.membership.reconciler.deadline()),
            (Timer::Survey, self.membership.survey.deadline(cx)),
            (Timer::CopyCheck, self.integrity.copy_check.deadline()),
            (Timer::ApplyStall, self.health.drop_out.deadline(cx)),
            (
                Timer::Condition,
                condition.or(self.health.availability.deadline(cx)),
            ),
        ]
    }
}
