//! Membership changes. The leader makes one change at a time and responds once it has taken effect. Other members
//! forward their clients' changes to the leader.
//!
//! A change is forwarded again only if the leader replied that it did not act on it. If leadership changes while a
//! change is pending, the client is told that the result is unknown: unlike the entry of a proposal, a membership entry
//! does not identify its client. A member reports the result of a forwarded change only after it has reached the
//! applied index that the leader had at the time, so its member list already reflects the change.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::membership_rules::{self, ClusterStatus, Rules};
use crate::api::error::{MembershipError, RequestError};
use crate::api::membership::MembershipChange;
use crate::api::response::{ClientResponse, MemberInfo};
use crate::member::context::{Client, Context, NOT_LEADER_PAUSE};
use crate::member::health::drop_out::quorum::{is_sound, notice_of};
use crate::member::kept::Kept;
use crate::member::publish::list_members;
use crate::member::{Output, Report};
use crate::raft::membership::{MembershipConfig, MembershipStep, is_unfinished, joining_voters};
use crate::raft::message::Forwarded;
use crate::raft::metrics::{self, Progress};
use crate::raft::types::LogId;

/// The queued, forwarded and running membership changes.
#[derive(Default)]
pub(crate) struct MembershipChanges {
    queue: VecDeque<ChangeRequest>,
    running: Option<Running>,
    /// The result of the running change, once raft has one.
    result: Rc<RefCell<Option<Result<(), RequestError>>>>,
    /// The log id of the last membership checked, and whether the leader has to complete it.
    checked: Option<(LogId, bool)>,
    /// No change starts before this time, because the last one failed.
    start_not_before: Duration,
    /// Changes that the leader has yet to answer, by the number of the request.
    forwarded: BTreeMap<u64, ForwardedChange>,
    /// No change is forwarded before this time, because a leader has rejected one.
    forward_not_before: Duration,
}

struct ChangeRequest {
    client: Client,
    change: MembershipChange,
    deadline: Duration,
}

/// A change that raft is making. It goes on after its client has timed out.
#[derive(Default)]
struct Running {
    client: Option<(Client, Duration)>,
    /// The learner that this change promotes without a request.
    learner: Option<u64>,
}

struct ForwardedChange {
    request: ChangeRequest,
    leader: u64,
    term: u64,
    /// The leader's applied index when it finished, and the result.
    result: Option<(u64, Result<(), RequestError>)>,
}

/// The number of changes that may wait. Further ones are rejected.
const CHANGES_MAX: usize = 256;

/// The pause after a failed change.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

impl MembershipChanges {
    /// Queues a change that a local client has requested.
    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context,
        token: u64,
        change: MembershipChange,
    ) {
        let client = Client::Local(token);
        if self.queue.len() + self.forwarded.len() >= CHANGES_MAX {
            return respond(cx, client, Err(RequestError::TooManyRequests));
        }
        self.enqueue(cx, client, change);
    }

    /// Queues a change that another member has forwarded to the leader of `term`.
    pub(crate) fn handle_forwarded(
        &mut self,
        cx: &mut Context,
        from: u64,
        number: u64,
        term: u64,
        change: MembershipChange,
    ) {
        if !cx.request_numbers.receive(from, number) {
            return;
        }
        let client = Client::Remote {
            member: from,
            number,
        };
        if let Some(error) = cx.error_for_leader_of(term) {
            return respond(cx, client, Err(error));
        }
        if self.queue.len() >= CHANGES_MAX {
            return respond(cx, client, Err(RequestError::TooManyRequests));
        }
        self.enqueue(cx, client, change);
    }

    /// Handles the leader's answer to a forwarded change. `index` is the leader's applied index.
    pub(crate) fn handle_result(
        &mut self,
        cx: &Context,
        from: u64,
        number: u64,
        index: u64,
        result: Result<(), RequestError>,
    ) {
        let forwarded = self.forwarded.get_mut(&number);
        let Some(forwarded) = forwarded.filter(|it| it.leader == from) else {
            return;
        };
        if !matches!(result, Err(RequestError::NotLeader { .. })) {
            forwarded.result.get_or_insert((index, result));
        } else if forwarded.result.is_none()
            && let Some(forwarded) = self.forwarded.remove(&number)
        {
            self.queue.push_back(forwarded.request);
            self.forward_not_before = cx.now + NOT_LEADER_PAUSE;
        }
    }

    /// Answers finished changes, and expired ones with `timeout_error`. Then starts the next change if this member is
    /// the leader, or forwards all queued changes if another member is. Returns whether it started a change.
    pub(crate) fn poll(&mut self, cx: &mut Context, timeout_error: &RequestError) -> bool {
        self.finish_running(cx);
        self.expire(cx, timeout_error);
        self.finish_forwarded(cx, timeout_error);
        if let Some(leader) = cx.leader().filter(|leader| *leader != cx.id) {
            self.forward(cx, leader);
            return false;
        }
        self.start_next(cx)
    }

    /// Starts to promote a learner without a client, if it is sound, the rules allow that and no other change runs or waits.
    /// Returns whether it has started.
    pub(crate) fn promote_learner(&mut self, cx: &Context, id: u64) -> bool {
        if !self.is_idle(cx) || !is_sound(cx, id) {
            return false;
        }
        // `poll` has run before this, and would have started to leave a joint membership.
        let membership = cx.state_machine.borrow().membership.membership().clone();
        let change = MembershipChange::Promote { id };
        let is_allowed = check(cx, &change, &membership, &cx.followers()).is_ok();
        if is_allowed {
            let (client, learner) = (None, Some(id));
            let step = MembershipStep::of(change, &membership);
            self.start(cx, step, Running { client, learner });
        }
        is_allowed
    }

    /// Starts a change that the reconciler has checked, unless another one runs or waits. Returns whether it has started.
    pub(crate) fn reconcile(&mut self, cx: &Context, change: MembershipChange) -> bool {
        let membership = cx.state_machine.borrow().membership.membership().clone();
        let starts = self.is_idle(cx) && MembershipStep::unfinished(&membership).is_none();
        if starts {
            self.start(
                cx,
                MembershipStep::of(change, &membership),
                Running::default(),
            );
        }
        starts
    }

    fn is_idle(&self, cx: &Context) -> bool {
        self.running.is_none() && self.queue.is_empty() && self.may_start(cx)
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        let running = self.running.as_mut().and_then(|it| it.client.take());
        let running = running.map(|(client, _)| client);
        let queued = self.queue.drain(..).map(|request| request.client);
        for client in running.into_iter().chain(queued) {
            respond(cx, client, Err(error.clone()));
        }
        self.close_forwarded(cx, error);
    }

    /// When the next client times out, a retry pause ends, or a follower's silence may decide a queued change. Zero if
    /// raft has finished the running change.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        if self.result.borrow().is_some() {
            return Some(Duration::ZERO);
        }
        let running = self.running.as_ref().and_then(|running| running.client);
        let forwarded = self.forwarded.values().map(|it| &it.request);
        let waiting = self.queue.iter().chain(forwarded).map(|it| it.deadline);
        let pauses = [self.start_not_before, self.forward_not_before];
        let silence = self
            .queue
            .front()
            .and_then(|_| metrics::next_inactive_at(&cx.raft, cx.now, cx.config.election_timeout));
        running
            .map(|(_, deadline)| deadline)
            .into_iter()
            .chain(waiting)
            .chain(silence)
            .chain(pauses.into_iter().filter(|until| *until > cx.now))
            .min()
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        let running = self.running.iter().filter_map(|it| Some(it.client?.0));
        let clients = self.queue.iter().map(|it| it.client).chain(running);
        let senders = clients.filter_map(Client::member);
        let receivers = self.forwarded.values().map(|it| it.leader);
        kept.add("a membership change", senders.chain(receivers));
    }

    fn enqueue(&mut self, cx: &Context, client: Client, change: MembershipChange) {
        self.queue.push_back(ChangeRequest {
            client,
            change,
            deadline: cx.request_deadline(),
        });
    }

    fn finish_running(&mut self, cx: &mut Context) {
        let Some(result) = self.result.borrow_mut().take() else {
            return;
        };
        if result.is_err() {
            self.start_not_before = cx.now + FAILURE_PAUSE;
        }
        let Some(running) = self.running.take() else {
            return;
        };
        if let (Some(id), Ok(())) = (running.learner, &result) {
            cx.output(Output::Report(Report::LearnerPromoted(id)));
        }
        if let Some((client, _)) = running.client {
            respond(cx, client, result);
        }
    }

    fn expire(&mut self, cx: &mut Context, timeout_error: &RequestError) {
        let now = cx.now;
        if let Some(running) = &mut self.running
            && let Some((client, _)) = running.client.take_if(|(_, deadline)| *deadline <= now)
        {
            respond(cx, client, Err(timeout_error.clone()));
        }
        if self.queue.iter().all(|request| request.deadline > now) {
            return;
        }
        let queue = std::mem::take(&mut self.queue).into_iter();
        let (expired, rest): (VecDeque<_>, _) = queue.partition(|request| request.deadline <= now);
        self.queue = rest;
        for request in expired {
            let error = match (request.client, cx.leader(), request.change) {
                (Client::Local(_), None, MembershipChange::Promote { .. }) => {
                    RequestError::NotLeader { leader: None }
                }
                (Client::Local(_), None, _) => RequestError::DeadlineExceeded,
                _ => timeout_error.clone(),
            };
            respond(cx, request.client, Err(error));
        }
    }

    // Changes that another member leads.

    /// Forwards the changes of clients here, and returns those of other members to them.
    fn forward(&mut self, cx: &mut Context, leader: u64) {
        if self.forward_not_before > cx.now {
            return;
        }
        let term = cx.term();
        for request in std::mem::take(&mut self.queue) {
            if let Client::Remote { .. } = request.client {
                let leader = Some(leader);
                respond(cx, request.client, Err(RequestError::NotLeader { leader }));
                continue;
            }
            let change = request.change.clone();
            let number = cx.request_numbers.take();
            let forwarded = ForwardedChange {
                request,
                leader,
                term,
                result: None,
            };
            self.forwarded.insert(number, forwarded);
            cx.send(leader, number, Forwarded::Change { term, change });
        }
    }

    /// Answers forwarded changes if this member has applied their result, if they have expired, or if a later leader makes
    /// their result unknown.
    fn finish_forwarded(&mut self, cx: &mut Context, timeout_error: &RequestError) {
        if self.forwarded.is_empty() {
            return;
        }
        let (now, applied) = (cx.now, cx.applied());
        let newest_term = cx.leader().map(|_| cx.term());
        let is_over = |_: &u64, it: &mut ForwardedChange| match &it.result {
            Some((index, _)) => *index <= applied || it.request.deadline <= now,
            None => it.request.deadline <= now || newest_term.is_some_and(|term| term > it.term),
        };
        for (_, forwarded) in self.forwarded.extract_if(.., is_over) {
            let result = match forwarded.result {
                Some((index, result)) if index <= applied => result,
                _ if forwarded.request.deadline <= now => Err(timeout_error.clone()),
                _ => Err(RequestError::LeaderChanged),
            };
            respond(cx, forwarded.request.client, result);
        }
    }

    /// This member may have been removed by a change that it has forwarded. It may never apply as much as the leader had
    /// then, so that client gets the leader's result at once. The others get the error.
    fn close_forwarded(&mut self, cx: &mut Context, error: &RequestError) {
        let own_removal = MembershipChange::Remove { id: cx.id };
        for (_, forwarded) in std::mem::take(&mut self.forwarded) {
            let ForwardedChange {
                request, result, ..
            } = forwarded;
            let result = result.filter(|_| request.change == own_removal);
            let members = match result {
                Some((index, Ok(()))) => remaining_members(cx, index).ok_or(error.clone()),
                Some((_, Err(error))) => Err(error),
                None => Err(error.clone()),
            };
            match (request.client, members) {
                (Client::Local(token), members @ Ok(_)) => {
                    cx.respond(token, members.map(ClientResponse::Members));
                }
                (client, members) => respond(cx, client, members.map(drop)),
            }
        }
    }

    // Changes that this member leads.

    fn start_next(&mut self, cx: &mut Context) -> bool {
        if self.running.is_some() || !self.has_work(cx) || !self.may_start(cx) {
            return false;
        }
        let membership = cx.state_machine.borrow().membership.membership().clone();
        if let Some(step) = MembershipStep::unfinished(&membership) {
            self.start(cx, step, Running::default());
            return true;
        }
        let followers = cx.followers();
        self.start_next_request(cx, &membership, &followers)
            || self.promote_joining_voter(cx, &membership, &followers)
    }

    fn may_start(&self, cx: &Context) -> bool {
        // A leader that has removed itself steps down soon and must start nothing else.
        let votes = cx.raft.voter_ids().any(|voter| voter == cx.id);
        if !cx.is_leader() || !votes || self.start_not_before > cx.now {
            return false;
        }
        metrics::membership_is_settled(&cx.raft, &cx.state_machine.borrow())
    }

    /// Whether a client waits, or the membership has to be completed. This runs in every step, so its result is kept.
    fn has_work(&mut self, cx: &Context) -> bool {
        let state_machine = cx.state_machine.borrow();
        let Some(log_id) = *state_machine.membership.log_id() else {
            return !self.queue.is_empty();
        };
        let check = || is_unfinished(state_machine.membership.membership());
        let (_, unfinished) = *match &mut self.checked {
            Some(checked) if checked.0 == log_id => checked,
            checked => checked.insert((log_id, check())),
        };
        unfinished || !self.queue.is_empty()
    }

    /// Starts the first allowed change, unless it has to wait for a joining voter. Rejects those before it.
    fn start_next_request(
        &mut self,
        cx: &mut Context,
        membership: &MembershipConfig,
        followers: &Progress,
    ) -> bool {
        while let Some(request) = self.queue.pop_front() {
            match check(cx, &request.change, membership, followers) {
                Err(error) => {
                    respond(cx, request.client, Err(RequestError::Membership(error)));
                }
                Ok(Allowed::Later) => {
                    self.queue.push_front(request);
                    return false;
                }
                _ => {
                    let (client, learner) = (Some((request.client, request.deadline)), None);
                    let step = MembershipStep::of(request.change, membership);
                    self.start(cx, step, Running { client, learner });
                    return true;
                }
            }
        }
        false
    }

    /// Promotes a joining voter that has caught up, even if it is in trouble. It is listed as a voter, so an operator who
    /// stops another member counts on its vote.
    fn promote_joining_voter(
        &mut self,
        cx: &Context,
        membership: &MembershipConfig,
        followers: &Progress,
    ) -> bool {
        let status = ClusterStatus {
            members: &[],
            voting: &BTreeSet::new(),
            removed: &BTreeSet::new(),
            matched: &followers.matched,
            active: &followers.active,
            leader: cx.id,
        };
        let is_ready = |id: &u64| followers.active.contains(id) && status.in_sync(*id);
        let Some(id) = joining_voters(membership).find(is_ready) else {
            return false;
        };
        let step = MembershipStep::of(MembershipChange::Promote { id }, membership);
        self.start(cx, step, Running::default());
        true
    }

    fn start(&mut self, cx: &Context, step: MembershipStep, running: Running) {
        let earlier = self.running.replace(running);
        assert!(earlier.is_none(), "one membership change runs at a time");
        let base = *cx.state_machine.borrow().membership.log_id();
        step.start(&cx.executor, cx.raft.clone(), base, Rc::clone(&self.result));
    }
}

/// When a change that the rules allow may start.
enum Allowed {
    Now,
    /// After a joining voter has caught up.
    Later,
}

/// Checks a change against the rules, with what this leader knows about its followers.
fn check(
    cx: &Context,
    change: &MembershipChange,
    membership: &MembershipConfig,
    followers: &Progress,
) -> Result<Allowed, MembershipError> {
    let view = cx.state_machine.borrow().state.view();
    // A member in trouble is not in sync, however little it lacks.
    let mut matched = followers.matched.clone();
    matched.retain(|id, _| notice_of(cx, *id).is_none());
    let status = ClusterStatus {
        members: &list_members(membership, &view.members),
        voting: &membership.voter_ids().collect(),
        removed: &view.removed,
        matched: &matched,
        active: &followers.active,
        leader: cx.id,
    };
    let rules = Rules {
        learners_max: cx.config.learners_max,
        strict: cx.config.strict_reconfiguration,
    };
    membership_rules::check(change, &status, rules)?;
    Ok(match membership_rules::must_wait(change, &status) {
        true => Allowed::Later,
        false => Allowed::Now,
    })
}

/// Answers a client here with all members, or another member with the applied index and the result.
fn respond(cx: &mut Context, client: Client, result: Result<(), RequestError>) {
    match client {
        Client::Local(token) => {
            let members = result.map(|()| Arc::clone(&cx.published.committed_members));
            cx.respond(token, members.map(ClientResponse::Members));
        }
        Client::Remote { member, number } => {
            let index = cx.applied();
            cx.send(member, number, Forwarded::ChangeResult { index, result });
        }
    }
}

/// The member list after this member's own removal, or `None` if the local log cannot tell. It can tell if it contains
/// the removal, or if it reaches `index`, the leader's applied index at the time. A shorter log that does not list this
/// member may predate its addition.
pub(crate) fn remaining_members(cx: &Context, index: u64) -> Option<Arc<[MemberInfo]>> {
    let newest = cx.newest_membership();
    let membership = newest.membership();
    let stays = membership
        .get_joint_config()
        .last()
        .is_some_and(|voters| voters.contains(&cx.id));
    let leaves = membership.voter_ids().any(|voter| voter == cx.id) && !stays;
    let is_listed = membership.get_node(&cx.id).is_some();
    let is_covered = metrics::last_log_index(&cx.raft) >= Some(index);
    if !leaves && (is_listed || !is_covered) {
        return None;
    }
    let view = cx.state_machine.borrow().state.view();
    let all = list_members(membership, &view.members).into_iter();
    Some(all.filter(|member| member.id != cx.id).collect())
}
