//! The protocols that serve the requests of clients, and the routing of each request to one of them.
//!
//! A request gets its deadline from `Context::request_deadline` and exactly one response through `Context::respond`.
//! Its protocol owns it in between. Only that protocol knows whether an expired request may still take effect, which
//! the error must tell the client.

pub mod admission;
pub(super) mod leader_transfer;
pub(super) mod lease_requests;
pub(super) mod lessor;
pub(super) mod lock_keys;
pub(super) mod membership_change;
pub mod membership_rules;
pub(super) mod pending_proposals;
pub(super) mod proposals;
pub(super) mod read_index;
pub(super) mod request_numbers;

use leader_transfer::LeaderTransfer;
use lease_requests::LeaseRequests;
use lock_keys::{LockKeys, LockProposal};
use membership_change::MembershipChanges;
use pending_proposals::Proposer;
use proposals::Proposals;
use read_index::ReadIndex;

use super::Member;
use crate::api::command::{Command, Request};
use crate::api::condition::{Condition, UNAVAILABLE};
use crate::api::error::RequestError;
use crate::api::request::ClientRequest;
use crate::api::response::CommandResponse;
use crate::config::MemberConfig;

pub(super) struct RequestProtocols {
    pub(super) proposals: Proposals,
    pub(super) read_index: ReadIndex,
    pub(super) lease_requests: LeaseRequests,
    pub(super) lock_keys: LockKeys,
    pub(super) membership_changes: MembershipChanges,
    pub(super) leader_transfer: LeaderTransfer,
}

impl RequestProtocols {
    pub(super) fn new(config: &MemberConfig) -> Self {
        Self {
            proposals: Proposals::new(config.incarnation),
            read_index: ReadIndex::new(config.incarnation),
            lease_requests: LeaseRequests::new(config),
            lock_keys: LockKeys::default(),
            membership_changes: MembershipChanges::default(),
            leader_transfer: LeaderTransfer::default(),
        }
    }
}

impl Member {
    /// Gives each request to its protocol, or rejects it.
    pub(super) fn handle_requests(&mut self, requests: Vec<(u64, ClientRequest)>) {
        let (mut reads, condition) = (Vec::new(), self.condition());
        for (token, request) in requests {
            if let Some(error) = self.rejection(condition, &request) {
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
                    self.propose_for_lock(proposal);
                }
                ClientRequest::Lease(kind) => {
                    self.requests.lease_requests.handle_request(cx, token, kind)
                }
                ClientRequest::ReadIndex => reads.push(token),
                ClientRequest::ChangeMembership(change) => self
                    .requests
                    .membership_changes
                    .handle_request(cx, token, change),
                ClientRequest::TransferLeader(to) => {
                    self.requests.leader_transfer.handle_transfer(cx, token, to)
                }
                ClientRequest::StepDown => {
                    self.cluster.availability.is_stopping = true;
                    self.requests.leader_transfer.handle_step_down(cx, token)
                }
                ClientRequest::Defragment => self.storage.checkpoints.handle_defragment(token),
            }
        }
        self.confirm_lease_requests();
        if !reads.is_empty() {
            self.requests.read_index.handle_reads(&mut self.cx, reads);
        }
    }

    /// A stopped member rejects everything. A corrupt one still takes lease requests, changes of the membership and
    /// transfers: the leader decides about them.
    fn rejection(&self, condition: Condition, request: &ClientRequest) -> Option<RequestError> {
        match request {
            _ if self.is_stopped => Some(RequestError::Stopped),
            // The operator of a single member that has lost its files must be able to save a snapshot.
            ClientRequest::Propose(it) if is_login(it) && self.is_last_copy() => {
                condition.is_wal_stuck().then_some(UNAVAILABLE)
            }
            ClientRequest::Propose(_) | ClientRequest::Lock(_) => condition.write_rejection(),
            ClientRequest::ReadIndex if condition.is_corrupt() => Some(RequestError::Corrupt),
            ClientRequest::ChangeMembership(_) if condition.has_dropped_out => Some(UNAVAILABLE),
            ClientRequest::Lease(_) if self.expects_no_entries() => Some(UNAVAILABLE),
            _ => None,
        }
    }

    /// Whether this member has lost its files and still leads, because the others are no quorum. It keeps reading, and renews
    /// leases, so that a snapshot has their keys.
    fn is_last_copy(&self) -> bool {
        self.cluster.drop_out.has_lost_files() && self.cx.is_leader()
    }

    /// Proposes a write or a cleanup of a lock key. It is rejected whenever a client's write would be.
    pub(super) fn propose_for_lock(&mut self, (proposal, command): (LockProposal, Command)) {
        // Whether a key needs a cleanup depends on the result of its write, however late that comes.
        let awaits_result = matches!(proposal, LockProposal::Write(_));
        let proposer = Proposer::LockKeys(Box::new(proposal.clone()));
        let error = self.condition().write_rejection().or_else(|| {
            let proposals = &mut self.requests.proposals;
            let queued = proposals.handle_request(&self.cx, proposer, command, awaits_result);
            queued.err()
        });
        if let Some(error) = error {
            self.handle_lock_result(proposal, Err(error));
        }
    }

    pub(super) fn handle_lock_result(
        &mut self,
        proposal: LockProposal,
        result: Result<CommandResponse, RequestError>,
    ) {
        if let Some(next) = self
            .requests
            .lock_keys
            .handle_result(&mut self.cx, proposal, result)
        {
            self.propose_for_lock(next);
        }
    }

    /// Rejects the reads that would have to wait for a stalled disk, so that their clients can try another member.
    pub(super) fn reject_stalled_reads(&mut self) {
        if self.expects_no_entries() {
            self.requests
                .read_index
                .reject_reads(&mut self.cx, &UNAVAILABLE, true);
        } else if self.storage.wal_stall.stops_replication(self.cx.now) && !self.cx.is_leader() {
            self.requests
                .read_index
                .reject_reads(&mut self.cx, &UNAVAILABLE, false);
        }
    }

    /// Whether this member cannot expect to hear of any new entry.
    fn expects_no_entries(&self) -> bool {
        self.cx.published.wal_stalled_for.is_some() && self.cx.leader().is_none()
            || self.cx.published.condition.has_dropped_out && !self.is_last_copy()
    }
}

fn is_login(command: &Command) -> bool {
    matches!(command.request(), Request::Login(_))
}
