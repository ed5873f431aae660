//! How a member stops taking part, and which requests it rejects while it is stopped or corrupt.

use super::Member;
use super::corruption_check::CorruptionChange;
use crate::api::error::RequestError;
use crate::member::{Input, Output};

impl Member {
    /// Answers all waiting clients and takes no part from now on. The last output says why.
    pub(super) fn stop(&mut self, last: Output) {
        let error = RequestError::Stopped;
        self.is_stopped = true;
        self.cx.raft.runtime_config().elect(false);
        self.proposals.close(&mut self.cx, &error);
        self.background_compaction.close(&mut self.cx, &error);
        self.read_index.close(&mut self.cx, &error);
        self.lease_requests.close(&mut self.cx, &error);
        self.membership_changes.close(&mut self.cx, &error);
        self.leader_transfer.close(&mut self.cx, &error);
        self.cx.output(last);
    }

    /// Reports what a corruption check has changed. A corrupt member also rejects the reads that wait.
    pub(super) fn report_corruption(&mut self) {
        match self.corruption_check.take_change() {
            Some(CorruptionChange::Corrupt {
                index,
                by_majority,
                is_new,
            }) => {
                if is_new {
                    self.read_index.close(&mut self.cx, &RequestError::Corrupt);
                }
                self.cx.output(Output::Corrupt { index, by_majority });
            }
            Some(CorruptionChange::Cleared) => self.cx.output(Output::CorruptionCleared),
            None => {}
        }
    }

    /// Rejects client requests if this member is stopped or corrupt. Returns the input if it has to be handled.
    ///
    /// A corrupt member still takes lease requests, changes of the membership and transfers: the leader decides about them.
    pub(super) fn reject_unavailable(&mut self, input: Input) -> Option<Input> {
        let error = match (self.is_stopped, self.corruption_check.is_corrupt()) {
            (true, _) => RequestError::Stopped,
            (false, true) => RequestError::Corrupt,
            (false, false) => return Some(input),
        };
        match input {
            Input::Propose(proposals) | Input::ProposeToTheEnd(proposals) => {
                for proposal in proposals {
                    let (token, answer) = (proposal.token, Err(error.clone()));
                    self.cx.output(Output::Answer { token, answer });
                }
            }
            Input::ReadIndex { tokens } if tokens.is_empty() => {}
            Input::ReadIndex { tokens } => {
                let result = Err(error);
                self.cx.output(Output::ReadIndexReached { tokens, result });
            }
            input if !self.is_stopped => return Some(input),
            Input::LeaseRequests(queries) => {
                for query in queries {
                    let (token, answer) = (query.token, Err(error.clone()));
                    self.cx.output(Output::LeaseResponse { token, answer });
                }
            }
            Input::ChangeMembership { token, .. } => {
                let answer = Err(error);
                self.cx.output(Output::MembershipAnswer { token, answer });
            }
            Input::TransferLeader { token, .. } | Input::StepDown { token } => {
                let answer = Err(error);
                self.cx.output(Output::TransferAnswer { token, answer });
            }
            Input::Tick
            | Input::Peer { .. }
            | Input::PeerUnreachable { .. }
            | Input::Written { .. }
            | Input::Checkpointed { .. } => {}
        }
        None
    }
}
