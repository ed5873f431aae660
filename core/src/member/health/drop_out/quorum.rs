//! The leader's part: finds out which voters a quorum can count on.

use std::time::Duration;

use crate::api::command::{Absence, Request};
use crate::member::context::Context;
use crate::quorum::is_quorum;
use crate::raft::message::Notice;
use crate::raft::metrics::Progress;
use crate::state::quota::Limits;

/// How long an answer or a notice counts. It is so short that a member that has dropped out returns before the leader loses
/// its quorum.
pub(super) fn evidence_time(cx: &Context) -> Duration {
    cx.config.election_timeout / 2
}

/// What a peer has recently said about its trouble.
pub(in crate::member) fn notice_of(cx: &Context, id: u64) -> Option<Notice> {
    cx.outbox.borrow().link(id).notice_at(cx.now)
}

/// Whether a member works and has no trouble, as far as this leader knows. A notice counts for longer than an answer here.
/// Otherwise a member in trouble would seem sound for a moment after it has stopped.
pub(in crate::member) fn is_sound(cx: &Context, id: u64) -> bool {
    if id == cx.id {
        return cx.published.trouble.is_none();
    }
    let time = evidence_time(cx);
    let link = cx.outbox.borrow().link(id);
    let active = Progress::of(&cx.raft, cx.now, time).active;
    active.contains(&id) && link.notice_at(cx.now.saturating_sub(time)).is_none()
}

/// Whether the voters that answer this leader and send no notices are a quorum. The leader counts too, unless it is `excluded`.
pub(in crate::member) fn has_sound_quorum(cx: &Context, excluded: Option<u64>) -> bool {
    let active = Progress::of(&cx.raft, cx.now, evidence_time(cx)).active;
    let is_sound = |id| id == cx.id || active.contains(&id) && notice_of(cx, id).is_none();
    let counts = |id: u64| Some(id) != excluded && is_sound(id);
    let membership = cx.newest_membership();
    is_quorum(membership.membership().get_joint_config(), counts)
}

/// Keeps [`ClusterState::absent`](crate::state::cluster::ClusterState::absent) up to date, as far as it matters.
#[derive(Default)]
pub(in crate::member) struct Absences {
    is_proposed: bool,
}

impl Absences {
    pub(in crate::member) fn handle_result(&mut self) {
        self.is_proposed = false;
    }

    /// Returns the request that this leader should propose now.
    pub(crate) fn poll(&mut self, cx: &Context) -> Option<Request> {
        let data = cx.state_machine.borrow();
        let (state, recorded) = (&data.state, &data.state.cluster().absent);
        if self.is_proposed {
            return None;
        }
        let active = cx.followers().active;
        let is_absent = |id: &u64| {
            !active.contains(id) || notice_of(cx, *id).is_some_and(|it| !it.takes_entries)
        };
        let voters = data.membership.membership().voter_ids();
        let member_ids = Vec::from_iter(voters.filter(is_absent));
        let bytes = |it: Limits| [it.on_disk(), it.memory].map(|it| it.map(|it| it.bytes));
        self.is_proposed = member_ids != *recorded
            && (recorded.iter().any(|id| !member_ids.contains(id))
                || bytes(state.limits_without(&member_ids)) != bytes(state.limits()));
        self.is_proposed
            .then_some(Request::Absence(Absence { member_ids }))
    }
}
