//! Snapshot check: a leader compares its state with that of other voters before it sends a snapshot.
//!
//! The receiver of a snapshot inherits the leader's state and hash. If the leader were corrupt, the two would form a
//! majority in a cluster of three, and the corruption check would blame the only healthy member.
//!
//! A snapshot is sent as soon as a majority of the voters agree with the leader's hash at the snapshot's index or a
//! later one. The receiver has no such hash, so it counts only if it has disagreed. Without such a majority, the snapshot
//! is withheld if any voter disagrees, or while a voter that could answer has not done so. If the voters that have the
//! entries are down, or too few to commit under a new leader, nobody can verify the state, and the cluster needs the
//! receiver for its quorum. In that case the snapshot is sent unchecked.
//!
//! A voter that is itself waiting for a snapshot cannot answer. It may have all entries, and lack a value to apply them.
//! Such voters do not count when the others disagree, so that two of five can outvote a third while the rest lag.
//!
//! An unchecked voter can hold a snapshot back, but the checked ones alone must release it too. An unchecked receiver has no
//! state of its own to lose. It gets its snapshot even if the voters are tied, so that a replacement completes beside a dispute.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::corruption_check::Comparison;
use crate::member::context::Context;
use crate::member::{Output, Report};
use crate::quorum::{is_majority, is_quorum};
use crate::raft::metrics;
use crate::raft::outbox::SnapshotRequest;

/// Election timeouts after which a waiting snapshot is dropped, so that it does not keep old keys and entries in memory.
/// Raft then asks again with a newer one.
const WAIT_TIMEOUTS: u32 = 3;

/// The snapshots that wait for a comparison.
#[derive(Default)]
pub(crate) struct SnapshotCheck {
    /// Each with the time of its request, by receiver.
    waiting: BTreeMap<u64, (Duration, SnapshotRequest)>,
    /// The members that have sent anything since snapshots began to wait.
    heard: BTreeSet<u64>,
    /// When they are looked at again.
    next_poll: Option<Duration>,
    /// Whether the operator was told that snapshots are withheld, since one was last sent.
    is_reported: bool,
}

/// Whether a waiting snapshot is sent. A later variant overrides an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SnapshotVerdict {
    Send,
    /// Voters still have to be asked, or have not answered yet.
    Wait,
    /// The voter with this id has a different state.
    Withhold(u64),
}

impl SnapshotCheck {
    /// Records that a member has sent a message.
    pub(crate) fn handle_message(&mut self, cx: &Context, from: u64) {
        if !self.waiting.is_empty() && cx.published.members.iter().any(|it| it.id == from) {
            self.heard.insert(from);
        }
    }

    /// Releases the snapshots that have passed the check. Returns whether the remaining ones need a new comparison.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context,
        comparisons: &BTreeMap<u64, Comparison>,
        is_corrupt: bool,
    ) -> bool {
        while let Some(request) = cx.outbox.borrow_mut().next_snapshot_request() {
            let since = self.waiting.get(&request.target).map_or(cx.now, |it| it.0);
            self.waiting.insert(request.target, (since, request));
        }
        self.next_poll = None;
        if self.waiting.is_empty() {
            return false;
        }
        let (timeout, mut needs_comparison) = (cx.config.election_timeout, false);
        let receivers = BTreeSet::from_iter(self.waiting.keys().copied());
        for (target, (since, request)) in std::mem::take(&mut self.waiting) {
            let verdict = match is_corrupt {
                _ if !is_checked(cx) => SnapshotVerdict::Send,
                true => SnapshotVerdict::Withhold(cx.id),
                false => {
                    let all = Voters::of(cx, &request, since, &self.heard, &receivers);
                    let checked = all.clone().without(cx.id, &cx.published.cluster.unchecked);
                    let verdict = |voters: Voters| {
                        let voters = voters.without_abstainer(target, comparisons);
                        voters.verdict(comparisons, request.index)
                    };
                    verdict(all).max(verdict(checked))
                }
            };
            if verdict == SnapshotVerdict::Send {
                self.is_reported = false;
                cx.executor.enter(|| request.allow());
                continue;
            }
            // Raft also asks for members that are down. Those are no reason to compare or to alarm anybody.
            let is_up = self.heard.contains(&target);
            needs_comparison |= is_up && verdict == SnapshotVerdict::Wait;
            if let SnapshotVerdict::Withhold(differs) = verdict
                && is_up
                && !std::mem::replace(&mut self.is_reported, true)
            {
                cx.output(Output::Report(Report::SnapshotWithheld { target, differs }));
            }
            if cx.now < since + timeout * WAIT_TIMEOUTS && metrics::leads(&cx.raft) {
                self.waiting.insert(target, (since, request));
            } else {
                cx.executor.enter(|| drop(request));
            }
        }
        match self.waiting.is_empty() {
            true => self.heard.clear(),
            false => self.next_poll = Some(cx.now + timeout / 4),
        }
        needs_comparison
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_poll
    }
}

fn is_checked(cx: &Context) -> bool {
    cx.config.comparison_interval.is_some()
}

/// The voters, as far as they matter for one snapshot.
#[derive(Clone)]
struct Voters {
    /// Without a voter that is being removed: that is how an operator says that its state is the wrong one.
    count: usize,
    /// Whether the leader is one of them.
    includes_leader: bool,
    others: BTreeSet<u64>,
    /// The others whose answer is awaited.
    awaited: BTreeSet<u64>,
    /// The members that are waiting for a snapshot.
    receivers: BTreeSet<u64>,
    /// Whether the receiver is unchecked.
    allows_tie: bool,
}

impl Voters {
    fn of(
        cx: &Context,
        request: &SnapshotRequest,
        since: Duration,
        heard: &BTreeSet<u64>,
        receivers: &BTreeSet<u64>,
    ) -> Self {
        let membership = cx.newest_membership();
        let configs = membership.membership().get_joint_config();
        let mut others = configs.last().cloned().unwrap_or_default();
        let (count, includes_leader) = (others.len(), others.remove(&cx.id));
        let followers = cx.followers();
        // The other voters have not been asked for long enough to be taken for down.
        let is_early =
            cx.now < since + cx.config.election_timeout || !heard.contains(&request.target);
        let has_entries = |id: &u64| {
            (heard.contains(id) || followers.active.contains(id))
                && followers.matched.get(id) >= Some(&request.index)
        };
        // A follower applies the entries only after this leader has committed one of its own, which takes a quorum.
        let (term, committed) = metrics::term_and_committed(&cx.raft);
        let can_commit = committed.is_some_and(|id| id.committed_leader_id().term == term)
            || is_quorum(configs, |id| id == cx.id || has_entries(&id));
        let can_answer = |id: &u64| can_commit && has_entries(id) && !receivers.contains(id);
        let awaited = others.iter().copied();
        let awaited = awaited.filter(|id| *id != request.target && (is_early || can_answer(id)));
        Self {
            count,
            includes_leader,
            awaited: awaited.collect(),
            receivers: receivers.clone(),
            allows_tie: cx.published.cluster.unchecked.contains(&request.target),
            others,
        }
    }

    /// Leaves out the members with these ids.
    fn without(mut self, leader: u64, ids: &[u64]) -> Self {
        self.others.retain(|id| !ids.contains(id));
        self.awaited.retain(|id| !ids.contains(id));
        self.includes_leader &= !ids.contains(&leader);
        self.count = self.others.len() + usize::from(self.includes_leader);
        self
    }

    /// Leaves out the receiver unless it has disagreed. Otherwise two of four voters could not outvote a third.
    fn without_abstainer(mut self, receiver: u64, comparisons: &BTreeMap<u64, Comparison>) -> Self {
        if comparisons.get(&receiver).is_none_or(|it| it.is_equal) && self.others.remove(&receiver)
        {
            self.count -= 1;
        }
        self
    }

    /// The verdict on a snapshot at this index.
    fn verdict(&self, comparisons: &BTreeMap<u64, Comparison>, index: u64) -> SnapshotVerdict {
        let agrees = |id: &&u64| {
            let comparison = comparisons.get(id);
            comparison.is_some_and(|it| it.is_equal && it.index >= index)
        };
        let differs = |id: &&u64| comparisons.get(id).is_some_and(|it| !it.is_equal);
        let agreeing = self.others.iter().filter(agrees).count();
        let is_majority_of =
            |count| is_majority(agreeing + usize::from(self.includes_leader), count);
        if is_majority_of(self.count) {
            SnapshotVerdict::Send
        } else if let Some(id) = self.others.iter().find(differs) {
            let lagging = self.others.intersection(&self.receivers);
            let abstainers = lagging.filter(|id| !agrees(id) && !differs(id)).count();
            let is_tie = self.awaited.iter().all(|id| agrees(&id) || differs(&id))
                && self.others.iter().filter(differs).count() <= agreeing + 1;
            match is_majority_of(self.count - abstainers) || self.allows_tie && is_tie {
                true => SnapshotVerdict::Send,
                false => SnapshotVerdict::Withhold(*id),
            }
        } else if self.awaited.iter().all(|id| agrees(&id)) {
            SnapshotVerdict::Send
        } else {
            SnapshotVerdict::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict of leader 1 on a snapshot at index 10. Each comparison is a voter, an index and whether it agrees.
    fn verdict(count: u64, awaited: &[u64], comparisons: &[(u64, u64, bool)]) -> SnapshotVerdict {
        verdict_with(&[], count, awaited, comparisons)
    }

    fn verdict_with(
        receivers: &[u64],
        count: u64,
        awaited: &[u64],
        comparisons: &[(u64, u64, bool)],
    ) -> SnapshotVerdict {
        let voters = Voters {
            count: usize::try_from(count).expect("a few voters"),
            includes_leader: true,
            others: (2..=count).collect(),
            awaited: awaited.iter().copied().collect(),
            receivers: receivers.iter().copied().collect(),
            allows_tie: false,
        };
        let comparisons = comparisons.iter();
        let comparisons =
            comparisons.map(|&(id, index, is_equal)| (id, Comparison { index, is_equal }));
        voters.verdict(&comparisons.collect(), 10)
    }

    #[test]
    fn a_majority_decides_and_without_one_any_voter_can_object() {
        assert_eq!(verdict(1, &[], &[]), SnapshotVerdict::Send);
        assert_eq!(verdict(3, &[2], &[]), SnapshotVerdict::Wait);
        assert_eq!(verdict(3, &[2], &[(2, 9, true)]), SnapshotVerdict::Wait);
        assert_eq!(verdict(3, &[2], &[(2, 10, true)]), SnapshotVerdict::Send);
        assert_eq!(verdict(3, &[], &[]), SnapshotVerdict::Send);
        // The objection stands when its voter has gone down.
        assert_eq!(
            verdict(3, &[], &[(2, 9, false)]),
            SnapshotVerdict::Withhold(2)
        );
        let outvoted = [(2, 10, false), (3, 10, true)];
        assert_eq!(verdict(3, &[3], &outvoted), SnapshotVerdict::Send);
        assert_eq!(verdict(5, &[3, 4], &outvoted), SnapshotVerdict::Withhold(2));
        assert_eq!(verdict(5, &[3, 4], &outvoted[1..]), SnapshotVerdict::Wait);
    }

    #[test]
    fn voters_that_wait_for_snapshots_abstain_unless_they_have_disagreed() {
        let of_five = |receivers, comparisons| verdict_with(receivers, 5, &[], comparisons);
        let outvoted = [(2, 10, false), (3, 10, true), (4, 9, false)];
        assert_eq!(of_five(&[4, 5], &outvoted[..2]), SnapshotVerdict::Send);
        assert_eq!(of_five(&[5], &outvoted[..2]), SnapshotVerdict::Withhold(2));
        assert_eq!(of_five(&[4, 5], &outvoted), SnapshotVerdict::Withhold(2));
        // The leader alone outvotes nobody.
        assert_eq!(
            of_five(&[3, 4, 5], &outvoted[..1]),
            SnapshotVerdict::Withhold(2)
        );
    }
}
