//! The KV service: keys, transactions and compaction.

use std::pin::Pin;

use futures_util::{Stream, stream};
use metastore_core::api::command::{Command, Request as ReplicatedRequest};
use metastore_core::api::error::KvError;
use metastore_core::api::response::CommandResponse;
use metastore_core::member::admission::{Admission, Operation};
use metastore_core::mvcc::View;
use metastore_proto::etcdserverpb::kv_server::Kv;
use metastore_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::admission::txn_of;
use super::range_chunks::RangeChunks;
use super::read_cost::{self, ReadCost};
use super::yielding_stream::YieldingStream;
use super::{Context, blocking_read, is_response_compressed, range_body, status};

pub(crate) struct KvService {
    context: Context,
}

/// Bytes of a chunk of a range stream: a fraction of a millisecond of work, after which the connection thread can serve
/// other requests.
const CHUNK_BYTES: usize = 64 << 10;

/// The largest response that is compressed, in bytes. That takes some milliseconds.
const COMPRESSED_BYTES_MAX: usize = 256 << 10;

impl KvService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    async fn propose(&self, request: ReplicatedRequest) -> Result<CommandResponse, Status> {
        self.context.propose(Command::from(request)).await
    }

    /// Reads from the published view: on this thread if the read is cheap, else on another one.
    async fn read<T: Send + 'static>(
        &self,
        cost: Option<ReadCost>,
        read: impl FnOnce(&View) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        match cost {
            None => read(&self.context.published().view).map_err(|e| status::from_kv(&e)),
            Some(cost) => blocking_read::run(&self.context, cost, read).await,
        }
    }

    /// Responds to an expensive range whose values may be large.
    async fn large_range(
        &self,
        cost: ReadCost,
        request: RangeRequest,
    ) -> Result<Response<RangeResponse>, Status> {
        let find = move |view: &View| {
            let (message, entries) = view.range_in_pieces(&request, range_body::PIECE_BYTES)?;
            Ok((message, entries.encoded_len(), entries))
        };
        let found = blocking_read::run(&self.context, cost, find).await?;
        let (mut message, entries_bytes, entries) = found;
        self.context.complete(&mut message.header);
        range_body::respond(&message, entries, entries_bytes)
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let compressed = is_response_compressed(&request);
        let request = request.into_inner();
        self.context.admit_read(Operation::Range(&request)).await?;
        let cost = read_cost::of_range(&request);
        if let Some(cost) = cost
            && !request.keys_only
            && !request.count_only
        {
            return self.large_range(cost, request).await;
        }
        let mut response = self.read(cost, move |view| view.range(&request)).await?;
        self.context.complete(&mut response.header);
        Ok(respond(response, compressed))
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let request = request.into_inner();
        self.context
            .admit_read(Operation::RangeStream(&request))
            .await?;
        let view = self.context.published().view.clone();
        let chunks = view
            .range_stream(&request, CHUNK_BYTES)
            .map_err(|e| status::from_kv(&e))?;
        let responses = stream::iter(RangeChunks::new(chunks, self.context.clone()));
        let responses = YieldingStream::new(responses, chunk_bytes);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let request = request.into_inner();
        match self.propose(ReplicatedRequest::Put(request)).await? {
            CommandResponse::Put(mut response) => {
                self.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_outcome("a put")),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let request = request.into_inner();
        match self
            .propose(ReplicatedRequest::DeleteRange(request))
            .await?
        {
            CommandResponse::DeleteRange(mut response) => {
                self.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_outcome("a delete")),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let compressed = is_response_compressed(&request);
        let command = Command::from(ReplicatedRequest::Txn(request.into_inner()));
        let (admission, _reservation) = self.context.admit(Operation::Command(&command))?;
        if admission != Admission::Propose {
            self.context.prepare_read(admission).await?;
            let cost = read_cost::of_txn(txn_of(&command));
            let read = move |view: &View| view.txn_read_only(txn_of(&command));
            let mut response = self.read(cost, read).await?;
            self.context.complete(&mut response.header);
            return Ok(respond(response, compressed));
        }
        self.context.reject_expensive_txn(&command).await?;
        match self.context.propose_admitted(command).await? {
            CommandResponse::Txn(mut response) => {
                self.context.complete(&mut response.header);
                Ok(respond(response, compressed))
            }
            CommandResponse::TxnWithoutResponse { .. } => Err(status::response_too_large()),
            _ => Err(status::unexpected_outcome("a transaction")),
        }
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let request = ReplicatedRequest::Compact(request.into_inner());
        match self.propose(request).await? {
            CommandResponse::Compact { mut response, .. } => {
                self.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_outcome("a compaction")),
        }
    }
}

/// A response to send. A large one is not compressed, because that would hold up all other clients of the thread.
fn respond<T: Message>(response: T, compressed: bool) -> Response<T> {
    let too_large = compressed && response.encoded_len() > COMPRESSED_BYTES_MAX;
    let mut response = Response::new(response);
    if too_large {
        response.disable_compression();
    }
    response
}

fn chunk_bytes(chunk: &Result<RangeStreamResponse, Status>) -> usize {
    chunk.as_ref().map_or(0, Message::encoded_len)
}
