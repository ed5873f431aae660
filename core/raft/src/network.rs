//! The network for openraft. Requests become messages in the outbox, and replies complete them.

use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, AsyncRuntime, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize};

use super::append_stream::{self, AppendStream};
use super::heartbeats::Heartbeats;
use super::openraft_config::INSTALL_TIMEOUT_MS;
use super::outbox::SharedOutbox;
use super::retention::{self, SharedLogRetention};
use super::rpc::Call;
use super::runtime::Executor;
use super::runtime::Stepped;
use super::snapshot_send::{self, Chunk};
use super::state_machine::{SnapshotData, StateDigest};
use super::types::{self, Append, AppendResponse, Peer, Snapshot, TypeConfig, Vote};
use super::{layout, metrics};
use metastore_store::config::{MemberConfig, MemberLimits};
use metastore_store::mvcc::Record;

/// The longest pause before an unreachable peer is tried again. Replication to a peer that is reachable again starts at
/// most this late.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A request to another member.
#[derive(Clone, Serialize, Deserialize)]
pub enum Request {
    /// AppendEntries, which is a heartbeat if it has no entries.
    Append(#[serde(with = "layout")] Append),
    /// An append that must stay behind the previous ones, even if it has no entries.
    AppendInOrder(#[serde(with = "layout")] Append),
    /// RequestVote.
    Vote(types::VoteRequest),
    /// Asks whether a vote would be granted, without changing any term.
    PreVote(types::VoteRequest),
    /// A part of a snapshot.
    Chunk(Chunk),
    /// Announces a transfer of the leadership, and tells its target to campaign.
    Transfer(#[serde(with = "layout")] TransferLeaderRequest<TypeConfig>),
    /// The receiver was removed from the cluster.
    RemovalNotice,
    /// Carries the sender's state hashes for the corruption check. It gets no reply.
    Compare(Vec<StateDigest>),
    /// Asks for the member list. A sender that was removed gets `Reply::Removed` instead.
    ListMembers,
    /// Asks for the values of these evicted records, because the sender's are damaged.
    Values(Vec<Record>),
    /// Asks the leader for a snapshot, because the sender lacks a value for the entry at this index.
    Snapshot(u64),
}

/// A reply to a request.
#[derive(Clone, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to an append.
    Append(AppendResponse),
    /// The reply to a vote or a pre-vote.
    Vote(#[serde(with = "layout")] VoteResponse<TypeConfig>),
    /// The result of installing a snapshot.
    Snapshot(#[serde(with = "layout")] SnapshotResponse<TypeConfig>),
    /// The reply to a leader transfer.
    Transfer(#[serde(with = "layout")] TransferLeaderResponse<TypeConfig>),
    /// The peer received the request.
    Acknowledged,
    /// The requester was removed from the cluster, so the peer does not serve it.
    Removed,
    /// The peer could not serve the request.
    Failed(String),
    /// The members that the peer knows, with their peer URLs.
    Members(Vec<(u64, Vec<String>)>),
    /// The requested records in the same order. Those whose values the peer lacks are still evicted.
    Values(Vec<Record>),
}

/// Makes a client for each peer.
#[derive(Clone)]
pub struct Network {
    heartbeat: Duration,
    outbox: SharedOutbox,
    timeout: Duration,
    retention: SharedLogRetention,
    limits: MemberLimits,
}

/// The client for one peer.
pub struct PeerClient {
    heartbeats: Heartbeats,
    target: u64,
    outbox: SharedOutbox,
    timeout: Duration,
    retention: SharedLogRetention,
    limits: MemberLimits,
}

impl Network {
    /// Creates the network. A peer counts as unreachable if it does not reply within an election timeout. The timeout
    /// is longer than a heartbeat interval because it includes the peer's fsync. A lost message costs the full timeout.
    pub fn new(outbox: SharedOutbox, config: &MemberConfig, retention: SharedLogRetention) -> Self {
        Self {
            outbox,
            heartbeat: config.heartbeat,
            timeout: config.election_timeout,
            retention,
            limits: config.limits,
        }
    }

    /// Sends a snapshot that a follower has asked for, unless it is receiving one already. Like a transfer of
    /// openraft's own, it ends with the current leadership, or when the follower is removed.
    pub fn send_snapshot(
        self,
        executor: &Executor,
        raft: super::Raft,
        target: u64,
        snapshot: Snapshot,
    ) {
        let vote = metrics::vote(&raft);
        drop(executor.spawn(self.transfer_snapshot(raft, target, vote, snapshot)));
    }

    async fn transfer_snapshot(
        mut self,
        raft: super::Raft,
        target: u64,
        vote: Vote,
        snapshot: Snapshot,
    ) {
        if !self.retention.borrow().receivers().contains(&target) {
            let mut client = self.new_client(target, &Peer::default()).await;
            let option = RPCOption::new(Duration::from_millis(INSTALL_TIMEOUT_MS));
            let pause = self.timeout;
            let closed = async move {
                while metrics::vote(&raft) == vote
                    && metrics::replicated_to(&raft).is_some_and(|it| it.contains(&target))
                {
                    Stepped::sleep(pause).await;
                }
                ReplicationClosed::new("the receiver is no longer a follower of this member")
            };
            // The follower asks again if it still needs one.
            drop(client.full_snapshot(vote, snapshot, closed, option).await);
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _node: &Peer) -> PeerClient {
        PeerClient {
            heartbeats: Heartbeats::new(self.heartbeat, 2 * self.timeout),
            target,
            outbox: Rc::clone(&self.outbox),
            timeout: self.timeout,
            retention: Rc::clone(&self.retention),
            limits: self.limits,
        }
    }
}

impl PeerClient {
    async fn call(&self, request: Request) -> Result<Reply, Unreachable<TypeConfig>> {
        let call = Call::start(&self.outbox, self.target, request, self.timeout);
        call.await
            .map_err(|error| unreachable_peer(error.to_string()))
    }

    /// Returns a function that records what the result of an append acknowledges.
    fn recorder(&self) -> impl Fn(&append_stream::Appended) + use<> {
        let (outbox, peer) = (Rc::clone(&self.outbox), self.target);
        move |result| {
            if let Ok(Ok(Some(last))) = result {
                outbox
                    .borrow_mut()
                    .acknowledgements
                    .record(peer, last.index());
            }
        }
    }
}

pub(super) fn unreachable_peer(reason: String) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::error(reason))
}

pub(super) fn mismatched() -> Unreachable<TypeConfig> {
    unreachable_peer("the reply does not match the request".into())
}

/// The results of a stream of appends, in order.
type Appended<'s> = BoxStream<'s, append_stream::Appended>;

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: Append,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let (prev, last) = (rpc.prev_log_id, rpc.last_log_id());
        match self.call(Request::Append(rpc)).await? {
            Reply::Append(reply) => {
                let result = Ok(reply.into_result(prev, last).ok_or_else(mismatched)?);
                self.recorder()(&result);
                result
            }
            _ => Err(mismatched().into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Request::Vote(rpc.into())).await? {
            Reply::Vote(reply) => Ok(reply),
            _ => Err(mismatched().into()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Request::PreVote(rpc.into())).await? {
            Reply::Vote(reply) => Ok(reply),
            _ => Err(mismatched().into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<Appended<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let record = self.recorder();
        // openraft passes a heartbeat as a stream of one request, and replication as one of unknown length.
        if input.size_hint() == (1, Some(1)) {
            let reply: Appended<'s> = Box::pin(
                stream::once(async move {
                    let request = input.next().await.ok_or_else(mismatched)?;
                    self.heartbeats
                        .send(&self.outbox, self.target, request)
                        .await
                })
                .inspect(record),
            );
            return Box::pin(std::future::ready(Ok(reply)));
        }
        let stream = AppendStream::new(
            self.target,
            Rc::clone(&self.outbox),
            Rc::clone(&self.retention),
            self.timeout,
            self.limits.append_bytes,
            input,
        );
        let stream: Appended<'s> = Box::pin(stream.inspect(record));
        Box::pin(std::future::ready(Ok(stream)))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index());
        let _held = retention::retain(&self.retention, self.target, index);
        let sender = snapshot_send::SnapshotSender {
            target: self.target,
            outbox: Rc::clone(&self.outbox),
            timeout: self.timeout,
            install_timeout: option.hard_ttl(),
            chunk_bytes: self.limits.chunk_bytes,
        };
        let response = snapshot_send::send(&sender, vote, snapshot, cancel).await?;
        self.outbox
            .borrow_mut()
            .acknowledgements
            .record(self.target, index);
        Ok(response)
    }

    /// openraft counts all failures since the last success, and pauses for half a second after the end of the series.
    /// So this series is endless.
    fn backoff(&self) -> Option<Backoff> {
        let first = PAUSE_MAX / 4;
        let pauses = [first, first * 2].into_iter();
        Some(Backoff::new(pauses.chain(std::iter::repeat(PAUSE_MAX))))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.call(Request::Transfer(req)).await? {
            Reply::Transfer(reply) => Ok(reply),
            _ => Err(mismatched().into()),
        }
    }
}

#[cfg(test)]
mod tests;
