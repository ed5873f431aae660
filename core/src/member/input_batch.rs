//! The order in which a member handles inputs that reached it at the same time.

use super::{Input, Proposal};
use crate::api::command::Command;
use crate::api::lease::{LeaseRequest, LeaseRequestKind};

/// Inputs that reached a member at the same time. The server and the simulator both collect them here, so the
/// simulator tests the order that the server uses.
#[derive(Default)]
pub struct InputBatch {
    /// Results of writes to the log and of checkpoints.
    disk_results: Vec<Input>,
    peer_messages: Vec<Input>,
    proposals: Vec<Proposal>,
    proposals_to_the_end: Vec<Proposal>,
    lease_requests: Vec<LeaseRequest>,
    /// The tokens of reads that need a read index.
    reads: Vec<u64>,
    /// Membership changes and leader transfers.
    cluster_changes: Vec<Input>,
}

impl InputBatch {
    /// Adds a client's proposal.
    pub fn propose(&mut self, token: u64, command: Command) {
        self.proposals.push(Proposal { token, command });
    }

    /// Adds a proposal as [`Input::ProposeToTheEnd`] describes it.
    pub fn propose_to_the_end(&mut self, token: u64, command: Command) {
        let proposal = Proposal { token, command };
        self.proposals_to_the_end.push(proposal);
    }

    /// Adds a request to the lessor.
    pub fn request_lease(&mut self, token: u64, question: LeaseRequestKind) {
        self.lease_requests.push(LeaseRequest { token, question });
    }

    /// Adds a read that needs a read index.
    pub fn read(&mut self, token: u64) {
        self.reads.push(token);
    }

    /// Adds any other input.
    pub fn push(&mut self, input: Input) {
        match input {
            Input::Tick => {}
            Input::Written { .. } | Input::Checkpointed { .. } => self.disk_results.push(input),
            Input::Peer { .. } | Input::PeerUnreachable { .. } => self.peer_messages.push(input),
            Input::Propose(proposals) => self.proposals.extend(proposals),
            Input::ProposeToTheEnd(proposals) => self.proposals_to_the_end.extend(proposals),
            Input::LeaseRequests(requests) => self.lease_requests.extend(requests),
            Input::ReadIndex { tokens } => self.reads.extend(tokens),
            Input::ChangeMembership { .. }
            | Input::TransferLeader { .. }
            | Input::StepDown { .. } => self.cluster_changes.push(input),
        }
    }

    /// The inputs in two groups. Disk results and peer messages come first, since they complete requests, and the caller
    /// can send those responses before the member handles new requests. An empty batch is a tick: a timeout has passed.
    pub fn into_inputs(self) -> [Vec<Input>; 2] {
        let mut results = self.disk_results;
        results.extend(self.peer_messages);
        let mut requests = Vec::new();
        if !self.proposals.is_empty() {
            requests.push(Input::Propose(self.proposals));
        }
        if !self.proposals_to_the_end.is_empty() {
            requests.push(Input::ProposeToTheEnd(self.proposals_to_the_end));
        }
        if !self.lease_requests.is_empty() {
            requests.push(Input::LeaseRequests(self.lease_requests));
        }
        if !self.reads.is_empty() {
            requests.push(Input::ReadIndex { tokens: self.reads });
        }
        requests.extend(self.cluster_changes);
        if results.is_empty() && requests.is_empty() {
            requests.push(Input::Tick);
        }
        [results, requests]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(batch: InputBatch) -> [Vec<&'static str>; 2] {
        let name = |input: &Input| match input {
            Input::Written { .. } => "written",
            Input::PeerUnreachable { .. } | Input::Peer { .. } => "peer",
            Input::LeaseRequests(_) => "leases",
            Input::ReadIndex { tokens } if tokens.len() == 2 => "two reads",
            Input::StepDown { .. } => "step down",
            Input::Tick => "tick",
            _ => "other",
        };
        batch.into_inputs().map(|it| it.iter().map(name).collect())
    }

    #[test]
    fn results_come_before_requests_and_reads_share_a_read_index() {
        let mut batch = InputBatch::default();
        batch.push(Input::StepDown { token: 1 });
        batch.read(2);
        batch.request_lease(3, LeaseRequestKind::List);
        batch.read(4);
        batch.push(Input::Written {
            up_to: 5,
            result: Ok(()),
        });
        let requests = vec!["leases", "two reads", "step down"];
        assert_eq!(names(batch), [vec!["written"], requests]);
    }

    #[test]
    fn an_empty_batch_is_a_tick() {
        assert_eq!(names(InputBatch::default()), [vec![], vec!["tick"]]);
    }
}
