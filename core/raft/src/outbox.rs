//! The outbox: queues openraft's disk writes, peer messages and proposal results until the member takes them.
//!
//! openraft's storage, network and responders write to the outbox. The member drains it after every input, and feeds
//! confirmations back in: that a write is durable, or that a peer has replied.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{ForwardReason, ForwardToLeader};
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::{OneshotReceiverOf, OneshotSenderOf};
use openraft::type_config::async_runtime::OneshotSender;

use super::acknowledgements::Acknowledgements;
use super::disk_op::DiskReply;
use super::links::{Link, Links};
use super::message::{Body, PeerMessage};
use super::network::{Reply, Request};
use super::types::TypeConfig;
use crate::disk_op::DiskOp;
use crate::request_id::first_request_id;
use metastore_store::api::error::NoResponse;
use metastore_store::api::error::{ApplyError, RequestError};
use metastore_store::api::response::CommandResponse;
use metastore_store::mvcc::FileSet;
use metastore_store::state::checkpoint::Checkpoint;
use metastore_store::storage::directories::Directories;
use metastore_store::storage::wal::Record;

/// The outbox. openraft's adapters and the member share it on one thread.
pub type SharedOutbox = Rc<RefCell<Outbox>>;

/// A message and its receiver.
pub struct OutgoingMessage {
    /// The id of the receiver.
    pub to: u64,
    /// What it receives.
    pub message: PeerMessage,
}

/// The result of a proposal.
pub enum ProposalResult {
    /// Applied at this index with this response.
    Applied(u64, Result<CommandResponse, ApplyError>),
    /// The leader cannot accept proposals right now, because no quorum has recently confirmed it or it is transferring
    /// leadership. Propose again soon.
    Retry,
    /// The proposal failed on this member. After `LeaderChanged`, another leader may still commit it.
    Rejected(RequestError),
}

/// The queues to the disk, the peers and the clients, and the operations that await confirmation.
#[derive(Default)]
pub struct Outbox {
    disk: VecDeque<DiskOp>,
    /// Messages with entries or chunks of a snapshot. Sending them may take a while.
    bulk: VecDeque<OutgoingMessage>,
    /// All other messages. They go first.
    urgent: VecDeque<OutgoingMessage>,
    proposal_results: VecDeque<(u64, ProposalResult)>,
    /// The response to the entry that was just applied. Its responder runs next.
    response: Option<Result<CommandResponse, ApplyError>>,
    /// Why that response is incomplete, if it is.
    no_response: Option<NoResponse>,
    last_ticket: u64,
    confirmed_ticket: u64,
    /// The channels that wait for a [`DiskReply`], by the number of the call.
    disk_calls: BTreeMap<u64, OneshotSenderOf<TypeConfig, DiskReply>>,
    /// The outgoing snapshots that hold a view. See [`Outbox::add_reader`].
    pub(super) readers: BTreeMap<u64, (u64, OneshotSenderOf<TypeConfig, ()>)>,
    pending_writes: VecDeque<(u64, PendingWrite)>,
    /// The index of the snapshot that is installed once it is durable, and the channel that waits for that.
    checkpoint: Option<(u64, OneshotSenderOf<TypeConfig, CheckpointResult>)>,
    calls: BTreeMap<u64, PendingCall>,
    /// The time of the current step.
    pub now: Duration,
    /// What is known about the link to each peer.
    pub links: Links,
    /// What the followers have acknowledged.
    pub acknowledgements: Acknowledgements,
    /// The snapshot transfers that have begun or ended.
    pub transfers: super::transfers::Transfers,
    next_call: u64,
    snapshot_requests: VecDeque<SnapshotRequest>,
}

/// A request to a peer that has no reply yet.
struct PendingCall {
    to: u64,
    reply: ReplySender,
    /// `None` for a bulk message, whose time says little about the round trip.
    sent_at: Option<Duration>,
}

/// Raft's request for permission to send a snapshot. Dropping the request denies it.
pub struct SnapshotRequest {
    /// The id of the follower that needs the snapshot.
    pub target: u64,
    /// The last entry in the snapshot.
    pub index: u64,
    allowed: OneshotSenderOf<TypeConfig, ()>,
}

impl SnapshotRequest {
    /// Lets the transfer begin.
    pub fn allow(self) {
        // If the receiver is gone, raft does not need the snapshot any more.
        let _ = self.allowed.send(());
    }
}

/// The files of a durable checkpoint, if it is incremental, or why it was not written.
type CheckpointResult = Result<Option<Arc<FileSet>>, String>;

/// Tells openraft that something is durable, or why not.
type DurabilitySender = OneshotSenderOf<TypeConfig, Result<(), io::Error>>;

/// Tells the sender of a request the reply, or why there is none.
type ReplySender = OneshotSenderOf<TypeConfig, Result<Reply, String>>;

enum PendingWrite {
    Flushed(IOFlushed<TypeConfig>),
    Awaited(DurabilitySender),
}

impl Outbox {
    /// `incarnation` separates the call numbers from those of this member's earlier runs, whose replies may still
    /// arrive.
    pub fn new(incarnation: u32) -> Self {
        Self {
            next_call: first_request_id(incarnation),
            ..Self::default()
        }
    }

    // The disk.

    /// Queues records that need no fsync of their own. They become durable with the next synced write.
    pub(crate) fn write_without_sync(&mut self, records: Vec<Record>) {
        self.write(records, false);
    }

    /// Writes records and tells openraft when they are durable.
    pub(crate) fn write_with_callback(
        &mut self,
        records: Vec<Record>,
        callback: IOFlushed<TypeConfig>,
    ) {
        let ticket = self.write(records, true);
        self.pending_writes
            .push_back((ticket, PendingWrite::Flushed(callback)));
    }

    /// Writes records. The receiver resolves when they are durable.
    pub(crate) fn write_synced(
        &mut self,
        records: Vec<Record>,
    ) -> OneshotReceiverOf<TypeConfig, Result<(), io::Error>> {
        let ticket = self.write(records, true);
        let (sender, receiver) = TypeConfig::oneshot();
        self.pending_writes
            .push_back((ticket, PendingWrite::Awaited(sender)));
        receiver
    }

    /// Stores the ids of the peers' data directories. Returns the ticket with which they are confirmed.
    pub fn write_directories(&mut self, directories: Directories) -> u64 {
        self.disk.push_back(DiskOp::Directories(directories));
        self.write(Vec::new(), true)
    }

    /// Stores a snapshot from a leader. The receiver resolves when it is durable, or with an error if another snapshot
    /// replaces it first.
    pub(crate) fn write_checkpoint(
        &mut self,
        mut checkpoint: Checkpoint,
    ) -> OneshotReceiverOf<TypeConfig, CheckpointResult> {
        let (sender, receiver) = TypeConfig::oneshot();
        checkpoint.awaited = true;
        self.checkpoint = Some((checkpoint.index, sender));
        self.disk.push_back(DiskOp::Checkpoint(checkpoint.into()));
        receiver
    }

    /// The receiver resolves when a view with these [released bytes](metastore_store::mvcc::View::released_bytes) must be dropped.
    pub(super) fn add_reader(
        &mut self,
        number: u64,
        released_bytes: u64,
    ) -> OneshotReceiverOf<TypeConfig, ()> {
        let (sender, receiver) = TypeConfig::oneshot();
        self.readers.insert(number, (released_bytes, sender));
        receiver
    }

    /// Ends the outgoing snapshots whose views are older. This must run inside the executor.
    pub fn end_readers(&mut self, released_bytes_min: u64) {
        self.readers.retain(|_, it| it.0 >= released_bytes_min);
    }

    /// Starts the operation that `op` builds from the number of the call. The receiver resolves with its reply.
    pub fn call_disk(
        &mut self,
        op: impl FnOnce(u64) -> DiskOp,
    ) -> OneshotReceiverOf<TypeConfig, DiskReply> {
        let (call, (sender, receiver)) = (self.next_number(), TypeConfig::oneshot());
        self.disk_calls.insert(call, sender);
        self.disk.push_back(op(call));
        receiver
    }

    /// Passes the disk's reply to the task that waits for it.
    pub fn finish_disk_call(&mut self, call: u64, reply: DiskReply) {
        if let Some(sender) = self.disk_calls.remove(&call) {
            drop(sender.send(reply));
        }
    }

    /// The ticket that the next write gets.
    pub(crate) fn next_ticket(&self) -> u64 {
        self.last_ticket + 1
    }

    /// Whether the write with this ticket has completed.
    pub(crate) fn is_confirmed(&self, ticket: u64) -> bool {
        ticket <= self.confirmed_ticket
    }

    /// The receivers of the pending calls.
    pub fn called(&self) -> impl Iterator<Item = u64> {
        self.calls.values().map(|it| it.to)
    }

    fn write(&mut self, records: Vec<Record>, sync: bool) -> u64 {
        self.last_ticket += 1;
        self.disk.push_back(DiskOp::Write {
            ticket: self.last_ticket,
            records,
            sync,
        });
        self.last_ticket
    }

    /// Completes all writes up to and including ticket `up_to` with the disk's result.
    pub fn confirm_writes(&mut self, up_to: u64, result: &Result<(), String>) {
        assert!(
            (self.confirmed_ticket..=self.last_ticket).contains(&up_to),
            "the disk confirms only writes that it was given, and in their order"
        );
        self.confirmed_ticket = up_to;
        while self
            .pending_writes
            .front()
            .is_some_and(|(ticket, _)| *ticket <= up_to)
        {
            let Some((_, waiter)) = self.pending_writes.pop_front() else {
                break;
            };
            let result = result.clone().map_err(io::Error::other);
            match waiter {
                PendingWrite::Flushed(callback) => callback.io_completed(result),
                // If the receiver is gone, openraft has stopped.
                PendingWrite::Awaited(sender) => drop(sender.send(result)),
            }
        }
    }

    /// Whether a snapshot from a leader is being written to the disk.
    pub fn is_checkpoint_pending(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Passes the result of writing the checkpoint at `index` to the task that waits for it, if there is one.
    pub fn confirm_checkpoint(&mut self, index: u64, result: CheckpointResult) {
        if let Some((_, sender)) = self.checkpoint.take_if(|(awaited, _)| *awaited == index) {
            drop(sender.send(result));
        }
    }

    // The peers.

    /// Sends a request. The receiver resolves with the reply, or with the reason why there is none. The returned number
    /// is for [`Outbox::forget_call`].
    pub fn call(
        &mut self,
        to: u64,
        request: Request,
    ) -> (u64, OneshotReceiverOf<TypeConfig, Result<Reply, String>>) {
        let call = self.next_call;
        self.next_call += 1;
        let (sender, receiver) = TypeConfig::oneshot();
        let message = PeerMessage {
            call,
            body: Body::Request(request),
        };
        let sent_at = (!message.is_bulk()).then_some(self.now);
        self.calls.insert(
            call,
            PendingCall {
                to,
                reply: sender,
                sent_at,
            },
        );
        let queue = match message.is_bulk() {
            true => &mut self.bulk,
            false => &mut self.urgent,
        };
        queue.push_back(OutgoingMessage { to, message });
        (call, receiver)
    }

    /// Asks the member whether a snapshot may be sent. The receiver resolves with an error if not.
    pub(crate) fn request_snapshot(
        &mut self,
        target: u64,
        index: u64,
    ) -> OneshotReceiverOf<TypeConfig, ()> {
        let (allowed, receiver) = TypeConfig::oneshot();
        self.snapshot_requests.push_back(SnapshotRequest {
            target,
            index,
            allowed,
        });
        receiver
    }

    /// Returns a number that is greater than all earlier ones of this incarnation.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.next_call += 1;
        self.next_call - 1
    }

    /// Drops a request whose reply is not needed any more.
    pub fn forget_call(&mut self, call: u64) {
        self.calls.remove(&call);
    }

    #[cfg(test)]
    pub(crate) fn pending_calls(&self) -> usize {
        self.calls.len()
    }

    /// Queues the reply to a call of the peer `to`.
    pub fn reply(&mut self, to: u64, call: u64, reply: Reply) {
        self.urgent.push_back(OutgoingMessage {
            to,
            message: PeerMessage {
                call,
                body: Body::Reply(reply),
            },
        });
    }

    /// Whether `call` is a pending request to member `from`. If not, the reply is late, belongs to an earlier
    /// incarnation, or comes from the wrong member.
    pub fn is_pending(&self, from: u64, call: u64) -> bool {
        self.calls.get(&call).is_some_and(|it| it.to == from)
    }

    /// How long a small request has waited for its reply.
    pub fn round_trip_of(&self, call: u64) -> Option<Duration> {
        Some(self.now - self.calls.get(&call)?.sent_at?)
    }

    /// What is known about the link to this peer.
    pub fn link(&self, peer: u64) -> Link {
        self.links.get(&peer).copied().unwrap_or_default()
    }

    /// Completes a request. Unknown numbers are ignored: the reply is late or belongs to an earlier incarnation.
    pub fn finish_call(&mut self, call: u64, result: Result<Reply, String>) {
        if let Some(pending) = self.calls.remove(&call) {
            drop(pending.reply.send(result));
        }
    }

    // The clients.

    /// Keeps the response to an entry for the responder, which openraft runs next.
    pub(crate) fn set_response(&mut self, response: Result<CommandResponse, ApplyError>) {
        assert!(self.response.is_none(), "one entry is applied at a time");
        self.response = Some(response);
    }

    /// Drops the response to an entry that has no client on this member.
    pub(crate) fn clear_response(&mut self) {
        (self.response, self.no_response) = (None, None);
    }

    /// Notes that the next entry is applied without the response that a client waits for.
    pub(crate) fn omit_response(&mut self, reason: NoResponse) {
        self.no_response = Some(reason);
    }

    pub(crate) fn finish_applied(&mut self, proposal: u64, index: u64) {
        let response = self
            .response
            .take()
            .expect("apply sets the response before the responder runs");
        let result = match (response, self.no_response) {
            (Ok(_), Some(reason)) => ProposalResult::Rejected(RequestError::NoResponse(reason)),
            (response, _) => ProposalResult::Applied(index, response),
        };
        self.proposal_results.push_back((proposal, result));
    }

    pub(crate) fn finish_forward(&mut self, proposal: u64, forward: &ForwardToLeader<TypeConfig>) {
        let result = match forward.reason {
            // During a leader transfer no member accepts proposals. They wait for the next leader.
            ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => {
                ProposalResult::Retry
            }
            _ => ProposalResult::Rejected(RequestError::NotLeader {
                leader: forward.leader_id,
            }),
        };
        self.proposal_results.push_back((proposal, result));
    }

    /// Fails a proposal whose entry was appended here but then abandoned. Another leader may still commit it.
    pub(crate) fn finish_lost(&mut self, proposal: u64) {
        self.proposal_results.push_back((
            proposal,
            ProposalResult::Rejected(RequestError::LeaderChanged),
        ));
    }

    // The member's side.

    /// Takes the oldest operation for the disk.
    pub fn next_disk(&mut self) -> Option<DiskOp> {
        self.disk.pop_front()
    }

    /// Takes the next message for a peer.
    pub fn next_message(&mut self) -> Option<OutgoingMessage> {
        self.urgent.pop_front().or_else(|| self.bulk.pop_front())
    }

    /// Takes the oldest request for permission to send a snapshot.
    pub fn next_snapshot_request(&mut self) -> Option<SnapshotRequest> {
        self.snapshot_requests.pop_front()
    }

    /// Takes the oldest result of a proposal, with the number of that proposal.
    pub fn next_proposal_result(&mut self) -> Option<(u64, ProposalResult)> {
        self.proposal_results.pop_front()
    }
}
