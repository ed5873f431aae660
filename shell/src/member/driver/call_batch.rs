//! The calls that the member thread received at once, sorted into inputs of the core and requests to the driver.

use std::sync::mpsc::Sender;

use metastore_core::member::{Input, InputBatch};

use super::STEP_DOWN_TOKEN;
use crate::member::handle::MemberCall;

#[derive(Default)]
pub(super) struct CallBatch {
    pub(super) inputs: InputBatch,
    /// Told when leadership is transferred, or cannot be.
    pub(super) stepping_down: Option<Sender<()>>,
    /// The last ticket that is durable.
    pub(super) synced_to: Option<u64>,
    /// The error after which the log cannot be written any more.
    pub(super) log_failure: Option<String>,
    pub(super) stop: bool,
}

impl CallBatch {
    pub(super) fn add(&mut self, call: MemberCall) {
        let inputs = &mut self.inputs;
        match call {
            MemberCall::Propose(token, command) => inputs.propose(token.raw(), command),
            MemberCall::ProposeWithoutTimeout(token, command) => {
                inputs.propose_to_the_end(token.raw(), command);
            }
            MemberCall::ReadIndex(token) => inputs.read(token.raw()),
            MemberCall::LeaseRequest(token, question) => {
                inputs.request_lease(token.raw(), question);
            }
            MemberCall::ChangeMembership(token, change) => {
                let token = token.raw();
                inputs.push(Input::ChangeMembership { token, change });
            }
            MemberCall::TransferLeader(token, to) => {
                let token = token.raw();
                inputs.push(Input::TransferLeader { token, to });
            }
            MemberCall::StepDown(done) => {
                self.stepping_down = Some(done);
                let token = STEP_DOWN_TOKEN;
                inputs.push(Input::StepDown { token });
            }
            MemberCall::Messages { from, messages } => {
                for message in messages {
                    inputs.push(Input::Peer { from, message });
                }
            }
            MemberCall::Undelivered(messages) => {
                for (message, reason) in messages {
                    inputs.push(Input::PeerUnreachable { message, reason });
                }
            }
            MemberCall::Written { up_to, result } => {
                self.synced_to = Some(up_to);
                if let Err(reason) = &result {
                    self.log_failure.get_or_insert_with(|| reason.clone());
                }
                inputs.push(Input::Written { up_to, result });
            }
            MemberCall::Checkpointed { index, result } => {
                inputs.push(Input::Checkpointed { index, result });
            }
            MemberCall::Stop => self.stop = true,
        }
    }
}
