//! Routes each client request to the protocol that handles it, or rejects it.
//!
//! A request gets its deadline from `Context::request_deadline` and exactly one response through `Context::respond`.
//! Its protocol owns it in between. Only that protocol knows whether an expired request may still take effect, which
//! the error must tell the client.

use super::Member;
use crate::api::error::RequestError;
use crate::api::request::ClientRequest;

/// The error of a member whose log is stalled. Clients know that nothing was done, and that another member may serve them.
const STALLED: RequestError = RequestError::NotLeader { leader: None };

impl Member {
    /// Gives each request to its protocol. Returns false if all of them were rejected.
    pub(super) fn handle_requests(&mut self, requests: Vec<(u64, ClientRequest)>) -> bool {
        let mut reads = Vec::new();
        let mut accepted = requests.is_empty();
        for (token, request) in requests {
            if let Some(error) = self.rejection(&request) {
                self.cx.respond(token, Err(error));
                continue;
            }
            accepted = true;
            let cx = &mut self.cx;
            match request {
                ClientRequest::Propose(command) => {
                    self.proposals.handle_request(cx, token, command, false)
                }
                ClientRequest::ProposeWithoutTimeout(command) => {
                    self.proposals.handle_request(cx, token, command, true)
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
            }
        }
        self.confirm_lease_requests();
        if !reads.is_empty() {
            self.read_index.handle_reads(&mut self.cx, reads);
        }
        accepted
    }

    /// A stopped member rejects everything. A corrupt one still takes lease requests, changes of the membership and
    /// transfers: the leader decides about them.
    fn rejection(&self, request: &ClientRequest) -> Option<RequestError> {
        use ClientRequest::{Propose, ProposeWithoutTimeout, ReadIndex};
        if self.is_stopped {
            return Some(RequestError::Stopped);
        }
        let needs_state = matches!(request, Propose(_) | ProposeWithoutTimeout(_) | ReadIndex);
        if needs_state && self.corruption_check.is_corrupt() {
            return Some(RequestError::Corrupt);
        }
        let (stall, now) = (&self.log_stall, self.cx.now);
        let is_stalled = match request {
            // After a short stall a write still succeeds, and few clients repeat one that has failed.
            Propose(_) | ProposeWithoutTimeout(_) => stall.blocks_raft(now) || stall.is_hung(now),
            ClientRequest::Lease(_) => self.is_stalled_without_leader(),
            _ => false,
        };
        is_stalled.then_some(STALLED)
    }

    /// Rejects the reads that would have to wait for a stalled disk, so that their clients can try another member.
    pub(super) fn reject_stalled_reads(&mut self) {
        if self.is_stalled_without_leader() {
            self.read_index.reject_reads(&mut self.cx, &STALLED, true);
        } else if self.log_stall.stops_replication(self.cx.now) && !self.cx.is_leader() {
            self.read_index.reject_reads(&mut self.cx, &STALLED, false);
        }
    }

    fn is_stalled_without_leader(&self) -> bool {
        self.cx.published.log_stalled_for.is_some() && self.cx.leader().is_none()
    }
}
