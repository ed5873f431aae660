//! Reads openraft's metrics: who leads, how far each member has replicated, and when it last responded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use super::Raft;
use super::state_machine::StateMachineData;
use super::types::{LogId, StoredMembership, TypeConfig, Vote};

/// The leader's view of the replication progress of all members. Empty on followers.
pub struct Progress {
    /// The last entry that each member is known to have, including the leader.
    pub matched: BTreeMap<u64, u64>,
    /// The members that responded recently, including the leader.
    pub active: BTreeSet<u64>,
}

impl Progress {
    /// The progress at `now`. A member is active if it responded within `time`.
    pub fn of(raft: &Raft, now: Duration, time: Duration) -> Self {
        let metrics = raft.0.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.iter().flatten();
        let mut matched: BTreeMap<u64, u64> = replication
            .filter_map(|(id, at)| Some((*id, at.as_ref()?.index())))
            .collect();
        let mut active: BTreeSet<u64> = active_members(&metrics, now, time).collect();
        if metrics.replication.is_some() {
            matched.insert(metrics.id, metrics.last_log_index.unwrap_or(0));
            active.insert(metrics.id);
        }
        Self { matched, active }
    }
}

/// What openraft knows of this member and its followers.
pub struct RaftStatus {
    /// The newest term that this member knows.
    pub term: u64,
    /// The leader of that term, if it is known.
    pub leader: Option<u64>,
    /// When this leader sent the newest message that a quorum has acknowledged. `None` if this member is not the
    /// leader, or if no quorum has acknowledged anything yet.
    pub quorum_answered: Option<Duration>,
    /// The last entry known to be committed.
    pub committed: u64,
    /// The index of the newest snapshot in memory.
    pub snapshot: Option<u64>,
    /// The last entry that all active followers have. None without active followers.
    pub replicated: Option<u64>,
    /// The newest membership. It may be uncommitted.
    pub membership: Arc<StoredMembership>,
}

impl RaftStatus {
    /// The status at `now`. A follower is active if it responded within `time`.
    pub fn at(raft: &Raft, applied: &StoredMembership, now: Duration, time: Duration) -> Self {
        let metrics = raft.0.metrics();
        let metrics = metrics.borrow_watched();
        Self {
            term: metrics.current_term,
            leader: metrics.current_leader,
            quorum_answered: metrics.last_quorum_acked.map(|at| at.to_epoch()),
            committed: metrics.local_committed.map_or(0, |id| id.index()),
            snapshot: metrics.snapshot.map(|id| id.index()),
            replicated: replicated(&metrics, now, time),
            membership: newer(&metrics.membership_config, applied),
        }
    }

    /// Whether this member is the only voter.
    pub fn is_only_voter(&self, id: u64) -> bool {
        is_only_voter(&self.membership, id)
    }
}

/// Whether a member is the only voter.
pub fn is_only_voter(membership: &StoredMembership, id: u64) -> bool {
    // This runs in every step, and `voter_ids` would allocate a set each time.
    let configurations = membership.membership().get_joint_config();
    let mut voters = configurations.iter().flatten().peekable();
    voters.peek().is_some() && voters.all(|voter| *voter == id)
}

/// Whether this member is in the leader state. A removed leader that has stepped down is not, although it may still be
/// the last known leader.
pub fn leads(raft: &Raft) -> bool {
    raft.0.metrics().borrow_watched().state.is_leader()
}

/// The current leader that openraft knows, which may be this member.
pub fn leader(raft: &Raft) -> Option<u64> {
    raft.0.metrics().borrow_watched().current_leader
}

/// The index of the last entry in this member's log.
pub fn last_log_index(raft: &Raft) -> Option<u64> {
    raft.0.metrics().borrow_watched().last_log_index
}

/// The newest membership in the log. It may be uncommitted.
pub fn newest_membership(raft: &Raft, applied: &StoredMembership) -> Arc<StoredMembership> {
    newer(
        &raft.0.metrics().borrow_watched().membership_config,
        applied,
    )
}

/// openraft reports its membership after a burst of entries, some of which may be applied by then.
fn newer(reported: &Arc<StoredMembership>, applied: &StoredMembership) -> Arc<StoredMembership> {
    let index = |it: &StoredMembership| it.log_id().map(|id| id.index());
    match index(applied) > index(reported) {
        true => Arc::new(applied.clone()),
        false => Arc::clone(reported),
    }
}

/// The members whose progress this leader tracks, in order, including itself. None if it does not lead.
pub fn replicated_to(raft: &Raft) -> Option<Vec<u64>> {
    let metrics = raft.0.metrics();
    let metrics = metrics.borrow_watched();
    Some(metrics.replication.as_ref()?.keys().copied().collect())
}

/// The members whose heartbeats this leader tracks.
pub fn heartbeats_to(raft: &Raft) -> Vec<u64> {
    let metrics = raft.0.metrics();
    let metrics = metrics.borrow_watched();
    let heartbeats = metrics.heartbeat.iter().flatten();
    heartbeats.map(|(id, _)| *id).collect()
}

/// The last durable vote of this member.
pub fn vote(raft: &Raft) -> Vote {
    raft.0.metrics().borrow_watched().vote
}

/// Whether the newest membership and all entries of earlier terms are committed and applied.
pub fn membership_is_settled(raft: &Raft, data: &StateMachineData) -> bool {
    let metrics = raft.0.metrics();
    let metrics = metrics.borrow_watched();
    data.has_applied_term(metrics.current_term)
        && metrics.membership_config == metrics.committed_membership_config
        && data.membership.log_id() == metrics.membership_config.log_id()
}

/// The newest term that this member knows, and the last entry that it knows to be committed.
pub fn term_and_committed(raft: &Raft) -> (u64, Option<LogId>) {
    let metrics = raft.0.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.current_term, metrics.local_committed)
}

fn replicated(metrics: &RaftMetrics<TypeConfig>, now: Duration, time: Duration) -> Option<u64> {
    let replication = metrics.replication.as_ref()?;
    active_members(metrics, now, time)
        .filter(|id| *id != metrics.id)
        .filter_map(|id| replication.get(&id).copied().flatten())
        .map(|at: LogId| at.index())
        .min()
}

/// The next moment at which a follower will have been silent for longer than `time`. `None` unless this member leads.
pub fn next_inactive_at(raft: &Raft, now: Duration, time: Duration) -> Option<Duration> {
    let metrics = raft.0.metrics();
    let metrics = metrics.borrow_watched();
    let heard = metrics.heartbeat.iter().flatten().filter_map(|(_, at)| *at);
    heard
        .map(|at| at.to_epoch() + time + Duration::from_nanos(1))
        .filter(|at| *at > now)
        .min()
}

fn active_members(
    metrics: &RaftMetrics<TypeConfig>,
    now: Duration,
    time: Duration,
) -> impl Iterator<Item = u64> {
    let since = now.saturating_sub(time);
    let heartbeats = metrics.heartbeat.iter().flatten();
    heartbeats
        .filter(move |(_, at)| at.is_some_and(|at| at.to_epoch() >= since))
        .map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::MembershipConfig;

    #[test]
    fn an_applied_membership_counts_before_openraft_reports_it() {
        let at = |index: Option<u64>| {
            let id = index.map(|it| openraft::testing::log_id::<TypeConfig>(1, 1, it));
            StoredMembership::new(id, MembershipConfig::default())
        };
        for (old, new) in [(None, Some(0)), (Some(4), Some(5))] {
            assert_eq!(*newer(&Arc::new(at(old)), &at(new)), at(new));
            assert_eq!(*newer(&Arc::new(at(new)), &at(old)), at(new));
        }
    }
}
