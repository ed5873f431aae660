//! The order in which a member handles inputs that reached it at the same time.

use super::Input;
use crate::api::request::ClientRequest;

/// Inputs that reached a member at the same time. The server and the simulator both collect them here, so the
/// simulator tests the order that the server uses.
#[derive(Default)]
pub struct InputBatch {
    /// Results of writes to the log and of checkpoints.
    disk_results: Vec<Input>,
    peer_messages: Vec<Input>,
    /// Requests of one kind share a step, and so a write of the log or a read index.
    shared_steps: [Vec<(u64, ClientRequest)>; 4],
    /// Membership changes and leader transfers. Each has a step of its own.
    cluster_changes: Vec<Input>,
    /// These come last, because a call may begin and end in the same batch.
    ended_calls: Vec<Input>,
}

impl InputBatch {
    /// Adds a request of a client.
    pub fn request(&mut self, token: u64, request: ClientRequest) {
        let step = match request {
            ClientRequest::Propose(_) => 0,
            ClientRequest::Lock(_) => 1,
            ClientRequest::Lease(_) => 2,
            ClientRequest::ReadIndex => 3,
            ClientRequest::ChangeMembership(_)
            | ClientRequest::TransferLeader(_)
            | ClientRequest::StepDown
            | ClientRequest::Defragment => {
                let input = Input::Requests(vec![(token, request)]);
                return self.cluster_changes.push(input);
            }
        };
        self.shared_steps[step].push((token, request));
    }

    /// Adds any input but [`Input::StepEnded`], which must directly follow its step.
    pub fn push(&mut self, input: Input) {
        match input {
            Input::Tick | Input::StepEnded => {}
            Input::Written { .. }
            | Input::Checkpointed { .. }
            | Input::DiskReply(..)
            | Input::Damaged(_)
            | Input::DiskRoom(_)
            | Input::DiskFault(_)
            | Input::Memory(_)
            | Input::MemoryPressure(_)
            | Input::LogRoom(_)
            | Input::BrokenFile => self.disk_results.push(input),
            Input::Peer { .. }
            | Input::Handshake { .. }
            | Input::PeerUnreachable { .. }
            | Input::PeerGone(_)
            | Input::PeerProgress(_) => self.peer_messages.push(input),
            Input::Question(_)
            | Input::Answer { .. }
            | Input::MemberList(_)
            | Input::Draining(_) => self.cluster_changes.push(input),
            Input::LockCallEnded { .. } | Input::Cancelled(_) => self.ended_calls.push(input),
            Input::Requests(requests) => {
                for (token, request) in requests {
                    self.request(token, request);
                }
            }
        }
    }

    /// Returns the inputs in two groups. Disk results and peer messages come first because they complete requests: the
    /// caller can send those responses before the member handles the second group, the new requests. An empty batch
    /// yields an [`Input::Tick`].
    pub fn into_inputs(self) -> [Vec<Input>; 2] {
        let mut results = self.disk_results;
        results.extend(self.peer_messages);
        let shared = self.shared_steps.into_iter().filter(|it| !it.is_empty());
        let mut requests: Vec<Input> = shared.map(Input::Requests).collect();
        requests.extend(self.cluster_changes);
        requests.extend(self.ended_calls);
        if results.is_empty() && requests.is_empty() {
            requests.push(Input::Tick);
        }
        [results, requests]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::lease::LeaseRequestKind;

    fn names(batch: InputBatch) -> [Vec<&'static str>; 2] {
        let name = |input: &Input| match input {
            Input::Written { .. } => "written",
            Input::PeerUnreachable { .. } | Input::Peer { .. } => "peer",
            Input::Requests(requests) => match requests[..] {
                [(_, ClientRequest::Lease(_))] => "leases",
                [(_, ClientRequest::ReadIndex), (_, ClientRequest::ReadIndex)] => "two reads",
                [(_, ClientRequest::StepDown)] => "step down",
                _ => "other",
            },
            Input::Tick => "tick",
            _ => "other",
        };
        batch.into_inputs().map(|it| it.iter().map(name).collect())
    }

    #[test]
    fn results_come_before_requests_and_reads_share_a_read_index() {
        let mut batch = InputBatch::default();
        batch.request(1, ClientRequest::StepDown);
        batch.request(2, ClientRequest::ReadIndex);
        batch.request(3, ClientRequest::Lease(LeaseRequestKind::List));
        batch.request(4, ClientRequest::ReadIndex);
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
