//! Moves the membership towards the desired list, one change at a time. It runs on the leader of a cluster whose members
//! have `--initial-cluster-state auto`.
//!
//! A member is added or replaced only at its own request, which [`Joiner`](crate::survey::joiner::Joiner) makes. The leader then
//! promotes it, and removes the members that are not listed. Timeouts only choose the moment: each change is an ordinary
//! membership change, which raft makes safe.

use std::collections::BTreeSet;
use std::time::Duration;

use super::context::Context;
use super::member_discovery::{is_removed, left_member};
use crate::api::join::{
    ClusterDescription, Intent, JoinRequest, JoinResponse, MemberList, Obstacle, Verdict,
};
use crate::api::membership::MembershipChange;
use crate::api::response::MemberInfo;

/// The election timeouts for which others wait for a joining member that is not an active learner.
const JOIN_TIMEOUTS: u32 = 10;

/// What a leader remembers. A new leader starts afresh.
#[derive(Default)]
pub(super) struct Reconciler {
    /// When the current round ends, and the commit index at its start. A round lasts an election timeout.
    round: Option<(Duration, u64)>,
    /// Whether a round has passed, so that every member has had time to answer this leader.
    knows_followers: bool,
    /// The name of the member that is joining, and until when the others wait for it.
    joining: Option<(String, Duration)>,
}

impl Reconciler {
    /// Returns the promotion or removal to try now.
    pub(super) fn poll(&mut self, cx: &Context) -> Option<MembershipChange> {
        if !cx.is_leader() || desired(cx).0.is_empty() {
            *self = Self::default();
            return None;
        }
        if self.deadline().is_some_and(|at| at > cx.now) {
            return None;
        }
        let next = (cx.now + cx.config.election_timeout, cx.published.committed);
        let (_, committed) = self.round.replace(next)?;
        self.knows_followers = true;
        if let Some(id) = caught_up_learner(cx, committed) {
            self.joining = None;
            return Some(MembershipChange::Promote { id });
        }
        unlisted_member(cx).map(|id| MembershipChange::Remove { id })
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.round.map(|(end, _)| end)
    }

    /// The committed members, and what the sender of a request is to them.
    pub(super) fn response(&self, cx: &Context, request: &JoinRequest) -> JoinResponse {
        let applied = *cx.state_machine.borrow().membership.log_id();
        let cluster = ClusterDescription {
            id: cx.config.survey.cluster_id,
            members: members(cx)
                .map(|it| (it.id, it.peer_urls.clone()))
                .collect(),
            is_initial: applied.is_none_or(|it| it.index() == 0),
        };
        JoinResponse::Member(cluster, self.verdict(cx, request))
    }

    /// Returns the change that a request asks for, if it is still allowed.
    pub(super) fn handle_request(
        &mut self,
        cx: &Context,
        request: JoinRequest,
    ) -> Option<MembershipChange> {
        let change = match (request.intent, self.verdict(cx, &request)) {
            (Intent::Replace(id), Verdict::MayReplace(former)) if id == former => {
                MembershipChange::Remove { id }
            }
            (Intent::Add, Verdict::MayAdd) => MembershipChange::Add {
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

    fn verdict(&self, cx: &Context, request: &JoinRequest) -> Verdict {
        // Release 0.2.0 would give up its data if it were told that it is removed. A member without a name never had any.
        if left_member(cx, request.id).is_some_and(|it| !it.name.is_empty()) {
            Verdict::Wait(Obstacle::ForeignData)
        } else if request.id == 0 || is_removed(cx, request.id) {
            Verdict::Removed
        } else if members(cx).any(|it| it.id == request.id) {
            Verdict::Added
        } else {
            self.admit(cx, request).unwrap_or_else(Verdict::Wait)
        }
    }

    fn admit(&self, cx: &Context, request: &JoinRequest) -> Result<Verdict, Obstacle> {
        let require = |holds: bool, otherwise| holds.then_some(()).ok_or(otherwise);
        let (list, name) = (desired(cx), request.name.as_str());
        require(cx.leader().is_some(), Obstacle::NoQuorum)?;
        require(cx.is_leader(), Obstacle::LeaderIsSilent)?;
        require(!list.0.is_empty(), Obstacle::NotManaged)?;
        require(
            !request.peer_urls.is_empty() && list.urls_of(name) == request.peer_urls,
            Obstacle::Unlisted,
        )?;
        require(self.knows_followers, Obstacle::LeaderIsSilent)?;
        let active = cx.followers().active;
        let former = members(cx).find(|it| list.name_of(it) == Some(name));
        require(
            former.is_none_or(|it| !active.contains(&it.id)),
            Obstacle::FormerSelfIsActive,
        )?;
        let is_awaited = |(other, until): &(String, Duration)| other != name && *until > cx.now;
        let is_busy = self.joining.as_ref().is_some_and(is_awaited)
            || joining_learners(cx).any(|it| active.contains(&it.id));
        require(!is_busy, Obstacle::OtherIsJoining)?;
        Ok(former.map_or(Verdict::MayAdd, |it| Verdict::MayReplace(it.id)))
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

fn joining_learners(cx: &Context) -> impl Iterator<Item = &MemberInfo> {
    members(cx).filter(|it| it.is_learner && desired(cx).name_of(it).is_some())
}

/// A learner that has replicated, within one round, all that was `committed` before it (Raft thesis, section 4.2.1).
fn caught_up_learner(cx: &Context, committed: u64) -> Option<u64> {
    let followers = cx.followers();
    let mut started = joining_learners(cx)
        .filter(|it| !it.name.is_empty())
        .map(|it| it.id);
    started
        .find(|id| followers.active.contains(id) && followers.matched.get(id) >= Some(&committed))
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
    let is_agreed = 2 * agreeing.count() > voters().count();
    // A voter that works is given up only when all listed members work, so the quorum never depends on it. They
    // must also have been checked, or it could be the last good copy.
    let working = voters()
        .filter(|it| active.contains(&it.id) && !cx.published.cluster.unchecked.contains(&it.id))
        .filter_map(|it| list.name_of(it));
    let is_spare = next.is_learner
        || !active.contains(&next.id)
        || BTreeSet::from_iter(working) == list.names();
    (is_agreed && is_spare).then_some(next.id)
}
