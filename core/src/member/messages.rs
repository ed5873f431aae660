//! Routes incoming peer messages to the protocols, and moves raft's messages and disk writes to the outputs.

use std::rc::Rc;

use super::Member;
use super::context::Context;
use super::health::availability::answer_inquiry;
use super::health::drop_out::notices;
use super::health::drop_out::quorum::notice_of;
use super::integrity::divergence::{check_append, has_other_leader};
use super::integrity::value_repair::ValueRepair;
use super::leadership::check_quorum::is_sent_by_leader;
use super::leadership::leader_transfer::LeaderTransfer;
use super::membership::member_discovery::{is_from_removed, is_removed, left_member};
use super::membership::standing::is_managed;
use super::requests::read_index;
use crate::member::{Output, Stop};
use crate::raft::message::{Body, Forwarded, Notice, PeerMessage};
use crate::raft::network::{Reply, Request};
use crate::raft::outbox::OutgoingMessage;
use crate::raft::snapshot_send::Chunk;
use crate::raft::types::{Append, Vote};
use crate::raft::{MessageKind, metrics, rpc};

/// A message whose term is further ahead than this is dropped: no real cluster has so many elections. A member keeps the
/// highest term it has seen, and there is none after the last one, so accepting such a message would end all elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Apply is far behind if it lacks more committed entries than this.
const UNAPPLIED_ENTRIES_MAX: u64 = 64;

impl Member {
    /// Handles a peer's message, unless the check of the peer's data directory id holds or drops it.
    pub(super) fn admit_message(&mut self, from: u64, directory: u64, message: PeerMessage) {
        if let Some(message) = (self.membership).admit(&mut self.cx, (from, directory), message) {
            self.handle_message(from, message);
        }
    }

    /// Handles the messages that were held until the writes up to ticket `up_to` became durable.
    pub(super) fn release_messages(&mut self, up_to: u64) {
        for (from, directory, message) in self.membership.peer_directories.handle_synced(up_to) {
            if self.is_stopped {
                return;
            }
            self.admit_message(from, directory, message);
            // Each message is checked against what the one before has done to the log.
            self.step();
        }
    }

    fn handle_message(&mut self, from: u64, message: PeerMessage) {
        // No member sends messages to itself.
        if from == self.cx.id || uses_up_terms(&self.cx, &message) || message.has_gaps() {
            return;
        }
        // The sender takes it for lost.
        if self.storage.wal_stall.is_hung(self.cx.now) && waits_for_disk(&message.body) {
            if let Body::Request(Request::Append(append)) = &message.body
                && append.vote == metrics::vote(&self.cx.raft)
                && append.vote.leader_id.voted_for == from
            {
                self.leadership
                    .election_timer
                    .handle_leader_message(&self.cx);
                if append.entries.is_empty() {
                    self.report_trouble(from, append.vote);
                } else {
                    let condition = self.condition();
                    (self.health.drop_out).send_notice(&mut self.cx, condition, from);
                    // Otherwise the leader would wait for its timeout, even after this disk has recovered.
                    let reply = Reply::Failed("the disk hangs".into());
                    self.cx.reply(from, message.call, reply);
                }
            }
            return;
        }
        // A member that receives nothing keeps sending these, and could never answer a comparison.
        if !matches!(
            message.kind(),
            MessageKind::Vote | MessageKind::ListMembers | MessageKind::Inquiry
        ) {
            self.integrity.snapshot_check.handle_message(&self.cx, from);
        }
        let PeerMessage { call, body } = message;
        match body {
            Body::Reply(reply) => self.handle_reply(from, call, reply),
            _ if left_member(&self.cx, from).is_some() => {}
            body if is_from_removed(&self.cx, from, &body) => {
                self.cx.reply(from, call, Reply::Removed)
            }
            _ if !is_removed(&self.cx, from)
                && !self.membership.member_discovery.knows(&self.cx, from) =>
            {
                self.membership.member_discovery.handle_unknown_sender(from);
            }
            body => {
                self.membership
                    .member_discovery
                    .handle_member_message(&self.cx);
                match body {
                    Body::Forwarded(forwarded) => self.handle_forwarded(from, call, forwarded),
                    Body::Request(request) => self.handle_request(from, call, request),
                    Body::Reply(_) => unreachable!("replies are handled above"),
                }
            }
        }
    }

    /// Only the receiver of a call may reply, and only once.
    fn handle_reply(&mut self, from: u64, call: u64, reply: Reply) {
        if !self.cx.outbox.borrow().is_pending(from, call) {
            return;
        }
        self.membership
            .member_discovery
            .handle_reply(&self.cx, from, &reply);
        let (cx, sample) = (&self.cx, self.cx.outbox.borrow().round_trip_of(call));
        if let Some(sample) = sample {
            cx.update_link(from, |it| it.round_trip.add(sample));
            self.leadership.election_timer.handle_round_trip(cx, sample);
        }
        let result = match reply {
            Reply::Vote(it) if !self.leadership.election_timer.handle_response(cx, &it) => {
                Err("this member yields to another candidate".into())
            }
            reply => Ok(reply),
        };
        cx.executor
            .enter(|| cx.outbox.borrow_mut().finish_call(call, result));
    }

    fn handle_request(&mut self, from: u64, call: u64, request: Request) {
        if let Request::Append(append) | Request::AppendInOrder(append) = &request
            && let Some(commit) = append.leader_commit
            && append.vote.leader_id.term >= self.cx.term()
        {
            self.health
                .availability
                .handle_leader_commit(append.vote.leader_id.term, commit.index());
        }
        let condition = self.condition();
        if self.health.drop_out.refuses(&self.cx, condition, &request) {
            let reply = Reply::Failed("this member has dropped out".into());
            self.cx.reply(from, call, reply);
            if let Request::Append(_) | Request::AppendInOrder(_) | Request::Chunk(_) = request {
                self.leadership
                    .election_timer
                    .handle_leader_message(&self.cx);
                (self.health.drop_out).send_notice(&mut self.cx, condition, from);
            }
            return;
        }
        match request {
            Request::Chunk(chunk) => return self.handle_chunk(from, call, chunk),
            Request::Values(wanted) => {
                return ValueRepair::handle_values_request(&self.cx, from, call, wanted);
            }
            Request::Snapshot(index) => {
                return self
                    .integrity
                    .value_repair
                    .handle_snapshot_request(&self.cx, from, call, index);
            }
            Request::Compare(hashes) => {
                self.integrity
                    .corruption_check
                    .handle_hashes(&self.cx, from, &hashes);
                return self.report_corruption();
            }
            Request::ListMembers => {
                return self
                    .membership
                    .member_discovery
                    .handle_members_request(&self.cx, from, call);
            }
            Request::RemovalNotice => {
                return self
                    .membership
                    .member_discovery
                    .handle_removal_notice(&self.cx, from, call);
            }
            _ => {}
        }
        let is_admitted = match &request {
            Request::Append(it) | Request::AppendInOrder(it) => self.admit_append(from, call, it),
            _ => (self.leadership).admit(&self.cx, (from, call), &request, condition.is_corrupt()),
        };
        if !is_admitted {
            return;
        }
        let cx = &self.cx;
        let handles = (cx.raft.clone(), cx.log.clone(), Rc::clone(&cx.outbox));
        rpc::serve(&cx.executor, handles, (from, call), request);
    }

    /// Returns whether raft may get this append. Otherwise the call has been handled.
    fn admit_append(&mut self, from: u64, call: u64, append: &Append) -> bool {
        let (cx, refusals) = (&self.cx, &mut self.integrity.refusals);
        if refusals.refuses(cx, (from, call), append.vote) {
            return false;
        }
        if let Err(reason) = check_append(cx, self.membership.sender(from), append) {
            let result = refusals.handle_divergence(cx, (from, call), append.vote, reason);
            result.unwrap_or_else(|reason| self.stop(reason));
            return false;
        }
        if has_other_leader(metrics::vote(&cx.raft), append.vote) {
            // This member has heard of a leader on old volumes, and has none of its entries. Raft would reject the sender
            // for the rest of the term, so a new term is needed.
            cx.raft.campaign(&cx.executor, false);
            cx.reply(
                from,
                call,
                Reply::Failed("this term has another leader".into()),
            );
            return false;
        }
        if self.leadership.handle_leader_message(cx, append.vote) && append.entries.is_empty() {
            self.report_trouble(from, append.vote);
        }
        if !append.entries.is_empty() && is_apply_congested(&self.cx) {
            let reply = Reply::Failed("too many entries wait to be applied".into());
            self.cx.reply(from, call, reply);
            return false;
        }
        true
    }

    fn handle_chunk(&mut self, from: u64, call: u64, chunk: Chunk) {
        let (cx, refusals, vote) = (&self.cx, &mut self.integrity.refusals, chunk.vote());
        if refusals.refuses(cx, (from, call), vote) {
            return;
        }
        self.leadership.handle_leader_message(cx, vote);
        let (leader, pressure) = (self.membership.sender(from), self.storage.eviction.pressure);
        (self.storage.snapshot_install)
            .handle_chunk(cx, leader, call, chunk, pressure)
            .or_else(|reason| refusals.handle_divergence(cx, (from, call), vote, reason))
            .unwrap_or_else(|reason| self.stop(reason));
    }

    /// Answers a heartbeat with what a leader must know about this member's disks.
    fn report_trouble(&mut self, leader: u64, vote: Vote) {
        let (condition, wal_stall) = (self.condition(), &self.storage.wal_stall);
        let cx = &mut self.cx;
        // Raft replies only after the pending writes. If all disks stall, the leader must still know that it is followed.
        if wal_stall.waited(cx.now) >= cx.config.heartbeat && !wal_stall.has_unsynced_vote() {
            let term = vote.leader_id.term;
            cx.send(leader, 0, Forwarded::WalStalled { term });
        }
        self.health.drop_out.send_notice(cx, condition, leader);
    }

    fn handle_forwarded(&mut self, from: u64, number: u64, forwarded: Forwarded) {
        let (cx, availability) = (&mut self.cx, &mut self.health.availability);
        let requests = &mut self.requests;
        match forwarded {
            // The sender takes them for lost.
            Forwarded::Proposals { .. } if self.health.drop_out.has_lost_files() => {}
            Forwarded::Proposals { term, proposals } => {
                requests
                    .proposals
                    .handle_forwarded(cx, from, number, term, proposals);
            }
            Forwarded::ProposalResults(results) => {
                requests.proposals.handle_results(cx, from, results)
            }
            Forwarded::ReadIndexRequest => requests.read_index.handle_request(cx, from, number),
            Forwarded::ReadIndex { term, index } => {
                (requests.read_index).handle_response(cx, from, number, Some((term, index)));
            }
            Forwarded::NoReadIndex => requests.read_index.handle_response(cx, from, number, None),
            Forwarded::LeadershipOffer { term } => {
                let may_lead = self.condition().may_lead();
                LeaderTransfer::handle_offer(&mut self.cx, from, term, may_lead);
            }
            Forwarded::LeadershipAccepted { term } => {
                (self.leadership.leader_transfer).handle_acceptance(cx, from, term)
            }
            Forwarded::LeadershipCheck { term } => {
                read_index::respond_to_quorum_check(cx, from, number, term);
            }
            Forwarded::WalStalled { term } => {
                cx.update_link(from, |it| it.stall_notices += u64::from(term == cx.term()))
            }
            Forwarded::LeadershipConfirmed { term } => {
                requests
                    .read_index
                    .handle_quorum_check_response(cx, from, number, term);
            }
            Forwarded::LeaseRequests(queries) => {
                requests.lease_requests.handle_forwarded(cx, from, queries);
                requests.confirm_lease_requests();
            }
            Forwarded::LeaseResponses(responses) => {
                requests
                    .lease_requests
                    .handle_responses(cx, from, responses);
            }
            Forwarded::Change { term, change } => {
                requests
                    .membership_changes
                    .handle_forwarded(cx, from, number, term, change);
            }
            Forwarded::ChangeResult { index, result } => {
                requests
                    .membership_changes
                    .handle_result(cx, from, number, index, result);
            }
            Forwarded::Inquiry { asked_at } => answer_inquiry(cx, from, asked_at),
            Forwarded::InquiryAnswer {
                asked_at,
                others_serve,
            } => availability.handle_answer(cx, (from, asked_at), others_serve),
            Forwarded::Notice(notice) => self.handle_notice(from, notice),
            Forwarded::Outlook { term, outlook } => {
                if self.health.drop_out.handle_outlook(cx, term, outlook) && is_managed(cx) {
                    self.stop(Stop::Retired);
                }
            }
        }
    }

    fn handle_notice(&mut self, from: u64, notice: Notice) {
        let check_quorum = &self.leadership.check_quorum;
        let Some(since) = check_quorum.led_since() else {
            return;
        };
        let outlook = notices::handle_notice(&self.cx, self.condition(), since, (from, notice));
        if notice.wants_snapshot {
            self.integrity.value_repair.send_snapshot(&self.cx, from);
        }
        if let Some((term, outlook)) = check_quorum.raft_leader_term().zip(outlook) {
            self.cx.send(from, 0, Forwarded::Outlook { term, outlook });
        }
    }

    /// Moves raft's queued disk writes and messages to the outputs.
    pub(super) fn flush_outbox(&mut self) {
        self.storage.flush_disk_ops(&mut self.cx);
        let is_silent = self.leadership.is_silent(&self.cx);
        loop {
            let next = self.cx.outbox.borrow_mut().next_message();
            let Some(OutgoingMessage { to, message }) = next else {
                break;
            };
            if is_silent && is_sent_by_leader(&message) {
                let reason = "no quorum answers this leader".into();
                self.requests.handle_unreachable(&self.cx, message, reason);
                continue;
            }
            // The receiver of a snapshot first learns its size.
            if message.chunk_number() == Some(0)
                && let Some(term) = self.leadership.check_quorum.raft_leader_term()
            {
                let outlook = notices::outlook(&self.cx, self.condition());
                self.cx.send(to, 0, Forwarded::Outlook { term, outlook });
            }
            if message.entries().is_empty()
                || notice_of(&self.cx, to).is_none_or(|it| it.takes_entries)
            {
                self.cx.output(Output::Send { to, message });
            } else {
                let reason = "that member has dropped out".into();
                self.requests.handle_unreachable(&self.cx, message, reason);
            }
        }
    }
}

/// Whether a message names a term so far ahead that no elections can have led there.
fn uses_up_terms(cx: &Context, message: &PeerMessage) -> bool {
    let own = || metrics::vote(&cx.raft).leader_id.term;
    let named = message.term();
    named.is_some_and(|term| term > own().saturating_add(TERMS_AHEAD_MAX))
}

/// Whether further entries would only pile up in memory, because apply waits for the disk or a repair, or is far behind.
fn is_apply_congested(cx: &Context) -> bool {
    let (limits, published, bytes) = (&cx.config.limits, &cx.published, cx.log.memory_bytes());
    let waits = &cx.state_machine.borrow().waits;
    let is_waiting = waits.lacks_memory() || waits.damaged.is_some();
    // A member that catches up needs its headroom for compactions, and decoded entries take several times their size.
    let is_behind = published.committed > published.applied + UNAPPLIED_ENTRIES_MAX;
    is_waiting && bytes > limits.log_bytes_held_max
        || is_behind && bytes > limits.log_bytes_max + limits.log_bytes_held_max / 8
}

/// Whether a message stays in memory until the disk of its receiver works.
fn waits_for_disk(body: &Body) -> bool {
    match body {
        Body::Request(Request::RemovalNotice | Request::Compare(_) | Request::ListMembers) => false,
        Body::Request(_) | Body::Forwarded(Forwarded::Proposals { .. }) => true,
        Body::Reply(_) | Body::Forwarded(_) => false,
    }
}
