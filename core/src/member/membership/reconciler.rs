//! Moves the membership towards the desired list, one change at a time. It runs on the leader of a cluster whose members
//! have `--initial-cluster-state auto`.
//!
//! A member is added or replaced only at its own request, which [`Joiner`](crate::member::joiner::Joiner) makes. The leader then
//! [promotes](super::learner_promotion) it, and removes the members that are not listed. Timeouts only choose the moment: each
//! change is an ordinary membership change, which raft makes safe.

use std::collections::BTreeSet;
use std::time::Duration;

use super::member_discovery::{is_removed, left_member};
use super::standing::standing;
use crate::api::join::{
    Answer, ClusterDescription, Intent, JoinVerdict, MemberList, Obstacle, Question,
};
use crate::api::membership::MembershipChange;
use crate::api::response::MemberInfo;
use crate::member::context::Context;
use crate::member::health::drop_out::quorum::{is_sound, notice_of};
use crate::quorum::is_majority;

/// The election timeouts for which others wait for a joining member that is not an active learner.
const JOIN_TIMEOUTS: u32 = 10;

/// What a leader remembers. A new leader starts afresh.
#[derive(Default)]
pub(crate) struct Reconciler {
    /// When the current round ends. A round lasts an election timeout.
    round_end: Option<Duration>,
    /// Whether a round has passed, so that every member has had time to answer this leader.
    knows_followers: bool,
    /// The name of the member that is joining, and until when the others wait for it.
    joining: Option<(String, Duration)>,
}

impl Reconciler {
    /// Returns the removal to try now.
    pub(crate) fn poll(&mut self, cx: &Context) -> Option<MembershipChange> {
        if !cx.is_leader() || desired(cx).0.is_empty() {
            *self = Self::default();
            return None;
        }
        if self.deadline().is_some_and(|at| at > cx.now) {
            return None;
        }
        self.round_end
            .replace(cx.now + cx.config.election_timeout)?;
        self.knows_followers = true;
        let id = unlisted_member(cx)?;
        assert!(
            members(cx).all(|it| it.id != id || !is_listed(cx, it)),
            "a listed member is removed only at the request of its successor"
        );
        Some(MembershipChange::Remove { id })
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.round_end
    }

    /// Lets the next member join, because a learner is becoming a voter.
    pub(crate) fn handle_promotion(&mut self) {
        self.joining = None;
    }

    /// Answers with the committed members, what the sender of the question is to them, and this member's standing.
    pub(crate) fn answer(&self, cx: &Context, request: &Question) -> Answer {
        let applied = *cx.state_machine.borrow().membership.log_id();
        let cluster = ClusterDescription {
            id: cx.config.survey.cluster_id,
            members: members(cx)
                .map(|it| (it.id, it.peer_urls.clone()))
                .collect(),
            is_initial: applied.is_none_or(|it| it.index() == 0),
        };
        Answer::Member {
            cluster,
            verdict: self.verdict(cx, request),
            standing: standing(cx).into(),
        }
    }

    /// Returns the change that a request asks for, if it is still allowed.
    pub(crate) fn handle_request(
        &mut self,
        cx: &Context,
        request: Question,
    ) -> Option<MembershipChange> {
        let change = match (request.intent, self.verdict(cx, &request)) {
            (Intent::Replace(id), JoinVerdict::MayReplace(former)) if id == former => {
                MembershipChange::Remove { id }
            }
            (Intent::Add, JoinVerdict::MayAdd) => MembershipChange::Add {
                id: request.id,
                peer_urls: request.peer_urls,
                learner: true,
            },
            _ => return None,
        };
        self.joining = Some((
            request.name,
            cx.now + JOIN_TIMEOUTS * cx.config.election_timeout,
        ));
        Some(change)
    }

    fn verdict(&self, cx: &Context, request: &Question) -> JoinVerdict {
        // A member that a force has left must not give up its data, as a removed one does. One without a name never had any.
        if left_member(cx, request.id).is_some_and(|it| !it.name.is_empty()) {
            JoinVerdict::Wait(Obstacle::ForeignData)
        } else if request.id == 0 || is_removed(cx, request.id) {
            JoinVerdict::Removed
        } else if members(cx).any(|it| it.id == request.id) {
            JoinVerdict::Added
        } else {
            self.admit(cx, request).unwrap_or_else(JoinVerdict::Wait)
        }
    }

    fn admit(&self, cx: &Context, request: &Question) -> Result<JoinVerdict, Obstacle> {
        let require = |holds: bool, otherwise| holds.then_some(()).ok_or(otherwise);
        let (list, name) = (desired(cx), request.name.as_str());
        require(cx.leader().is_some(), Obstacle::NoQuorum)?;
        require(cx.is_leader(), Obstacle::LeaderIsSilent)?;
        require(!list.0.is_empty(), Obstacle::NotManaged)?;
        require(
            !request.peer_urls.is_empty() && list.urls_of(name) == request.peer_urls,
            Obstacle::Unlisted,
        )?;
        // A new leader has heard from nobody, so it would take every member for lost.
        require(self.knows_followers, Obstacle::LeaderIsSilent)?;
        let active = cx.followers().active;
        // The request is the evidence that the former self has lost its data. Its silence only keeps a second process with the
        // same name from taking the place of one that works.
        let former = members(cx).find(|it| list.name_of(it) == Some(name));
        require(
            former.is_none_or(|it| !active.contains(&it.id)),
            Obstacle::FormerSelfIsActive,
        )?;
        let is_awaited = |(other, until): &(String, Duration)| other != name && *until > cx.now;
        // A learner in trouble is not promoted, so the others could wait for it for ever.
        let is_catching_up = |id| active.contains(&id) && notice_of(cx, id).is_none();
        let is_busy = self.joining.as_ref().is_some_and(is_awaited)
            || joining_learners(cx).any(|it| is_catching_up(it.id));
        require(!is_busy, Obstacle::OtherIsJoining)?;
        Ok(former.map_or(JoinVerdict::MayAdd, |it| JoinVerdict::MayReplace(it.id)))
    }
}

fn desired(cx: &Context) -> MemberList<'_> {
    MemberList(&cx.published.cluster.desired_list)
}

fn members(cx: &Context) -> impl Iterator<Item = &MemberInfo> {
    cx.published.committed_members.iter()
}

fn has_desired_list(cx: &Context, member: &MemberInfo) -> bool {
    let data = cx.state_machine.borrow();
    data.state
        .attributes(member.id)
        .is_some_and(|it| it.member_list == desired(cx).0)
}

/// Whether the desired list names this member.
pub(super) fn is_listed(cx: &Context, member: &MemberInfo) -> bool {
    desired(cx).name_of(member).is_some()
}

fn joining_learners(cx: &Context) -> impl Iterator<Item = &MemberInfo> {
    members(cx).filter(|it| it.is_learner && is_listed(cx, it))
}

/// The next member to remove. Silent ones go first, and the leader goes last.
fn unlisted_member(cx: &Context) -> Option<u64> {
    let (list, active) = (desired(cx), cx.followers().active);
    let unlisted = members(cx).filter(|it| list.name_of(it).is_none());
    let next =
        unlisted.min_by_key(|it| (active.contains(&it.id), !it.is_learner, it.id == cx.id))?;
    let voters = || members(cx).filter(|it| !it.is_learner);
    // The state counts only the members that have started, which after a restore may be a single one.
    let agreeing = voters().filter(|it| has_desired_list(cx, it));
    let is_agreed = is_majority(agreeing.count(), voters().count());
    // A voter that works is given up only when all listed members vote and are sound, so the quorum never depends on it.
    // They must also have been checked, or it could be the last good copy.
    let working = voters()
        .filter(|it| cx.raft.voter_ids().any(|id| id == it.id))
        .filter(|it| is_sound(cx, it.id) && !cx.published.cluster.unchecked.contains(&it.id))
        .filter_map(|it| list.name_of(it));
    let is_spare = next.is_learner
        || !active.contains(&next.id)
        || BTreeSet::from_iter(working) == list.names();
    (is_agreed && is_spare).then_some(next.id)
}
