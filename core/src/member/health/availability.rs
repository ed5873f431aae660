//! Availability: finds out whether this member is cut off or lags, and decides what a sick member does with its clients.
//!
//! Clients keep calling a member for as long as its connections are open. So a member that cannot serve closes them, but only
//! on evidence that the others serve. Without a quorum all members would close, and clients would back off for minutes. The
//! evidence is a peer's answer to an inquiry, which a healthy member never sends.
//!
//! Nothing here decides about data. A member that closes at the wrong moment is like one that restarts, so timeouts are
//! sufficient evidence. `docs/operating/sick-members.md` has the rules as an operator sees them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::drop_out::quorum::has_sound_quorum;
use crate::api::condition::{ClientPolicy, Condition, Reason};
use crate::member::context::Context;
use crate::quorum::is_quorum;
use crate::raft::message::Forwarded;

/// A member that is unwell asks its peers so often in an election timeout.
const INQUIRIES_PER_TIMEOUT: u32 = 4;

/// Evidence lasts for so many election timeouts, so that an election among the others does not open this member.
const EVIDENCE_TIMEOUTS: u32 = 3;

/// A member lags if it lacks committed entries and has applied none for so many election timeouts.
const LAG_TIMEOUTS: u32 = 2;

/// The part of a [`Condition`] that depends on time, on the peers and on the operator.
#[derive(Default)]
pub(crate) struct Availability {
    pub(crate) has_caught_up: bool,
    pub(crate) is_draining: bool,
    pub(crate) is_stopping: bool,
    is_cut_off: bool,
    is_lagging: bool,
    clients: ClientPolicy,
    progress: Progress,
    leaderless_since: Option<Duration>,
    /// `None` while this member is healthy.
    inquiry: Option<Inquiry>,
}

/// How this member keeps up with the commit index of its leader, in rounds as in section 4.2.1 of the Raft thesis.
#[derive(Default)]
struct Progress {
    leader_term: u64,
    leader_commit: u64,
    applied: u64,
    applied_at: Duration,
    /// `None` if this member has applied everything.
    round: Option<Round>,
    /// Whether the last round took less than an election timeout.
    was_quick: bool,
    /// Whether it took a request timeout, and was followed by another at once.
    was_too_slow: bool,
}

/// The commit index that was known when a round began.
#[derive(Clone, Copy)]
struct Round {
    index: u64,
    began: Duration,
}

/// What this member has asked and heard since it was last healthy.
struct Inquiry {
    began: Duration,
    /// When it last asked. Delays are judged only then, so that they need no timers of their own.
    asked_at: Duration,
    next_at: Duration,
    /// The time of the newest question that each peer has answered.
    answered: BTreeMap<u64, Duration>,
    others_serve: Option<Evidence>,
}

/// The times of the first and of the last question that a peer has answered with a yes. The time of an answer would not
/// do, because a member that wakes from a pause reads old answers.
#[derive(Clone, Copy)]
struct Evidence {
    first: Duration,
    last: Duration,
}

impl Availability {
    /// Records the commit index in an append, whether or not this member takes that.
    pub(crate) fn handle_leader_commit(&mut self, term: u64, index: u64) {
        let progress = &mut self.progress;
        // Heartbeats overtake the appends that wait on a narrow link.
        if term != progress.leader_term || index > progress.leader_commit {
            (progress.leader_term, progress.leader_commit) = (term, index);
        }
    }

    /// Records a peer's answer to the question that was asked at `asked_at`, unless that is too long ago to be evidence.
    pub(crate) fn handle_answer(
        &mut self,
        cx: &Context,
        (from, asked_at): (u64, Duration),
        others_serve: bool,
    ) {
        let is_current = |it: &&mut Inquiry| {
            (it.began..=it.asked_at).contains(&asked_at)
                && cx.now < asked_at + cx.config.election_timeout * EVIDENCE_TIMEOUTS
        };
        let Some(inquiry) = self.inquiry.as_mut().filter(is_current) else {
            return;
        };
        inquiry.answered.insert(from, asked_at);
        if others_serve {
            let (first, last) = (asked_at, asked_at);
            let evidence = inquiry.others_serve.get_or_insert(Evidence { first, last });
            evidence.last = evidence.last.max(asked_at);
        }
    }

    /// Asks the peers if that is due. `condition` has the findings of the other protocols, and is returned with those of this one.
    pub(crate) fn poll(&mut self, cx: &mut Context, mut condition: Condition) -> Condition {
        self.progress.update(cx);
        let is_leaderless = cx.leader().is_none();
        self.leaderless_since = is_leaderless.then(|| self.leaderless_since.unwrap_or(cx.now));
        self.is_cut_off &= is_leaderless;
        self.is_lagging = self.progress.lags_at(cx).is_some_and(|at| at <= cx.now);
        (condition.is_cut_off, condition.is_lagging) = (self.is_cut_off, self.is_lagging);
        let reason = condition.reason();
        let is_well = reason.is_none() && !is_leaderless;
        self.progress.was_quick &= is_well;
        // One that has been closed opens only when it has caught up, or its clients would come back to wait for that.
        let stays_closed = condition.is_closed() && !self.progress.is_current();
        if is_well && !stays_closed || cx.published.members.len() < 2 {
            (self.inquiry, self.clients) = (None, ClientPolicy::Serve);
            return self.complete(condition);
        }
        let inquiry = self.inquiry.get_or_insert_with(|| Inquiry::new(cx, reason));
        if inquiry.next_at <= cx.now {
            inquiry.ask(cx);
            let is_cut_off = |since| inquiry.shows_cut(cx, since);
            self.is_cut_off |= self.leaderless_since.is_some_and(is_cut_off);
            condition.is_cut_off = self.is_cut_off;
        }
        self.clients = inquiry.policy(cx, condition, self.progress.applied_at);
        self.complete(condition)
    }

    /// Adds the findings of this protocol to those of the others.
    pub(crate) fn complete(&self, condition: Condition) -> Condition {
        Condition {
            is_catching_up: !self.has_caught_up,
            is_cut_off: self.is_cut_off,
            is_lagging: self.is_lagging,
            is_draining: self.is_draining || self.is_stopping,
            clients: match condition.is_fenced || condition.awaits_majority {
                true => ClientPolicy::Close,
                false => self.clients,
            },
            ..condition
        }
    }

    /// When the peers are asked next, or this member begins to lag.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let lags_at = self.progress.lags_at(cx).filter(|_| !self.is_lagging);
        let asks_at = self.inquiry.as_ref().map(|it| it.next_at);
        lags_at.into_iter().chain(asks_at).min()
    }
}

impl Progress {
    fn update(&mut self, cx: &Context) {
        if self.applied != cx.applied() {
            (self.applied, self.applied_at) = (cx.applied(), cx.now);
        }
        let has_all = self.applied >= self.leader_commit || cx.is_leader();
        if let Some(round) = self.round.take_if(|it| has_all || self.applied >= it.index) {
            self.was_quick = cx.now - round.began < cx.config.election_timeout;
            self.was_too_slow = !has_all && cx.now - round.began >= cx.config.request_timeout;
        }
        if !has_all {
            let (index, began) = (self.leader_commit, cx.now);
            self.round.get_or_insert(Round { index, began });
        }
    }

    fn is_current(&self) -> bool {
        self.round.is_none() || self.was_quick
    }

    /// This does not depend on a leader, because a congested link makes a member lose and find that in turns.
    fn lags_at(&self, cx: &Context) -> Option<Duration> {
        let began = self.round?.began;
        if self.was_too_slow {
            return Some(began);
        }
        let stuck_at = began.max(self.applied_at) + cx.config.election_timeout * LAG_TIMEOUTS;
        // A member that is slow is still of use to a client that has no other, until its requests time out.
        Some(stuck_at.min(began + cx.config.request_timeout))
    }
}

impl Inquiry {
    /// An ordinary election or start is over before the first question. By then no peer still counts on a leader that has died.
    fn new(cx: &Context, reason: Option<Reason>) -> Self {
        let pause = match reason {
            None | Some(Reason::CatchingUp) => cx.config.election_timeout / 2,
            Some(_) => Duration::ZERO,
        };
        Self {
            began: cx.now,
            asked_at: cx.now,
            next_at: cx.now + pause,
            answered: BTreeMap::new(),
            others_serve: None,
        }
    }

    fn ask(&mut self, cx: &mut Context) {
        let (asked_at, timeout) = (cx.now, cx.config.election_timeout);
        (self.asked_at, self.next_at) = (asked_at, asked_at + timeout / INQUIRIES_PER_TIMEOUT);
        self.answered.retain(|_, at| *at + timeout > asked_at);
        self.others_serve
            .take_if(|it| it.last + timeout * EVIDENCE_TIMEOUTS <= asked_at);
        let members = cx.published.members.iter().map(|it| it.id);
        for peer in Vec::from_iter(members.filter(|id| *id != cx.id)) {
            cx.send(peer, 0, Forwarded::Inquiry { asked_at });
        }
    }

    /// Whether a member that has had no leader since that time reaches no majority, or the others have a leader.
    fn shows_cut(&self, cx: &Context, leaderless_since: Duration) -> bool {
        let timeout = cx.config.election_timeout;
        if cx.now < leaderless_since + timeout {
            return false;
        }
        let is_reached = |id| id == cx.id || self.answered.contains_key(&id);
        let is_recent = |it: Evidence| it.last >= leaderless_since + timeout / 2;
        let membership = cx.newest_membership();
        self.others_serve.is_some_and(is_recent)
            || !is_quorum(membership.membership().get_joint_config(), is_reached)
    }

    fn policy(&self, cx: &Context, condition: Condition, applied_at: Duration) -> ClientPolicy {
        // A leader never closes, so that one member of any cluster with a leader is open.
        let Some(evidence) = self.others_serve.filter(|_| !cx.is_leader()) else {
            return match condition.is_cut_off {
                true => ClientPolicy::PassOn,
                false => ClientPolicy::Serve,
            };
        };
        // A member that has only been paused catches up before the evidence has lasted this long.
        let has_lasted = evidence.last >= evidence.first + cx.config.election_timeout;
        let is_stuck = self.asked_at >= self.began.max(applied_at) + cx.config.request_timeout;
        let closes = match condition.reason() {
            // Only this member lists its alarm, so an operator must be able to reach it.
            Some(Reason::Corrupt) => false,
            _ if condition.is_closed() => true,
            Some(Reason::Fenced | Reason::AwaitsMajority | Reason::DroppedOut) => true,
            Some(Reason::CatchingUp) => has_lasted,
            Some(Reason::Stalled | Reason::CutOff | Reason::Lagging) => has_lasted && is_stuck,
            None => return ClientPolicy::Serve,
        };
        match closes {
            true => ClientPolicy::Close,
            false => ClientPolicy::PassOn,
        }
    }
}

/// Tells a peer whether the cluster serves without it, as far as this member knows.
pub(crate) fn answer_inquiry(cx: &mut Context, from: u64, asked_at: Duration) {
    let votes = || {
        let membership = cx.newest_membership();
        membership.membership().voter_ids().any(|id| id == cx.id)
    };
    let others_serve = cx.published.condition.reason().is_none()
        && cx.leader().is_some_and(|leader| match leader == cx.id {
            true => has_sound_quorum(cx, Some(from)),
            // A leader without a quorum falls silent, so a follower soon has none.
            false => leader != from && votes(),
        });
    let answer = Forwarded::InquiryAnswer {
        asked_at,
        others_serve,
    };
    cx.send(from, 0, answer);
}
