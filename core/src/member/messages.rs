//! Routes incoming peer messages to the protocols, and moves raft's messages and disk writes to the outputs.

use std::rc::Rc;

use super::Member;
use super::cluster::availability::answer_inquiry;
use super::cluster::check_quorum::is_sent_by_leader;
use super::cluster::divergence::{Leader, check_append, has_other_leader};
use super::cluster::member_discovery::{is_from_removed, is_removed, left_member};
use super::context::Context;
use super::requests::read_index;
use super::storage::value_repair::ValueRepair;
use crate::member::{Output, Report, Stop};
use crate::raft::disk_op::DiskOp;
use crate::raft::message::{Body, Forwarded, PeerMessage};
use crate::raft::network::{Reply, Request};
use crate::raft::outbox::OutgoingMessage;
use crate::raft::snapshot_send::Chunk;
use crate::raft::types::{Append, Vote};
use crate::raft::{MessageKind, metrics, rpc};
use crate::storage::directories::Directories;

/// A message whose term is further ahead than this is dropped: no real cluster has so many elections. A member keeps the
/// highest term it has seen, and there is none after the last one, so accepting such a message would end all elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// Apply is far behind if it lacks more committed entries than this.
const UNAPPLIED_ENTRIES_MAX: u64 = 64;

impl Member {
    /// Handles the handshake of a connection that another member has opened.
    pub(super) fn handle_handshake(
        &mut self,
        (from, directory): (u64, u64),
        known: Directories,
        version: u32,
    ) {
        let is_member = |cx: &Context, id| self.cluster.member_discovery.knows(cx, id);
        let directories = &mut self.cluster.peer_directories;
        if let Err(last) =
            directories.handle_handshake(&mut self.cx, (from, directory), known, is_member)
        {
            return self.stop(last);
        }
        self.cluster.election_timer.handle_handshake(from);
        self.cluster
            .attributes
            .handle_handshake(&self.cx, from, version);
        if self.cx.is_leader() {
            // A member that has restarted would otherwise wait for the end of the pause in its replication.
            self.cx.raft.reset_backoff(&self.cx.executor, from);
        }
        self.stop_if_outgrown(from, false);
    }

    pub(super) fn handle_peer_gone(&mut self, peer: u64) {
        self.requests.leader_transfer.offers.handle_gone(peer);
        if self.cluster.election_timer.handle_peer_gone(&self.cx, peer) {
            self.cx.output(Output::Report(Report::LeaderGone(peer)));
        }
    }

    /// Handles a peer's message, unless the check of the peer's data directory id holds or drops it.
    pub(super) fn admit_message(&mut self, from: u64, directory: u64, message: PeerMessage) {
        let is_member = |cx: &Context, id| self.cluster.member_discovery.knows(cx, id);
        let directories = &mut self.cluster.peer_directories;
        if let Some(message) =
            directories.admit(&mut self.cx, (from, directory), message, is_member)
        {
            self.handle_message(from, message);
        }
    }

    /// Handles the messages that were held until the writes up to ticket `up_to` became durable.
    pub(super) fn release_messages(&mut self, up_to: u64) {
        for (from, directory, message) in self.cluster.peer_directories.handle_synced(up_to) {
            if self.is_stopped {
                return;
            }
            self.admit_message(from, directory, message);
            // Each message is checked against what the one before has done to the log.
            self.step();
        }
    }

    /// Adopts the data directory ids from the replicated state if the members have changed.
    pub(super) fn poll_peer_directories(&mut self) {
        if self.is_stopped
            || !std::mem::take(&mut self.cx.state_machine.borrow_mut().members_changed)
        {
            return;
        }
        let is_member = |cx: &Context, id| self.cluster.member_discovery.knows(cx, id);
        match self
            .cluster
            .peer_directories
            .handle_state(&mut self.cx, is_member)
        {
            Ok(()) => self.flush_outbox(),
            Err(last) => self.stop(last),
        }
    }

    fn handle_message(&mut self, from: u64, message: PeerMessage) {
        // No member sends messages to itself.
        if from == self.cx.id || self.uses_up_terms(&message) || message.has_gaps() {
            return;
        }
        // The sender takes it for lost.
        if self.storage.wal_stall.is_hung(self.cx.now) && waits_for_disk(&message.body) {
            if let Body::Request(Request::Append(append)) = &message.body
                && append.vote == metrics::vote(&self.cx.raft)
                && append.vote.leader_id.voted_for == from
            {
                self.cluster.election_timer.handle_leader_message(&self.cx);
                self.report_stall(from, append);
                self.send_notice(from);
                // Otherwise the leader would wait for its timeout, even after this disk has recovered.
                if !append.entries.is_empty() {
                    let reply = Reply::Failed("the disk hangs".into());
                    self.cx.outbox.borrow_mut().reply(from, message.call, reply);
                }
            }
            return;
        }
        // A member that receives nothing keeps sending these, and could never answer a comparison.
        if !matches!(
            message.kind(),
            MessageKind::Vote | MessageKind::ListMembers | MessageKind::Inquiry
        ) {
            self.cluster.snapshot_check.handle_message(&self.cx, from);
        }
        let PeerMessage { call, body } = message;
        match body {
            Body::Reply(reply) => self.handle_reply(from, call, reply),
            _ if left_member(&self.cx, from).is_some() => {}
            body if is_from_removed(&self.cx, from, &body) => {
                let mut outbox = self.cx.outbox.borrow_mut();
                outbox.reply(from, call, Reply::Removed);
            }
            _ if !is_removed(&self.cx, from)
                && !self.cluster.member_discovery.knows(&self.cx, from) =>
            {
                self.cluster.member_discovery.handle_unknown_sender(from);
            }
            body => {
                self.cluster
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
        self.cluster
            .member_discovery
            .handle_reply(&self.cx, from, &reply);
        let (cx, sample) = (&self.cx, self.cx.outbox.borrow().round_trip_of(call));
        if let Some(sample) = sample {
            cx.update_link(from, |it| it.round_trip.add(sample));
            self.cluster.election_timer.handle_round_trip(cx, sample);
        }
        let result = match reply {
            Reply::Vote(it) if !self.cluster.election_timer.handle_response(cx, &it) => {
                Err("this member yields to another candidate".into())
            }
            reply => Ok(reply),
        };
        cx.executor
            .enter(|| cx.outbox.borrow_mut().finish_call(call, result));
    }

    /// Records a message from the leader with this vote. Returns false if that leader is deposed.
    fn handle_leader_message(&mut self, vote: Vote) -> bool {
        let is_current = vote.committed && vote >= metrics::vote(&self.cx.raft);
        if is_current {
            self.cluster
                .check_quorum
                .handle_leader_message(&self.cx, vote.leader_id.term);
            self.cluster.election_timer.handle_leader_message(&self.cx);
        }
        is_current
    }

    /// Raft replies only after the pending writes. If all disks stall, the leader must still know that it is followed.
    fn report_stall(&mut self, leader: u64, append: &Append) {
        if append.entries.is_empty()
            && self.storage.wal_stall.waited(self.cx.now) >= self.cx.config.heartbeat
            && !self.storage.wal_stall.has_unsynced_vote()
        {
            let term = append.vote.leader_id.term;
            self.cx.send(leader, 0, Forwarded::WalStalled { term });
        }
    }

    fn handle_request(&mut self, from: u64, call: u64, request: Request) {
        if let Request::Append(append) | Request::AppendInOrder(append) = &request
            && let Some(commit) = append.leader_commit
            && append.vote.leader_id.term >= self.cx.term()
        {
            self.cluster
                .availability
                .handle_leader_commit(append.vote.leader_id.term, commit.index());
        }
        if self.refuses_in_trouble((from, call), &request) {
            return;
        }
        match request {
            Request::Chunk(chunk) => return self.handle_chunk(from, call, chunk),
            Request::Values(wanted) => {
                return ValueRepair::handle_values_request(&self.cx, from, call, wanted);
            }
            Request::Snapshot(index) => {
                return self
                    .storage
                    .value_repair
                    .handle_snapshot_request(&self.cx, from, call, index);
            }
            Request::Compare(hashes) => {
                self.cluster
                    .corruption_check
                    .handle_hashes(&self.cx, from, &hashes);
                return self.report_corruption();
            }
            Request::ListMembers => {
                return self
                    .cluster
                    .member_discovery
                    .handle_members_request(&self.cx, from, call);
            }
            Request::RemovalNotice => {
                return self
                    .cluster
                    .member_discovery
                    .handle_removal_notice(&self.cx, from, call);
            }
            _ if !self.admit_election(from, call, &request) => return,
            _ => {}
        }
        if let Request::Append(append) | Request::AppendInOrder(append) = &request {
            if !self.admit_append(from, call, append) {
                return;
            }
            if self.handle_leader_message(append.vote) {
                self.report_stall(from, append);
                if append.entries.is_empty() {
                    self.send_notice(from);
                }
            }
            if !append.entries.is_empty() && self.is_apply_congested() {
                let reply = Reply::Failed("too many entries wait to be applied".into());
                return self.cx.outbox.borrow_mut().reply(from, call, reply);
            }
        }
        let cx = &self.cx;
        let handles = (cx.raft.clone(), cx.log.clone(), Rc::clone(&cx.outbox));
        rpc::serve(&cx.executor, handles, (from, call), request);
    }

    /// Returns whether raft may get this request, as far as elections are concerned. Otherwise the call has been handled.
    fn admit_election(&mut self, from: u64, call: u64, request: &Request) -> bool {
        let (cx, timer) = (&self.cx, &mut self.cluster.election_timer);
        if let Request::Vote(ballot) | Request::PreVote(ballot) = request
            && let Some(refusal) = timer.refusal(cx, from, ballot)
        {
            cx.outbox
                .borrow_mut()
                .reply(from, call, Reply::Vote(refusal));
            return false;
        }
        match request {
            // A corrupt member does not accept leadership. The old leader is silent now, so a sound member gets elected.
            Request::Transfer(_) if self.cluster.corruption_check.is_corrupt() => return false,
            Request::Transfer(_) => timer.handle_transfer(cx),
            Request::PreVote(ballot) => timer.handle_pre_vote(cx, from, ballot),
            _ => {}
        }
        true
    }

    /// Returns whether raft may get this append. Otherwise the call has been handled.
    fn admit_append(&mut self, from: u64, call: u64, append: &Append) -> bool {
        if self.refuses((from, append.vote), call) {
            return false;
        }
        if let Err(last) = check_append(&self.cx, self.sender(from), append) {
            self.handle_divergence((from, append.vote), call, last);
            return false;
        }
        if has_other_leader(metrics::vote(&self.cx.raft), append.vote) {
            // This member has heard of a leader on old volumes, and has none of its entries. Raft would reject the sender
            // for the rest of the term, so a new term is needed.
            self.cx.raft.campaign(&self.cx.executor, false);
            let reply = Reply::Failed("this term has another leader".into());
            self.cx.outbox.borrow_mut().reply(from, call, reply);
            return false;
        }
        true
    }

    /// Whether further entries would only pile up in memory, because apply waits for the disk or a repair, or is far behind.
    fn is_apply_congested(&self) -> bool {
        let (limits, published, bytes) = (
            &self.cx.config.limits,
            &self.cx.published,
            self.cx.log.memory_bytes(),
        );
        let waits = &self.cx.state_machine.borrow().waits;
        let is_waiting = waits.lacks_memory() || waits.damaged.is_some();
        // A member that catches up needs its headroom for compactions, and decoded entries take several times their size.
        let is_behind = published.committed > published.applied + UNAPPLIED_ENTRIES_MAX;
        is_waiting && bytes > limits.log_bytes_held_max
            || is_behind && bytes > limits.log_bytes_max + limits.log_bytes_held_max / 8
    }

    fn handle_chunk(&mut self, from: u64, call: u64, chunk: Chunk) {
        let vote = chunk.vote();
        if self.refuses((from, vote), call) {
            return;
        }
        self.handle_leader_message(vote);
        let (cx, leader) = (&self.cx, self.sender(from));
        if let Err(last) = self.storage.snapshot_install.handle_chunk(
            cx,
            leader,
            call,
            chunk,
            self.storage.eviction.pressure,
        ) {
            self.handle_divergence((from, vote), call, last);
        }
    }

    /// Stops this member if it disagrees with the leader about both a state hash and some member's data directory id. A
    /// member that lost its data may vote twice in one term, so that different entries get the same term and index.
    /// Only the hashes reveal this.
    pub(super) fn check_leader_hash(&mut self) {
        let Some(leader) = self.cx.leader().filter(|_| !self.is_stopped) else {
            return;
        };
        let comparison = self.cluster.corruption_check.comparisons().get(&leader);
        if let Some(index) = comparison.filter(|it| !it.is_equal).map(|it| it.index)
            && let Some(member) = self.sender(leader).disputed
        {
            self.stop(Stop::Disputed {
                leader,
                index,
                member,
            });
        }
    }

    fn sender(&self, id: u64) -> Leader {
        Leader {
            id,
            disputed: self.cluster.peer_directories.disputed_with(id),
        }
    }

    fn handle_forwarded(&mut self, from: u64, number: u64, forwarded: Forwarded) {
        let (cx, availability) = (&mut self.cx, &mut self.cluster.availability);
        match forwarded {
            // The sender takes them for lost.
            Forwarded::Proposals { .. } if self.cluster.drop_out.has_lost_files() => {}
            Forwarded::Proposals { term, proposals } => {
                self.requests
                    .proposals
                    .handle_forwarded(cx, from, number, term, proposals);
            }
            Forwarded::ProposalResults(results) => {
                self.requests.proposals.handle_results(cx, from, results)
            }
            Forwarded::ReadIndexRequest => {
                self.requests.read_index.handle_request(cx, from, number)
            }
            Forwarded::ReadIndex { term, index } => {
                let response = Some((term, index));
                self.requests
                    .read_index
                    .handle_response(cx, from, number, response);
            }
            Forwarded::NoReadIndex => self
                .requests
                .read_index
                .handle_response(cx, from, number, None),
            Forwarded::LeadershipOffer { term } => self.handle_offer(from, term),
            Forwarded::LeadershipAccepted { term } => self.handle_acceptance(from, term),
            Forwarded::LeadershipCheck { term } => {
                read_index::respond_to_quorum_check(cx, from, number, term);
            }
            Forwarded::WalStalled { term } => {
                cx.update_link(from, |it| it.stall_notices += u64::from(term == cx.term()))
            }
            Forwarded::LeadershipConfirmed { term } => {
                self.requests
                    .read_index
                    .handle_quorum_check_response(cx, from, number, term);
            }
            Forwarded::LeaseRequests(queries) => {
                self.requests
                    .lease_requests
                    .handle_forwarded(cx, from, queries);
                self.confirm_lease_requests();
            }
            Forwarded::LeaseResponses(responses) => {
                self.requests
                    .lease_requests
                    .handle_responses(cx, from, responses);
            }
            Forwarded::Change { term, change } => {
                self.requests
                    .membership_changes
                    .handle_forwarded(cx, from, number, term, change);
            }
            Forwarded::ChangeResult { index, result } => {
                self.requests
                    .membership_changes
                    .handle_result(cx, from, number, index, result);
            }
            Forwarded::Inquiry { asked_at } => answer_inquiry(cx, from, asked_at),
            Forwarded::InquiryAnswer {
                asked_at,
                others_serve,
            } => availability.handle_answer(cx, (from, asked_at), others_serve),
            Forwarded::Notice(notice) => self.handle_notice(from, notice),
            Forwarded::Outlook { term, outlook } => self.handle_outlook(term, outlook),
        }
    }

    /// Whether a message names a term so far ahead that no elections can have led there.
    fn uses_up_terms(&self, message: &PeerMessage) -> bool {
        let own = || metrics::vote(&self.cx.raft).leader_id.term;
        let named = message.term();
        named.is_some_and(|term| term > own().saturating_add(TERMS_AHEAD_MAX))
    }

    /// Handles a message that may or may not have been delivered. Read index requests are resent after a pause.
    /// Forwarded proposals are not, because they must never be proposed twice.
    pub(super) fn handle_unreachable(&mut self, message: PeerMessage, reason: String) {
        match message.body {
            Body::Request(_) => self.cx.executor.enter(|| {
                let mut outbox = self.cx.outbox.borrow_mut();
                outbox.finish_call(message.call, Err(reason));
            }),
            Body::Forwarded(Forwarded::ReadIndexRequest | Forwarded::LeadershipCheck { .. }) => {
                self.requests
                    .read_index
                    .handle_unreachable(&self.cx, message.call);
            }
            Body::Reply(_) | Body::Forwarded(_) => {}
        }
    }

    /// Moves raft's queued disk writes and messages to the outputs.
    pub(super) fn flush_outbox(&mut self) {
        loop {
            let disk_op = self.cx.outbox.borrow_mut().next_disk();
            let Some(disk_op) = disk_op else { break };
            if let DiskOp::Write {
                ticket,
                records,
                sync,
            } = &disk_op
            {
                let bytes = records.iter().map(|record| record.encoded_len() as u64);
                self.storage.checkpoints.handle_wal_write(bytes.sum());
                if *sync && !records.is_empty() {
                    self.storage
                        .wal_stall
                        .handle_write(self.cx.now, *ticket, records);
                }
            }
            self.cx.output(Output::Disk(disk_op));
        }
        // During a transfer the target needs the rest of the log.
        let is_transferring = self
            .requests
            .leader_transfer
            .has_transferred(self.cx.term());
        let is_silent = self.cluster.check_quorum.is_silent(&self.cx) && !is_transferring;
        loop {
            let next = self.cx.outbox.borrow_mut().next_message();
            let Some(OutgoingMessage { to, message }) = next else {
                break;
            };
            if is_silent && is_sent_by_leader(&message) {
                self.handle_unreachable(message, "no quorum answers this leader".into());
            } else if self.prepare_sending(to, &message) {
                self.cx.output(Output::Send { to, message });
            } else {
                self.handle_unreachable(message, "that member has dropped out".into());
            }
        }
    }
}

/// Whether a message stays in memory until the disk of its receiver works.
fn waits_for_disk(body: &Body) -> bool {
    match body {
        Body::Request(Request::RemovalNotice | Request::Compare(_) | Request::ListMembers) => false,
        Body::Request(_) | Body::Forwarded(Forwarded::Proposals { .. }) => true,
        Body::Reply(_) | Body::Forwarded(_) => false,
    }
}
