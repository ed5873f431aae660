//! Corruption check: compares this member's state with that of the other members.
//!
//! The leader periodically sends its latest state hashes to the other members. Each voter then broadcasts its own
//! hashes for the same indexes, as soon as it has applied them. Every member checks itself against the hashes it
//! receives: it is corrupt if a majority of the voters agree on a different hash.
//!
//! Only checked voters count. One that was added recently may have copied the fault of its source (`copy_check.rs`).
//!
//! There may be no majority, because the cluster has two voters or some are down. Then it is unknown who is right. A
//! follower that disagrees with its leader in several checks declares itself corrupt, because one serving member is
//! better than none. It keeps sending its hashes, and resumes serving if a majority turns out to agree with it.
//! The exception is a leader that is outnumbered by voters that agree with each other. Then the leader gives way and they
//! do not, because the voter that could complete their majority may be waiting for a snapshot that the leader withholds.
//!
//! A corrupt member rejects requests, gives up leadership and refuses leader transfers. It campaigns only after a long
//! time without a leader: its log is intact, and the others may need it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::condition::Corruption;
use crate::member::context::Context;
use crate::member::kept::Kept;
use crate::quorum::is_majority;
use crate::raft::network::Request;
use crate::raft::state_machine::StateDigest;

/// Hashes in one message: the receiver need not have applied the newest index yet.
const HASHES_SENT: usize = 8;

/// How often a leader may contradict a follower while no majority decides.
const DISPUTES_MAX: u32 = 3;

/// Election timeouts after which a new leader sends its first hashes, and after which a corrupt member stands for election
/// if there is no leader.
const ELECTION_TIMEOUTS: u32 = 4;

/// The hashes received from the voters, and this member's conclusion from them.
#[derive(Default)]
pub(crate) struct CorruptionCheck {
    /// This member rejects requests.
    is_corrupt: bool,
    /// A majority has another state than this member, which is final.
    is_confirmed: bool,
    /// When this leader next sends its hashes.
    next_check: Option<Duration>,
    /// The last hashes of each other voter.
    received: BTreeMap<u64, Vec<StateDigest>>,
    /// The hashes that this member has sent for the same check. The state machine may have forgotten them.
    sent: Vec<StateDigest>,
    check: Option<LeaderCheck>,
    dispute: Option<Dispute>,
    /// Since when a corrupt member knows of no leader.
    leaderless_since: Option<Duration>,
    /// A change that the member has not reported yet.
    change: Option<CorruptionChange>,
    /// When this leader last sent its hashes.
    last_check: Option<Duration>,
    /// The newest comparison with each other voter. Unlike its hashes, it outlasts the check.
    comparisons: BTreeMap<u64, Comparison>,
}

/// Whether another voter has the same hash as this member at an index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Comparison {
    pub(crate) index: u64,
    pub(crate) is_equal: bool,
}

/// A change of this member's corruption status, which the member reports to its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CorruptionChange {
    /// This member is corrupt.
    Corrupt {
        /// The index at which the hashes differ.
        index: u64,
        /// Whether a majority says so, or only the leader.
        by_majority: bool,
        /// False if the leader had said so before.
        is_new: bool,
    },
    /// This member had deferred to its leader and declared itself corrupt, but a majority agrees with its state.
    Cleared,
}

/// The newest check of a leader.
struct LeaderCheck {
    leader: u64,
    hashes: Vec<StateDigest>,
    /// The newest of its indexes for which this member has sent a hash.
    answered: Option<u64>,
}

/// A leader contradicts this member, and no majority decides.
#[derive(Debug, Clone, Copy)]
struct Dispute {
    leader: u64,
    times: u32,
    last: Duration,
}

/// What the hashes of the voters say about this member's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckResult {
    /// No majority has reported, and nobody disagrees.
    Unknown,
    /// A majority has the same state.
    Sound,
    /// A majority has a different state at this index.
    Corrupt(u64),
    /// Some member has a different state at this index, and neither state has a majority.
    Disputed(u64),
}

impl CorruptionCheck {
    /// Whether this member has to reject requests.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    /// What is known about this member's state.
    pub(crate) fn corruption(&self) -> Corruption {
        match (self.is_confirmed, self.is_corrupt) {
            (true, _) => Corruption::Confirmed,
            (false, true) => Corruption::Suspected,
            (false, false) => Corruption::None,
        }
    }

    /// The newest comparison with each other voter.
    pub(crate) fn comparisons(&self) -> &BTreeMap<u64, Comparison> {
        &self.comparisons
    }

    /// Brings the next check forward because a snapshot is waiting for it. The previous check still gets half an
    /// election timeout to collect its answers.
    pub(crate) fn check_soon(&mut self, cx: &Context) {
        let pause = cx.config.election_timeout / 2;
        let soon = self.last_check.map_or(cx.now, |at| at + pause);
        self.next_check = Some(self.next_check.map_or(soon, |at| at.min(soon)));
    }

    /// What changed in the last call of `handle_hashes` or `poll`.
    pub(crate) fn take_change(&mut self) -> Option<CorruptionChange> {
        self.change.take()
    }

    /// Handles the hashes of another voter. Hashes from the leader start a new check.
    pub(crate) fn handle_hashes(&mut self, cx: &Context, from: u64, hashes: &[StateDigest]) {
        if self.is_confirmed || hashes.len() > HASHES_SENT {
            return;
        }
        let is_check = cx.leader() == Some(from);
        if is_check {
            if self.standing(cx).is_some_and(|(_, it)| it.is_gt()) {
                self.apply(CheckResult::Sound);
            }
            let shares_index =
                |other: &[StateDigest]| other.iter().any(|it| contains(hashes, it.index));
            self.received.retain(|_, other| shares_index(other));
            self.sent.retain(|own| contains(hashes, own.index));
            self.check = Some(LeaderCheck {
                leader: from,
                hashes: hashes.to_vec(),
                answered: None,
            });
            cx.state_machine.borrow_mut().wanted_digest = hashes.last().map(|it| it.index);
        }
        self.received.insert(from, hashes.to_vec());
        if is_check {
            self.answer_check(cx);
        } else {
            let result = self.check_own_state(cx);
            self.apply(result);
        }
    }

    /// On the leader, starts a check if one is due. On other members, answers the leader's check for the indexes
    /// applied so far. Returns whether anything was sent or decided.
    pub(crate) fn poll(&mut self, cx: &Context, is_raft_leader: bool) -> bool {
        self.leaderless_since = (self.is_corrupt && cx.leader().is_none())
            .then(|| self.leaderless_since.unwrap_or(cx.now));
        let Some(interval) = interval(cx).filter(|_| is_raft_leader && !self.is_corrupt) else {
            self.next_check = None;
            return self.answer_check(cx);
        };
        let first = interval.min(cx.config.election_timeout * ELECTION_TIMEOUTS);
        let next_check = self.next_check.get_or_insert(cx.now + first);
        // The interval may have become shorter.
        *next_check = (cx.now + interval).min(*next_check);
        if *next_check > cx.now {
            return false;
        }
        if let Some((index, Ordering::Less)) = self.standing(cx) {
            self.next_check = None;
            self.mark_corrupt(index);
            return true;
        }
        let hashes = cx.state_machine.borrow().newest_digests(HASHES_SENT);
        self.next_check = Some(cx.now + interval);
        self.last_check = Some(cx.now);
        self.received.clear();
        self.check = None;
        self.sent = hashes.clone();
        send(cx, &hashes)
    }

    /// When this leader next starts a check, or a corrupt member stands for election.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let stands_at = self.stands_at(cx).filter(|at| *at > cx.now);
        self.next_check.into_iter().chain(stands_at).min()
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("hashes", self.received.keys().copied());
        kept.add("a check", self.check.as_ref().map(|it| it.leader));
        kept.add("a dispute", self.dispute.map(|it| it.leader));
    }

    fn stands_at(&self, cx: &Context) -> Option<Duration> {
        let since = self.leaderless_since?;
        Some(since + cx.config.election_timeout * ELECTION_TIMEOUTS)
    }

    /// A corrupt member stands for election only if there has been no leader for long.
    pub(crate) fn may_campaign(&self, cx: &Context) -> bool {
        !self.is_corrupt || self.stands_at(cx).is_some_and(|at| at <= cx.now)
    }

    /// Sends the hashes that the leader's check asks for and that are new, and checks the own state again. Returns whether
    /// it has sent anything.
    fn answer_check(&mut self, cx: &Context) -> bool {
        let Some(check) = &mut self.check else {
            return false;
        };
        let last = check.hashes.last().map(|hash| hash.index);
        if last == check.answered || self.is_confirmed {
            return false;
        }
        let (own, applied) = {
            let state_machine = cx.state_machine.borrow();
            let applied = state_machine.last_applied.map(|at| at.index());
            (state_machine.digests_at(&check.hashes), applied)
        };
        let newest = own.last().map(|hash| hash.index);
        let is_new = newest > check.answered;
        // An index that was applied and has no hash any more will never have one.
        check.answered = if applied >= last { last } else { newest };
        if !is_new {
            return false;
        }
        let leader = check.leader;
        add(&mut self.sent, &own);
        match self.check_own_state(cx) {
            CheckResult::Disputed(index) => self.dispute(cx, leader, index),
            result => self.apply(result),
        }
        let votes = cx.raft.voter_ids().any(|voter| voter == cx.id);
        votes && send(cx, &own)
    }

    fn apply(&mut self, result: CheckResult) {
        match result {
            CheckResult::Unknown | CheckResult::Disputed(_) => {}
            CheckResult::Sound => {
                self.dispute = None;
                self.mark_sound();
            }
            CheckResult::Corrupt(index) => {
                self.is_confirmed = true;
                self.mark_corrupt(index);
            }
        }
    }

    /// The leader contradicts this member, and no majority decides. This counts once per check, even if its message arrives
    /// twice.
    fn dispute(&mut self, cx: &Context, leader: u64, index: u64) {
        let theirs = self.received.get(&leader);
        let is_contradicted = self.sent.iter().any(|own| {
            let mut theirs = theirs.into_iter().flatten();
            theirs.any(|it| it.index == own.index && it.digest != own.digest)
        });
        let interval = interval(cx).unwrap_or_default();
        let before = self.dispute.filter(|it| it.leader == leader);
        let is_counted = before.is_some_and(|it| cx.now < it.last + interval / 2);
        if !is_contradicted || is_counted {
            return;
        }
        let times = before.map_or(1, |it| it.times + 1);
        self.dispute = Some(Dispute {
            leader,
            times,
            last: cx.now,
        });
        if times >= DISPUTES_MAX && !self.is_corrupt {
            self.mark_corrupt(index);
        }
    }

    /// Counts the answers to the check that is ending. Returns the newest index at which a voter has disagreed, and how the
    /// number of voters with this member's hash compares to the largest number with another one.
    fn standing(&self, cx: &Context) -> Option<(u64, Ordering)> {
        let checked = checked_voters(cx);
        let others = self.hashes_of(&checked);
        let own_vote = usize::from(checked.contains(&cx.id));
        let standings = self.sent.iter().filter_map(|hash| {
            let (same, different) = count(hash, &others);
            // A single voter outnumbers nobody, not even a learner.
            (different > 0).then(|| (hash.index, (same + own_vote).max(1).cmp(&different)))
        });
        standings.max()
    }

    fn check_own_state(&mut self, cx: &Context) -> CheckResult {
        let voters: Vec<u64> = cx.raft.voter_ids().collect();
        self.received
            .retain(|id, _| *id != cx.id && voters.contains(id));
        let mut own = cx.state_machine.borrow().newest_digests(usize::MAX);
        add(&mut own, &self.sent);
        own.sort_unstable_by_key(|hash| hash.index);
        self.comparisons.retain(|id, _| voters.contains(id));
        for (id, theirs) in &self.received {
            let is_newer = |new: &Comparison| {
                self.comparisons
                    .get(id)
                    .is_none_or(|old| old.index <= new.index)
            };
            if let Some(comparison) = compare(&own, theirs).filter(is_newer) {
                self.comparisons.insert(*id, comparison);
            }
        }
        let checked = checked_voters(cx);
        let others = self.hashes_of(&checked);
        match result(&own, checked.contains(&cx.id), checked.len(), &others) {
            // One copy cannot outvote a voter, which may have acknowledged writes. It outvotes a learner only if it leads,
            // because that learner's replacement would otherwise copy the same leader again.
            CheckResult::Corrupt(index)
                if checked.len() == 1
                    && (voters.contains(&cx.id) || cx.leader() != Some(checked[0])) =>
            {
                CheckResult::Disputed(index)
            }
            // An unchecked leader decides nothing, but its followers must not serve other data beside it.
            CheckResult::Unknown => {
                let all = self.received.values().filter_map(|it| compare(&own, it));
                let differing = all.filter(|it| !it.is_equal).map(|it| it.index);
                differing
                    .max()
                    .map_or(CheckResult::Unknown, CheckResult::Disputed)
            }
            result => result,
        }
    }

    fn hashes_of(&self, voters: &[u64]) -> Vec<&[StateDigest]> {
        let hashes = voters.iter().filter_map(|id| self.received.get(id));
        hashes.map(Vec::as_slice).collect()
    }

    /// A member that gave way to its leader is marked again once a majority confirms it.
    fn mark_corrupt(&mut self, index: u64) {
        let is_new = !self.is_corrupt;
        self.is_corrupt = true;
        self.change = Some(CorruptionChange::Corrupt {
            index,
            by_majority: self.is_confirmed,
            is_new,
        });
    }

    fn mark_sound(&mut self) {
        if self.is_corrupt && !self.is_confirmed {
            self.is_corrupt = false;
            self.leaderless_since = None;
            self.change = Some(CorruptionChange::Cleared);
        }
    }
}

/// The time between two checks. It is short while an added member waits for its vote.
fn interval(cx: &Context) -> Option<Duration> {
    let usual = cx.config.comparison_interval?;
    Some(match cx.published.cluster.unchecked.is_empty() {
        true => usual,
        false => usual.min(cx.config.election_timeout * ELECTION_TIMEOUTS),
    })
}

/// The voters whose hashes count.
pub(crate) fn checked_voters(cx: &Context) -> Vec<u64> {
    let unchecked = &cx.published.cluster.unchecked;
    cx.raft
        .voter_ids()
        .filter(|id| !unchecked.contains(id))
        .collect()
}

/// Checks a member by its own hashes and those of the others. The newest index with a majority decides. If some member
/// disagrees at an index and no majority decides there, an earlier index does, but only if somebody disagreed there too:
/// agreement at an earlier index says nothing about later ones.
fn result(
    own: &[StateDigest],
    votes: bool,
    voters: usize,
    others: &[&[StateDigest]],
) -> CheckResult {
    let mut disputed = None;
    for hash in own.iter().rev() {
        let (same, different) = count(hash, others);
        if is_majority(different, voters) {
            return CheckResult::Corrupt(hash.index);
        }
        let agreed = same > 0 && is_majority(same + usize::from(votes), voters);
        if agreed && (disputed.is_none() || different > 0) {
            return CheckResult::Sound;
        }
        if different > 0 {
            disputed.get_or_insert(hash.index);
        }
    }
    disputed.map_or(CheckResult::Unknown, CheckResult::Disputed)
}

/// How many of the others have this hash, and the largest number of them that share another one at its index.
fn count(hash: &StateDigest, others: &[&[StateDigest]]) -> (usize, usize) {
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for other in others {
        if let Some(other) = other.iter().find(|it| it.index == hash.index) {
            *counts.entry(other.digest).or_default() += 1;
        }
    }
    let same = counts.remove(&hash.digest).unwrap_or(0);
    (same, counts.into_values().max().unwrap_or(0))
}

/// Compares two members at the newest index that both have a hash for. `own` is sorted.
fn compare(own: &[StateDigest], theirs: &[StateDigest]) -> Option<Comparison> {
    own.iter().rev().find_map(|own| {
        let other = theirs.iter().find(|it| it.index == own.index)?;
        Some(Comparison {
            index: own.index,
            is_equal: other.digest == own.digest,
        })
    })
}

/// Adds the hashes at indexes that are missing.
fn add(hashes: &mut Vec<StateDigest>, more: &[StateDigest]) {
    for hash in more {
        if !contains(hashes, hash.index) {
            hashes.push(*hash);
        }
    }
}

fn contains(hashes: &[StateDigest], index: u64) -> bool {
    hashes.iter().any(|hash| hash.index == index)
}

/// Sends hashes to all other members. Returns whether there are any.
fn send(cx: &Context, hashes: &[StateDigest]) -> bool {
    if hashes.is_empty() {
        return false;
    }
    let members = cx.published.members.iter().map(|member| member.id);
    let mut outbox = cx.outbox.borrow_mut();
    for to in members.filter(|id| *id != cx.id) {
        let (call, _reply) = outbox.call(to, Request::Compare(hashes.to_vec()));
        // There is no reply: the others answer with hashes of their own.
        outbox.forget_call(call);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hashes(digests: &[(u64, u32)]) -> Vec<StateDigest> {
        let hash = |(index, digest): &(u64, u32)| StateDigest {
            index: *index,
            digest: *digest,
        };
        digests.iter().map(hash).collect()
    }

    /// The result on a member with digest 7 at index 512, given the number of voters and the hashes of the others.
    fn of(voters: usize, votes: bool, others: &[&[(u64, u32)]]) -> CheckResult {
        let others: Vec<Vec<StateDigest>> = others.iter().map(|it| hashes(it)).collect();
        let others: Vec<&[StateDigest]> = others.iter().map(Vec::as_slice).collect();
        result(&hashes(&[(256, 1), (512, 7)]), votes, voters, &others)
    }

    #[test]
    fn a_majority_of_the_voters_decides() {
        let (same, other, third) = (&[(512, 7)][..], &[(512, 8)][..], &[(512, 9)][..]);
        assert_eq!(of(3, true, &[same, other]), CheckResult::Sound);
        assert_eq!(of(3, true, &[other, other]), CheckResult::Corrupt(512));
        assert_eq!(of(3, true, &[other]), CheckResult::Disputed(512));
        assert_eq!(of(3, true, &[other, third]), CheckResult::Disputed(512));
        assert_eq!(of(2, true, &[other]), CheckResult::Disputed(512));
        assert_eq!(
            of(5, true, &[same, other, other]),
            CheckResult::Disputed(512)
        );
        assert_eq!(
            of(5, true, &[same, other, other, other]),
            CheckResult::Corrupt(512)
        );
        assert_eq!(of(5, true, &[same, same, other, other]), CheckResult::Sound);
        // A learner does not count.
        assert_eq!(of(1, false, &[other]), CheckResult::Corrupt(512));
        assert_eq!(of(3, false, &[same, other]), CheckResult::Disputed(512));
        assert_eq!(of(3, false, &[same, same, other]), CheckResult::Sound);
    }

    #[test]
    fn a_member_that_lags_is_compared_at_the_index_before() {
        let behind = |digest| [(256, digest)];
        // The leader is wrong: first as the leader sees it, then as the more advanced follower does.
        assert_eq!(
            of(3, true, &[&[(256, 2), (512, 8)], &behind(2)]),
            CheckResult::Corrupt(256)
        );
        assert_eq!(
            of(3, true, &[&[(256, 2), (512, 8)], &behind(1)]),
            CheckResult::Sound
        );
        // All agreed at the index before, which says nothing about the later one.
        assert_eq!(
            of(3, true, &[&[(256, 1), (512, 8)], &behind(1)]),
            CheckResult::Disputed(512)
        );
        assert_eq!(
            of(5, true, &[&[(256, 1), (512, 7)], &behind(2), &behind(2)]),
            CheckResult::Disputed(256)
        );
    }

    #[test]
    fn only_hashes_at_the_same_index_count_and_the_newest_first() {
        assert_eq!(of(3, true, &[]), CheckResult::Unknown);
        assert_eq!(
            of(3, true, &[&[(768, 8)], &[(768, 8)]]),
            CheckResult::Unknown
        );
        assert_eq!(
            of(3, true, &[&[(256, 2)], &[(256, 2)]]),
            CheckResult::Corrupt(256)
        );
        assert_eq!(
            of(3, true, &[&[(256, 2), (512, 7)], &[(256, 2)]]),
            CheckResult::Sound
        );
    }
}
