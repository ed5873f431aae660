//! How other threads call the member: propose, read index, lease requests, membership changes, the published view.

use metastore_core::member::Admission;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use arc_swap::{ArcSwap, Guard};
use metastore_core::api::command::Command;
use metastore_core::api::error::RequestError;
use metastore_core::api::lease::{LeaseRequestKind, LeaseResponse};
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::response::{CommandResponse, MemberInfo};
use metastore_core::raft::PeerMessage;
use metastore_core::state::published::Published;

use super::pending_calls::{MemberResponse, PendingCall, Token};
use super::queue::{CallQueue, QueueError};

/// A call to the member thread. A call with a token gets a [`MemberResponse`].
pub(crate) enum MemberCall {
    /// Propose a command.
    Propose(Token, Command),
    /// Propose a command, and respond only when its outcome is known. That may take longer than the request timeout.
    ProposeWithoutTimeout(Token, Command),
    /// Respond when a linearizable read may use the published view.
    ReadIndex(Token),
    /// A request to the lessor.
    LeaseRequest(Token, LeaseRequestKind),
    /// Change the membership.
    ChangeMembership(Token, MembershipChange),
    /// Transfer leadership to this member.
    TransferLeader(Token, u64),
    /// Transfer leadership to any member that can take it, because this process is about to end; then send `()`.
    StepDown(Sender<()>),
    /// Messages of another member.
    Messages {
        /// The sender.
        from: u64,
        /// In the order in which they were sent.
        messages: Vec<PeerMessage>,
    },
    /// Messages that were not sent, or may not have arrived, each with the reason.
    Undelivered(Vec<(PeerMessage, String)>),
    /// The log thread has written.
    Written {
        /// The last ticket that is written.
        up_to: u64,
        /// The error after which the log cannot be written any more.
        result: Result<(), String>,
    },
    /// The checkpoint thread has finished.
    Checkpointed {
        /// The index of the checkpoint.
        index: u64,
        /// Bytes of its file.
        result: Result<u64, String>,
    },
    /// Stop after the calls before this one.
    Stop,
}

impl MemberCall {
    /// Whether the call wakes the member thread during a sync of the log. A proposal has to wait for the sync anyway.
    pub(crate) fn is_urgent(&self) -> bool {
        !matches!(self, Self::Propose(..) | Self::ProposeWithoutTimeout(..))
    }
}

/// The member as the connection threads see it; cloning copies pointers.
#[derive(Clone)]
pub(crate) struct MemberHandle {
    queue: CallQueue,
    published: Arc<ArcSwap<Published>>,
}

impl MemberHandle {
    pub(crate) fn new(queue: CallQueue, published: Arc<ArcSwap<Published>>) -> Self {
        Self { queue, published }
    }

    /// Proposes a command and returns its outcome.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandResponse, RequestError> {
        self.call_for_outcome(|token| MemberCall::Propose(token, command))
            .await
    }

    /// Proposes a command and waits until its outcome is known. Without a leader that may take longer than a request
    /// may.
    pub(crate) async fn propose_without_timeout(
        &self,
        command: Command,
    ) -> Result<CommandResponse, RequestError> {
        self.call_for_outcome(|token| MemberCall::ProposeWithoutTimeout(token, command))
            .await
    }

    async fn call_for_outcome(
        &self,
        call: impl FnOnce(Token) -> MemberCall,
    ) -> Result<CommandResponse, RequestError> {
        match self.call(call)?.await? {
            MemberResponse::Proposed(result) => result,
            other => unreachable!("the response to a proposal is its outcome: {other:?}"),
        }
    }

    /// Returns when the published view holds every write that any member acknowledged before this call.
    pub(crate) async fn read_index(&self) -> Result<(), RequestError> {
        if Admission::read(&self.published.load(), false) == Admission::View {
            return Ok(());
        }
        match self.call(MemberCall::ReadIndex)?.await? {
            MemberResponse::ReadIndex(result) => result,
            other => unreachable!("the response to a read index is one: {other:?}"),
        }
    }

    /// Sends a request to the lessor.
    pub(crate) async fn lease_request(
        &self,
        request: LeaseRequestKind,
    ) -> Result<LeaseResponse, RequestError> {
        let call = |token| MemberCall::LeaseRequest(token, request);
        match self.call(call)?.await? {
            MemberResponse::Lease(result) => result,
            other => unreachable!("the response to a lease request is one: {other:?}"),
        }
    }

    /// Changes the membership and returns all members after the change.
    pub(crate) async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<Arc<[MemberInfo]>, RequestError> {
        let call = |token| MemberCall::ChangeMembership(token, change);
        match self.call(call)?.await? {
            MemberResponse::Membership(result) => result,
            other => unreachable!("the response to a membership change is one: {other:?}"),
        }
    }

    /// Transfers leadership to another member and returns when that one leads.
    pub(crate) async fn transfer_leader(&self, to: u64) -> Result<(), RequestError> {
        let call = |token| MemberCall::TransferLeader(token, to);
        match self.call(call)?.await? {
            MemberResponse::Transfer(result) => result,
            other => unreachable!("the response to a leader transfer is one: {other:?}"),
        }
    }

    /// The newest published view.
    pub(crate) fn published(&self) -> Guard<Arc<Published>> {
        self.published.load()
    }

    /// How often the member thread has taken calls from its queue.
    pub(crate) fn receive_count(&self) -> u64 {
        self.queue.receive_count()
    }

    fn call(&self, call: impl FnOnce(Token) -> MemberCall) -> Result<PendingCall, RequestError> {
        let pending = PendingCall::new();
        match self.queue.try_send(call(pending.token())) {
            Ok(()) => Ok(pending),
            Err(error) => {
                pending.cancel();
                Err(match error {
                    QueueError::Full => RequestError::TooManyRequests,
                    QueueError::Closed => RequestError::Stopped,
                })
            }
        }
    }
}
