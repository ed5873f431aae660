//! Routes each client request to the protocol that handles it, or rejects it.
//!
//! A request gets its deadline from `Context::request_deadline` and exactly one response through `Context::respond`.
//! Its protocol owns it in between. Only that protocol knows whether an expired request may still take effect, which
//! the error must tell the client.

use super::Member;
use super::lock_keys::LockProposal;
use super::pending_proposals::Proposer;
use crate::api::command::Command;
use crate::api::error::RequestError;
use crate::api::request::ClientRequest;
use crate::api::response::CommandResponse;

/// The error of a member whose log is stalled. Clients know that nothing was done, and that another member may serve them.
const STALLED: RequestError = RequestError::NotLeader { leader: None };

impl Member {
    /// Gives each request to its protocol, or rejects it.
    pub(super) fn handle_requests(&mut self, requests: Vec<(u64, ClientRequest)>) {
        let mut reads = Vec::new();
        for (token, request) in requests {
            if let Some(error) = self.rejection(&request) {
                self.cx.respond(token, Err(error));
                continue;
            }
            let cx = &mut self.cx;
            match request {
                ClientRequest::Propose(command) => {
                    let client = Proposer::Client(token);
                    if let Err(error) = self.proposals.handle_request(cx, client, command, false) {
                        cx.respond(token, Err(error));
                    }
                }
                ClientRequest::Lock(request) => {
                    let proposal = self.lock_keys.handle_request(token, *request);
                    self.propose_for_lock(proposal);
                }
                ClientRequest::Lease(kind) => self.lease_requests.handle_request(cx, token, kind),
                ClientRequest::ReadIndex => reads.push(token),
                ClientRequest::ChangeMembership(change) => {
                    self.membership_changes.handle_request(cx, token, change)
                }
                ClientRequest::TransferLeader(to) => {
                    self.leader_transfer.handle_transfer(cx, token, to)
                }
                ClientRequest::StepDown => self.leader_transfer.handle_step_down(cx, token),
                ClientRequest::Defragment => self.checkpoints.handle_defragment(cx, token),
            }
        }
        self.confirm_lease_requests();
        if !reads.is_empty() {
            self.read_index.handle_reads(&mut self.cx, reads);
        }
    }

    /// A stopped member rejects everything. A corrupt one still takes lease requests, changes of the membership and
    /// transfers: the leader decides about them.
    fn rejection(&self, request: &ClientRequest) -> Option<RequestError> {
        match request {
            _ if self.is_stopped => Some(RequestError::Stopped),
            ClientRequest::Propose(_) | ClientRequest::Lock(_) => self.write_rejection(),
            ClientRequest::ReadIndex if self.corruption_check.is_corrupt() => {
                Some(RequestError::Corrupt)
            }
            ClientRequest::Lease(_) if self.is_stalled_without_leader() => Some(STALLED),
            _ => None,
        }
    }

    fn write_rejection(&self) -> Option<RequestError> {
        if self.corruption_check.is_corrupt() {
            return Some(RequestError::Corrupt);
        }
        // After a short stall a write still succeeds, and few clients repeat one that has failed.
        let (stall, now) = (&self.wal_stall, self.cx.now);
        (stall.blocks_raft(now) || stall.is_hung(now)).then_some(STALLED)
    }

    /// Proposes a write or a cleanup of a lock key. It is rejected whenever a client's write would be.
    pub(super) fn propose_for_lock(&mut self, (proposal, command): (LockProposal, Command)) {
        // Whether a key needs a cleanup depends on the result of its write, however late that comes.
        let awaits_result = matches!(proposal, LockProposal::Write(_));
        let proposer = Proposer::LockKeys(Box::new(proposal.clone()));
        let error = self.write_rejection().or_else(|| {
            let proposals = &mut self.proposals;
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
        if let Some(next) = self.lock_keys.handle_result(&mut self.cx, proposal, result) {
            self.propose_for_lock(next);
        }
    }

    /// Rejects the reads that would have to wait for a stalled disk, so that their clients can try another member.
    pub(super) fn reject_stalled_reads(&mut self) {
        if self.is_stalled_without_leader() {
            self.read_index.reject_reads(&mut self.cx, &STALLED, true);
        } else if self.wal_stall.stops_replication(self.cx.now) && !self.cx.is_leader() {
            self.read_index.reject_reads(&mut self.cx, &STALLED, false);
        }
    }

    fn is_stalled_without_leader(&self) -> bool {
        self.cx.published.wal_stalled_for.is_some() && self.cx.leader().is_none()
    }
}
