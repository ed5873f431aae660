//! Early elections after [`Input::PeerGone`](crate::member::Input::PeerGone), the hint that the leader's process has exited.
//!
//! A follower with a hint ends its leader lease and holds ordinary pre-votes. They pass only if a majority has no lease,
//! so one false hint deposes nobody. No read and no client's lease relies on the leader lease, so false hints at a majority
//! cost an election and nothing else.

use std::time::Duration;

use super::{ElectionTimer, JITTER, State};
use crate::member::context::Context;
use crate::raft::metrics;
use crate::raft::types::{VoteRequest, VoteResponse};

/// The time between the first pre-votes of two followers.
const STAGGER: Duration = Duration::from_millis(10);
/// The least pause before a pre-vote is repeated, because the others may get their hints later. Up to [`STAGGER`] is added.
const REPEAT_PAUSE: Duration = Duration::from_millis(15);
/// How long pre-votes are repeated, unless half an election timeout is shorter.
const HURRY_MAX: Duration = Duration::from_millis(500);

/// A hint on which this follower is acting. It ends when the leader speaks, or when the vote changes.
#[derive(Clone, Copy)]
pub(super) struct CrashHint {
    /// When the leader last spoke.
    heard_at: Duration,
    /// When this member would have campaigned without the hint.
    usual_deadline: Duration,
    /// The wait for the first pre-vote.
    stagger: Duration,
    hurries_until: Duration,
}

impl ElectionTimer {
    /// Handles the hint that a peer has exited. Returns whether this member has given up its leader because of it.
    pub(crate) fn handle_peer_gone(&mut self, cx: &Context, peer: u64) -> bool {
        let hurries_until = cx.now + HURRY_MAX.min(cx.config.election_timeout / 2);
        self.gone.retain(|_, until| *until > cx.now);
        self.gone.insert(peer, hurries_until);
        let (gone, left): (Vec<u64>, Vec<u64>) = cx
            .raft
            .voter_ids()
            .partition(|id| self.gone.contains_key(id));
        // No election can succeed now. More likely, a proxy or a firewall refuses everything, and the leader lives.
        if left.len() <= gone.len() {
            if let Some(hint) = self.hint.take() {
                (self.state, self.since) = (State::Following, hint.heard_at);
            }
            return false;
        }
        let vote = metrics::vote(&cx.raft);
        let follows_peer = self.state == State::Following
            && vote.committed
            && vote.leader_id.voted_for == peer
            && vote.leader_id.term == cx.log.voted_term();
        if !follows_peer || !cx.config.pre_vote || !left.contains(&cx.id) {
            return false;
        }
        self.hint = Some(CrashHint {
            heard_at: self.since,
            usual_deadline: self.end_of_wait(cx),
            stagger: left.iter().filter(|id| **id < cx.id).map(|_| STAGGER).sum(),
            hurries_until,
        });
        self.restart(cx, State::Waiting);
        self.unleased_vote = Some(vote);
        cx.raft.end_lease(&cx.executor, vote);
        true
    }

    /// Records that a peer runs.
    pub(crate) fn handle_handshake(&mut self, peer: u64) {
        self.gone.remove(&peer);
    }

    /// The refusal of a vote or a pre-vote, if a hint was false and the leader lease holds again.
    ///
    /// openraft 0.10.2 does not renew an ended lease within the term, so any member could otherwise depose the leader.
    pub(crate) fn refusal(
        &self,
        cx: &Context,
        from: u64,
        request: &VoteRequest,
    ) -> Option<VoteResponse> {
        let vote = self
            .unleased_vote
            .filter(|it| *it == metrics::vote(&cx.raft))?;
        let is_leaders_wish = request.is_transfer || from == vote.leader_id.voted_for;
        (self.has_lease(cx) && !is_leaders_wish)
            .then(|| VoteResponse::new(vote, cx.log.last_id(), false))
    }

    /// When to campaign after this hint. If the early pre-votes fail, the next one comes when it would have without them.
    pub(super) fn hinted_deadline(&self, cx: &Context, hint: CrashHint) -> Duration {
        let pause = match self.state {
            State::Waiting => Some(hint.stagger),
            State::Campaigning => {
                Some(REPEAT_PAUSE + STAGGER * self.jitter / JITTER + self.round_trip)
            }
            State::Behind if self.since < hint.hurries_until => {
                return hint.usual_deadline.max(hint.hurries_until);
            }
            State::Following | State::Behind | State::Yielding => None,
        };
        let early = pause
            .map(|it| self.since + it)
            .filter(|at| *at < hint.hurries_until);
        early.unwrap_or_else(|| self.end_of_wait(cx).max(hint.usual_deadline))
    }
}
