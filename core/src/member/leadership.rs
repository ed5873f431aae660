//! The protocols that decide who leads.

pub(super) mod check_quorum;
pub(super) mod election_timer;
pub(super) mod leader_transfer;

use check_quorum::CheckQuorum;
use election_timer::ElectionTimer;
use leader_transfer::LeaderTransfer;

use super::context::Context;
use super::{Output, Report};
use crate::raft::metrics;
use crate::raft::network::{Reply, Request};
use crate::raft::types::Vote;

pub(super) struct LeadershipProtocols {
    pub(super) check_quorum: CheckQuorum,
    pub(super) election_timer: ElectionTimer,
    pub(super) leader_transfer: LeaderTransfer,
}

impl LeadershipProtocols {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            check_quorum: CheckQuorum::default(),
            election_timer: ElectionTimer::new(cx),
            leader_transfer: LeaderTransfer::default(),
        }
    }

    /// Records that a peer has opened a connection.
    pub(super) fn handle_handshake(&mut self, cx: &Context, from: u64) {
        self.election_timer.handle_handshake(from);
        if cx.is_leader() {
            // A member that has restarted would otherwise wait for the end of the pause in its replication.
            cx.raft.reset_backoff(&cx.executor, from);
        }
    }

    /// Handles the hint that a peer has exited.
    pub(super) fn handle_peer_gone(&mut self, cx: &mut Context, peer: u64) {
        self.leader_transfer.offers.handle_gone(peer);
        if self.election_timer.handle_peer_gone(cx, peer) {
            cx.output(Output::Report(Report::LeaderGone(peer)));
        }
    }

    /// Records a message from the leader with this vote. Returns false if that leader is deposed.
    pub(super) fn handle_leader_message(&mut self, cx: &Context, vote: Vote) -> bool {
        let is_current = vote.committed && vote >= metrics::vote(&cx.raft);
        if is_current {
            self.check_quorum
                .handle_leader_message(cx, vote.leader_id.term);
            self.election_timer.handle_leader_message(cx);
        }
        is_current
    }

    /// Returns whether raft may get this request, as far as elections are concerned. Otherwise the call has been handled.
    pub(super) fn admit(
        &mut self,
        cx: &Context,
        (from, call): (u64, u64),
        request: &Request,
        is_corrupt: bool,
    ) -> bool {
        let timer = &mut self.election_timer;
        if let Request::Vote(ballot) | Request::PreVote(ballot) = request
            && let Some(refusal) = timer.refusal(cx, from, ballot)
        {
            cx.reply(from, call, Reply::Vote(refusal));
            return false;
        }
        match request {
            // A corrupt member does not accept leadership. The old leader is silent now, so a sound member gets elected.
            Request::Transfer(_) if is_corrupt => return false,
            Request::Transfer(_) => timer.handle_transfer(cx),
            Request::PreVote(ballot) => timer.handle_pre_vote(cx, from, ballot),
            _ => {}
        }
        true
    }

    /// Whether raft's messages as a leader must be withheld, because no quorum answers. During a transfer the target needs
    /// the rest of the log.
    pub(super) fn is_silent(&self, cx: &Context) -> bool {
        self.check_quorum.is_silent(cx) && !self.leader_transfer.has_transferred(cx.term())
    }

    /// Whether this leader has heard from its followers, and should now record those that are absent.
    pub(super) fn may_record_absences(&self, cx: &Context) -> bool {
        let Some(since) = self.check_quorum.led_since().filter(|_| cx.is_leader()) else {
            return false;
        };
        let is_due = match self.check_quorum.next_heartbeat() {
            Some(_) => {
                self.check_quorum.is_at_heartbeat(cx)
                    && cx.now >= since + cx.config.election_timeout
            }
            None => !cx.published.cluster.absent.is_empty(),
        };
        is_due && !self.leader_transfer.has_transferred(cx.term())
    }
}
