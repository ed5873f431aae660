//! The election timer: decides when this member campaigns (§3.4 and §9 of the raft dissertation).
//!
//! The first attempt comes soon after the leader has fallen silent. Later ones leave time for the measured round trip.
//!
//! If messages take longer than the timers of two members differ, both would win their pre-votes and then split the vote. So a
//! member yields to a rival's pre-vote, unless it is already campaigning and ranks higher. It yields only once until there is a new
//! leader, because the rival may be unable to win, and an old leader without a quorum is silent only for a short time.

mod crash_hint;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

use self::crash_hint::CrashHint;
use crate::member::context::Context;
use crate::raft::metrics;
use crate::raft::openraft_config::LEADER_LEASE_PERMILLE;
use crate::raft::types::{Vote, VoteRequest, VoteResponse};

// These four times are in thousandths of an election timeout.

/// The least wait after a message from a leader. The other followers grant no vote before their leases have ended.
const AFTER_LEADER: u32 = LEADER_LEASE_PERMILLE + 50;
/// The least wait after any other event.
const AFTER_ATTEMPT: u32 = 500;
/// The most that is added to each wait at random.
const JITTER: u32 = 250;
/// A member whose log is behind leaves the others time for their attempts.
const WHEN_BEHIND: u32 = 2000;

pub(crate) struct ElectionTimer {
    state: State,
    /// When the current wait began.
    since: Duration,
    /// Whether this member was allowed to campaign at the last poll.
    is_armed: bool,
    /// Whether it has yielded to a rival since the current leader was elected.
    has_yielded: bool,
    /// The durable vote at the last poll.
    vote: Option<Vote>,
    /// The latest round trip to any peer.
    round_trip: Duration,
    /// The random part of the current wait, which is below [`JITTER`].
    jitter: u32,
    rng: Xoshiro256PlusPlus,
    hint: Option<CrashHint>,
    /// The peers that seem to have exited, and until when that counts.
    gone: BTreeMap<u64, Duration>,
    /// The vote whose lease a hint has ended in openraft.
    unleased_vote: Option<Vote>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Following,
    /// It has just started or voted, or its leader is handing over or has exited.
    Waiting,
    Campaigning,
    /// A voter has answered its campaign with a longer log.
    Behind,
    /// It lets a rival campaign, and ignores the votes for itself.
    Yielding,
}

impl ElectionTimer {
    pub(crate) fn new(cx: &Context) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(!cx.config.seed);
        Self {
            state: State::Waiting,
            since: cx.now,
            is_armed: false,
            has_yielded: false,
            vote: None,
            round_trip: Duration::ZERO,
            jitter: rng.next_u32() % JITTER,
            rng,
            hint: None,
            gone: BTreeMap::new(),
            unleased_vote: None,
        }
    }

    /// Records a message from the current leader.
    pub(crate) fn handle_leader_message(&mut self, cx: &Context) {
        (self.state, self.since) = (State::Following, cx.now);
        // A false hint must not use up the one time that this member yields.
        self.has_yielded &= self.hint.take().is_none();
    }

    /// Records that the leader is handing over, and sends no more heartbeats.
    pub(crate) fn handle_transfer(&mut self, cx: &Context) {
        self.hint = None;
        self.restart(cx, State::Waiting);
    }

    pub(crate) fn handle_round_trip(&mut self, cx: &Context, sample: Duration) {
        self.round_trip = sample.min(cx.config.election_timeout);
    }

    /// Yields to the sender of a pre-vote if it ranks high enough. Candidates rank by their logs, and then by their ids.
    pub(crate) fn handle_pre_vote(&mut self, cx: &Context, from: u64, request: &VoteRequest) {
        let (own, rival) = (cx.log.last_id(), request.last_log_id);
        let is_ahead = match self.state {
            // A follower whose leader is alive refuses the pre-vote, so it has nobody to make way for.
            _ if self.has_lease(cx) => false,
            // Of two candidates exactly one yields, because they order each other in the same way.
            State::Campaigning => (rival, from) > (own, cx.id),
            _ => rival >= own,
        };
        // A pre-vote for a term in which this member has voted comes from a campaign that is over.
        if is_ahead
            && self.is_armed
            && !self.has_yielded
            && request.vote.leader_id.term > cx.log.voted_term()
        {
            self.has_yielded = true;
            self.restart(cx, State::Yielding);
        }
    }

    /// Returns whether raft should get this response to a vote or a pre-vote.
    pub(crate) fn handle_response(&mut self, cx: &Context, response: &VoteResponse) -> bool {
        if self.state == State::Campaigning && response.last_log_id > cx.log.last_id() {
            self.state = State::Behind;
        }
        self.state != State::Yielding || !response.vote_granted
    }

    /// Begins a campaign if one is due, and returns whether it has. Raft ignores that on a learner.
    pub(crate) fn poll(&mut self, cx: &Context, may_campaign: bool) -> bool {
        self.is_armed = may_campaign;
        if !may_campaign {
            return false;
        }
        // A new vote starts a new wait: a leader was elected, this member has passed its pre-vote and now asks for votes, or it
        // has voted for another. A member that is behind keeps its longer wait until there is a leader.
        let vote = metrics::vote(&cx.raft);
        if self.vote.replace(vote).is_some_and(|it| it != vote) {
            self.hint = None;
            self.has_yielded &= !vote.committed;
            self.restart(
                cx,
                match self.state {
                    _ if vote.committed => State::Following,
                    State::Behind => State::Behind,
                    _ if vote.leader_id.voted_for == cx.id => State::Campaigning,
                    _ => State::Waiting,
                },
            );
        }
        // Otherwise the wait goes on. At its end this member campaigns, whatever its state was.
        if self.deadline(cx) > Some(cx.now) {
            return false;
        }
        self.restart(cx, State::Campaigning);
        cx.raft.campaign(&cx.executor, cx.config.pre_vote);
        true
    }

    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        self.is_armed.then(|| match self.hint {
            Some(hint) => self.hinted_deadline(cx, hint),
            None => self.end_of_wait(cx),
        })
    }

    fn end_of_wait(&self, cx: &Context) -> Duration {
        // One to three round trips, so that distant candidates start far enough apart to hear of each other.
        let round_trips = || self.round_trip * (JITTER + 2 * self.jitter) / JITTER;
        self.since
            + match self.state {
                State::Following => permille(cx, AFTER_LEADER + self.jitter),
                State::Behind => permille(cx, WHEN_BEHIND + self.jitter) + round_trips(),
                _ => permille(cx, AFTER_ATTEMPT + self.jitter) + round_trips(),
            }
    }

    fn has_lease(&self, cx: &Context) -> bool {
        self.state == State::Following && cx.now < self.since + permille(cx, LEADER_LEASE_PERMILLE)
    }

    fn restart(&mut self, cx: &Context, state: State) {
        (self.state, self.since, self.jitter) = (state, cx.now, self.rng.next_u32() % JITTER);
    }
}

fn permille(cx: &Context, thousandths: u32) -> Duration {
    cx.config.election_timeout * thousandths / 1000
}
