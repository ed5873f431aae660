//! Leader transfer: the leader waits until the target has nearly caught up, hands over, and responds once the target
//! leads.
//!
//! After the handover, raft accepts no more proposals in the current term. Proposals wait for the next leader.

mod offers;

use std::cmp::Reverse;
use std::time::Duration;

use self::offers::Offers;
use crate::api::error::{RequestError, TransferError};
use crate::api::response::ClientResponse;
use crate::member::context::Context;
use crate::member::health::drop_out::quorum::notice_of;
use crate::member::kept::Kept;
use crate::raft::metrics::Progress;

/// The state of leader transfers.
#[derive(Default)]
pub(crate) struct LeaderTransfer {
    requests: Vec<TransferRequest>,
    /// The term in which this leader handed over. Raft accepts no more proposals in that term.
    transferred_in: Option<u64>,
    /// This member does not resign again before this time.
    resign_not_before: Duration,
    pub(crate) offers: Offers,
}

/// A client that waits for the end of a transfer.
struct TransferRequest {
    token: u64,
    to: u64,
    deadline: Duration,
}

impl LeaderTransfer {
    /// Handles a client's request to transfer leadership to member `to`.
    pub(crate) fn handle_transfer(&mut self, cx: &mut Context, token: u64, to: u64) {
        let error = if !cx.is_leader() {
            TransferError::NotLeader
        } else if !cx.raft.voter_ids().any(|voter| voter == to) {
            TransferError::BadTransferee
        } else {
            let deadline = cx.request_deadline();
            return self.requests.push(TransferRequest {
                token,
                to,
                deadline,
            });
        };
        respond(cx, token, Err(RequestError::Transfer(error)));
    }

    /// Prepares for shutdown: if this member is the leader, it transfers leadership to the most up-to-date voter.
    pub(crate) fn handle_step_down(&mut self, cx: &mut Context, token: u64) {
        match most_up_to_date(cx).filter(|_| cx.is_leader()) {
            Some(to) => self.handle_transfer(cx, token, to),
            None => respond(cx, token, Ok(())),
        }
    }

    /// Answers transfers that have succeeded or timed out, and hands over once the most recently requested target has
    /// nearly caught up. Returns whether it handed over.
    pub(crate) fn poll(&mut self, cx: &mut Context) -> bool {
        if self.requests.is_empty() {
            return false;
        }
        let (now, leader) = (cx.now, cx.leader());
        let done = |it: &mut TransferRequest| leader == Some(it.to);
        for request in self.requests.extract_if(.., done) {
            respond(cx, request.token, Ok(()));
        }
        let expired = |it: &mut TransferRequest| it.deadline <= now;
        for request in self.requests.extract_if(.., expired) {
            let error = RequestError::Transfer(TransferError::TooLong);
            respond(cx, request.token, Err(error));
        }
        let newest = self.requests.last().map(|request| request.to);
        newest.is_some_and(|to| self.transfer(cx, to))
    }

    /// Hands over leadership on this member's own initiative, because it is corrupt or its disk has a fault. Returns
    /// whether it did. It then waits an election timeout before resigning again, since the new leader may be corrupt as
    /// well.
    pub(crate) fn resign(&mut self, cx: &Context) -> bool {
        if self.resign_not_before > cx.now {
            return false;
        }
        let transferred = most_up_to_date(cx).is_some_and(|to| self.transfer(cx, to));
        if transferred {
            self.resign_not_before = cx.now + cx.config.election_timeout;
        }
        transferred
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        for request in self.requests.drain(..) {
            respond(cx, request.token, Err(error.clone()));
        }
    }

    /// When the next client times out.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.requests.iter().map(|request| request.deadline).min()
    }

    /// Whether this leader handed over in this term.
    pub(crate) fn has_transferred(&self, term: u64) -> bool {
        self.transferred_in == Some(term)
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("a leader transfer", self.requests.iter().map(|it| it.to));
    }

    /// Hands leadership over if the target is close. Once per term: a transfer cannot be taken back.
    fn transfer(&mut self, cx: &Context, to: u64) -> bool {
        if !cx.is_leader()
            || self.has_transferred(cx.term())
            || !stays_voter(cx, to)
            || !is_close(cx, to)
        {
            return false;
        }
        // The target is close, so it can win the election at once. Raft's own rules keep that election safe.
        self.transferred_in = Some(cx.term());
        cx.raft.transfer_leader(&cx.executor, to);
        true
    }
}

/// The other active voter with the longest log, if possible without trouble. Among equals, one that has answered a
/// recent heartbeat comes first, because a member that has just stopped is still active. Then the lowest id decides.
fn most_up_to_date(cx: &Context) -> Option<u64> {
    let followers = cx.followers();
    let recent = Progress::of(&cx.raft, cx.now, cx.config.heartbeat * 2).active;
    let others = cx.raft.voter_ids().filter(|id| *id != cx.id);
    others
        .filter(|id| followers.active.contains(id) && stays_voter(cx, *id))
        .filter_map(|id| {
            Some((
                notice_of(cx, id).is_none(),
                *followers.matched.get(&id)?,
                recent.contains(&id),
                Reverse(id),
            ))
        })
        .max()
        .map(|(.., Reverse(id))| id)
}

/// Whether a member still votes after the current membership change. A transfer to any other may never end, because its
/// removal can leave no other voter to campaign.
fn stays_voter(cx: &Context, id: u64) -> bool {
    let newest = cx.newest_membership();
    let next = newest.membership().get_joint_config().last();
    next.is_some_and(|voters| voters.contains(&id))
}

/// Whether a member is active and lacks few entries and few bytes of the leader's log.
fn is_close(cx: &Context, id: u64) -> bool {
    let followers = cx.followers();
    let Some(&matched) = followers.matched.get(&id) else {
        return false;
    };
    let last = followers.matched.get(&cx.id).copied().unwrap_or(matched);
    let limits = &cx.config.limits;
    let too_many_bytes = cx.log.last_over_size(limits.transfer_bytes);
    followers.active.contains(&id)
        && last.saturating_sub(matched) <= limits.transfer_entries
        && cx.log.holds(matched + 1)
        && too_many_bytes.is_none_or(|index| index <= matched)
}

fn respond(cx: &mut Context, token: u64, result: Result<(), RequestError>) {
    cx.respond(token, result.map(|()| ClientResponse::LeaderTransferred));
}
