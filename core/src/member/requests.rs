//! The protocols that serve the requests of clients, and the routing of each request to one of them.
//!
//! A request gets its deadline from `Context::request_deadline` and exactly one response through `Context::respond`.
//! Its protocol owns it in between. Only that protocol knows whether an expired request may still take effect, which
//! the error must tell the client.

pub mod admission;
pub(super) mod lease_requests;
pub(super) mod lessor;
pub(super) mod lock_keys;
pub(super) mod membership_change;
pub mod membership_rules;
pub(super) mod pending_proposals;
pub(super) mod proposals;
pub(super) mod read_index;
pub(super) mod request_numbers;

use lease_requests::LeaseRequests;
use lock_keys::{LockKeys, LockProposal};
use membership_change::MembershipChanges;
use pending_proposals::Proposer;
use proposals::Proposals;
use read_index::ReadIndex;

use super::Member;
use super::context::Context;
use crate::api::command::{Command, Request};
use crate::api::condition::{Condition, UNAVAILABLE};
use crate::api::error::RequestError;
use crate::api::request::ClientRequest;
use crate::api::response::CommandResponse;
use crate::config::MemberConfig;
use crate::raft::message::{Body, Forwarded, PeerMessage};

pub(super) struct RequestProtocols {
    pub(super) proposals: Proposals,
    pub(super) read_index: ReadIndex,
    pub(super) lease_requests: LeaseRequests,
    pub(super) lock_keys: LockKeys,
    pub(super) membership_changes: MembershipChanges,
}

impl RequestProtocols {
    pub(super) fn new(config: &MemberConfig) -> Self {
        Self {
            proposals: Proposals::new(config.incarnation),
            read_index: ReadIndex::new(config.incarnation),
            lease_requests: LeaseRequests::new(config),
            lock_keys: LockKeys::default(),
            membership_changes: MembershipChanges::default(),
        }
    }

    /// Answers all waiting clients with an error.
    pub(super) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        self.proposals.close(cx, error);
        self.lock_keys.close(cx, error);
        self.read_index.close(cx, error);
        self.lease_requests.close(cx, error);
        self.membership_changes.close(cx, error);
    }

    /// Whether requests can go on at once.
    pub(super) fn are_ready(&self, cx: &Context) -> bool {
        let proposals = self.proposals.send_at(cx).into_iter();
        let next = proposals.chain(self.read_index.deadline(cx)).min();
        next.is_some_and(|at| at <= cx.now)
    }

    /// Returns whether the lessor has proposed something. `leader_term` is the term in which raft leads, if it does.
    pub(super) fn poll_leases(&mut self, cx: &mut Context, leader_term: Option<u64>) -> bool {
        let proposals = self.lease_requests.poll(cx, leader_term);
        self.confirm_lease_requests();
        let has_proposals = !proposals.is_empty();
        for (proposal, request) in proposals {
            (self.proposals).propose(cx, Proposer::Lessor(proposal), request);
        }
        has_proposals
    }

    /// Lease requests for this leader wait for a quorum check together with the linearizable reads.
    pub(super) fn confirm_lease_requests(&mut self) {
        let requests = self.lease_requests.take_unconfirmed();
        self.read_index.handle_lease_requests(requests);
    }

    /// Proposes a write or a cleanup of a lock key. It is rejected whenever a client's write would be.
    pub(super) fn propose_for_lock(
        &mut self,
        cx: &mut Context,
        condition: Condition,
        (proposal, command): (LockProposal, Command),
    ) {
        // Whether a key needs a cleanup depends on the result of its write, however late that comes.
        let awaits_result = matches!(proposal, LockProposal::Write(_));
        let proposer = Proposer::LockKeys(Box::new(proposal.clone()));
        let error = condition.write_rejection().or_else(|| {
            let queued = (self.proposals).handle_request(cx, proposer, command, awaits_result);
            queued.err()
        });
        if let Some(error) = error {
            self.handle_lock_result(cx, condition, proposal, Err(error));
        }
    }

    pub(super) fn handle_lock_result(
        &mut self,
        cx: &mut Context,
        condition: Condition,
        proposal: LockProposal,
        result: Result<CommandResponse, RequestError>,
    ) {
        if let Some(next) = self.lock_keys.handle_result(cx, proposal, result) {
            self.propose_for_lock(cx, condition, next);
        }
    }

    /// Rejects the reads that would have to wait for a stalled disk, so that their clients can try another member.
    pub(super) fn reject_stalled_reads(&mut self, cx: &mut Context, stops_replication: bool) {
        if expects_no_entries(cx) {
            self.read_index.reject_reads(cx, &UNAVAILABLE, true);
        } else if stops_replication && !cx.is_leader() {
            self.read_index.reject_reads(cx, &UNAVAILABLE, false);
        }
    }

    /// Handles a message that may or may not have been delivered. Read index requests are resent after a pause.
    /// Forwarded proposals are not, because they must never be proposed twice.
    pub(super) fn handle_unreachable(
        &mut self,
        cx: &Context,
        message: PeerMessage,
        reason: String,
    ) {
        match message.body {
            Body::Request(_) => cx.executor.enter(|| {
                let mut outbox = cx.outbox.borrow_mut();
                outbox.finish_call(message.call, Err(reason));
            }),
            Body::Forwarded(Forwarded::ReadIndexRequest | Forwarded::LeadershipCheck { .. }) => {
                self.read_index.handle_unreachable(cx, message.call);
            }
            Body::Reply(_) | Body::Forwarded(_) => {}
        }
    }
}

impl Member {
    /// Gives each request to its protocol, or rejects it.
    pub(super) fn handle_requests(&mut self, requests: Vec<(u64, ClientRequest)>) {
        let (mut reads, condition) = (Vec::new(), self.condition());
        for (token, request) in requests {
            let stopped = self.is_stopped.then_some(RequestError::Stopped);
            if let Some(error) = stopped.or_else(|| rejection(&self.cx, condition, &request)) {
                self.cx.respond(token, Err(error));
                continue;
            }
            let cx = &mut self.cx;
            match request {
                ClientRequest::Propose(command) => {
                    let client = Proposer::Client(token);
                    if let Err(error) = self
                        .requests
                        .proposals
                        .handle_request(cx, client, command, false)
                    {
                        cx.respond(token, Err(error));
                    }
                }
                ClientRequest::Lock(request) => {
                    let proposal = self.requests.lock_keys.handle_request(token, *request);
                    self.requests.propose_for_lock(cx, condition, proposal);
                }
                ClientRequest::Lease(kind) => {
                    self.requests.lease_requests.handle_request(cx, token, kind)
                }
                ClientRequest::ReadIndex => reads.push(token),
                ClientRequest::ChangeMembership(change) => self
                    .requests
                    .membership_changes
                    .handle_request(cx, token, change),
                ClientRequest::TransferLeader(to) => self
                    .leadership
                    .leader_transfer
                    .handle_transfer(cx, token, to),
                ClientRequest::StepDown => {
                    self.health.availability.is_stopping = true;
                    self.leadership.leader_transfer.handle_step_down(cx, token)
                }
                ClientRequest::Defragment => self.storage.checkpoints.handle_defragment(token),
            }
        }
        self.requests.confirm_lease_requests();
        if !reads.is_empty() {
            self.requests.read_index.handle_reads(&mut self.cx, reads);
        }
    }
}

/// A corrupt member still takes lease requests, changes of the membership and transfers: the leader decides about them.
fn rejection(cx: &Context, condition: Condition, request: &ClientRequest) -> Option<RequestError> {
    match request {
        ClientRequest::StepDown => None,
        // Such a cluster may yet be fenced, which is harmless only because it has acknowledged nothing.
        _ if condition.awaits_majority => Some(UNAVAILABLE),
        // The operator of a single member that has lost its files must be able to save a snapshot.
        ClientRequest::Propose(it) if is_login(it) && is_last_copy(cx, condition) => {
            condition.is_wal_stuck().then_some(UNAVAILABLE)
        }
        ClientRequest::Propose(_) | ClientRequest::Lock(_) => condition.write_rejection(),
        ClientRequest::ReadIndex if condition.is_corrupt() => Some(RequestError::Corrupt),
        ClientRequest::ChangeMembership(_) if condition.has_dropped_out => Some(UNAVAILABLE),
        ClientRequest::Lease(_) if expects_no_entries(cx) => Some(UNAVAILABLE),
        _ => None,
    }
}

/// Whether this member has lost its files and still leads, because the others are no quorum. It keeps reading, and renews
/// leases, so that a snapshot has their keys.
fn is_last_copy(cx: &Context, condition: Condition) -> bool {
    condition.has_lost_files && cx.is_leader()
}

/// Whether this member cannot expect to hear of any new entry.
fn expects_no_entries(cx: &Context) -> bool {
    let condition = cx.published.condition;
    cx.published.wal_stalled_for.is_some() && cx.leader().is_none()
        || condition.has_dropped_out && !is_last_copy(cx, condition)
}

fn is_login(command: &Command) -> bool {
    matches!(command.request(), Request::Login(_))
}
