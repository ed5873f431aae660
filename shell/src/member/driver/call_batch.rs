//! Sorts the calls that the member thread received together into inputs for the core and requests to the driver.

use metastore_core::api::join::{Answer, Question};
use metastore_core::api::request::ClientRequest;
use metastore_core::member::{Input, InputBatch};
use metastore_core::state::StateView;
use tokio::sync::oneshot;

use super::STEP_DOWN_TOKEN;
use crate::member::handle::MemberCall;
use crate::sync::mpsc::Sender;

#[derive(Default)]
pub(super) struct CallBatch {
    pub(super) inputs: InputBatch,
    /// Notified when the leadership transfer has succeeded or failed.
    pub(super) stepping_down: Option<Sender<()>>,
    /// The last ticket that is durable.
    pub(super) synced_to: Option<u64>,
    /// The error that stopped the WAL.
    pub(super) wal_failure: Option<String>,
    pub(super) state_readers: Vec<oneshot::Sender<StateView>>,
    pub(super) questions: Vec<(Box<Question>, oneshot::Sender<Answer>)>,
    pub(super) stop: bool,
}

impl CallBatch {
    pub(super) fn add(&mut self, call: MemberCall) {
        let inputs = &mut self.inputs;
        match call {
            MemberCall::Request(token, request) => inputs.request(token.raw(), request),
            MemberCall::LockCallEnded(call, end) => inputs.push(Input::LockCallEnded { call, end }),
            MemberCall::Cancelled(token) => inputs.push(Input::Cancelled(token.raw())),
            MemberCall::StepDown(done) => {
                self.stepping_down = Some(done);
                inputs.request(STEP_DOWN_TOKEN, ClientRequest::StepDown);
            }
            MemberCall::Handshake {
                from,
                directory,
                known,
                version,
            } => inputs.push(Input::Handshake {
                from,
                directory,
                known,
                version,
            }),
            MemberCall::Messages {
                from,
                directory,
                messages,
            } => {
                for message in messages {
                    inputs.push(Input::Peer {
                        from,
                        directory,
                        message,
                    });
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
                    self.wal_failure.get_or_insert_with(|| reason.clone());
                }
                inputs.push(Input::Written { up_to, result });
            }
            MemberCall::Disk(input) => inputs.push(*input),
            MemberCall::StateView(reader) => self.state_readers.push(reader),
            MemberCall::Question(question, sender) => {
                inputs.push(Input::Question(question.clone()));
                self.questions.push((question, sender));
            }
            MemberCall::Stop => self.stop = true,
        }
    }
}
