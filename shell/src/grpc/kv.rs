//! The KV service: keys, transactions and compaction.

use std::pin::Pin;

use futures_util::{Stream, StreamExt, stream};
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request as ReplicatedRequest};
use metastore_core::api::error::KvError;
use metastore_core::api::response::CommandResponse;
use metastore_core::member::admission::{Admission, Operation};
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{RangeSelection, TxnSelection, is_in_key_order};
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::kv_server::Kv;
use metastore_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
    request_op, response_op,
};
use prost::Message;
use tonic::{Code, Request, Response, Status};

use super::admission::txn_of;
use super::authorization::caller;
use super::large_response::Reply;
use super::pages::Page;
use super::range_chunks::RangeChunks;
use super::yielding_stream::YieldingStream;
use super::{Context, blocking_read, is_response_compressed, large_response, status};
use crate::overload::Call;

pub(crate) struct KvService {
    context: Context,
}

type RangeResponses = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

/// Bytes of a chunk of a range stream: a fraction of a millisecond of work, after which the connection thread can serve
/// other requests.
const CHUNK_BYTES: usize = 64 << 10;

/// The field number of `range_response` in `RangeStreamResponse`.
const TAG_RANGE_RESPONSE: u32 = 1;

impl KvService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    pub(super) async fn serve_range(
        &self,
        request: RangeRequest,
        page: Option<Box<Page>>,
        caller: Caller,
        compressed: bool,
    ) -> Result<Reply<RangeSelection>, Status> {
        let access = self.context.access_log.range(&request, &caller);
        let admitted = self
            .context
            .admit_read(Operation::Range(&request, &caller))
            .await;
        let selected = match admitted {
            Ok(()) => self.select(request, page, caller).await,
            Err(status) => Err(status),
        };
        if let Some(mut access) = access {
            access.end_range(&selected);
        }
        let selection = selected?;
        match large_response::is_small(selection.kvs_bytes(), compressed) {
            true => Ok(Reply::Small(selection)),
            false => large_response::of_read(selection.into_message()),
        }
    }

    pub(super) async fn serve_put(
        &self,
        request: PutRequest,
        caller: Caller,
    ) -> Result<Reply<PutResponse>, Status> {
        let command = Command::new(ReplicatedRequest::Put(request), caller);
        match self.write(command).await? {
            CommandResponse::Put(mut response) => {
                self.context.complete(&mut response.header);
                large_response::of_write(response, 1).await
            }
            _ => Err(status::unexpected_response("a put")),
        }
    }

    pub(super) async fn serve_delete_range(
        &self,
        request: DeleteRangeRequest,
        caller: Caller,
    ) -> Result<Reply<DeleteRangeResponse>, Status> {
        let command = Command::new(ReplicatedRequest::DeleteRange(request), caller);
        match self.write(command).await? {
            CommandResponse::DeleteRange(mut response) => {
                self.context.complete(&mut response.header);
                let entries = response.prev_kvs.len();
                large_response::of_write(response, entries).await
            }
            _ => Err(status::unexpected_response("a delete")),
        }
    }

    pub(super) async fn serve_txn(
        &self,
        request: TxnRequest,
        caller: Caller,
        compressed: bool,
    ) -> Result<Reply<TxnResponse>, Status> {
        let command = Command::new(ReplicatedRequest::Txn(request), caller);
        let admission = self.context.admit(Operation::Command(&command)).await?;
        Call::current().request_decoded(command.encoded_len() + decoded_bytes(txn_of(&command)))?;
        if admission != Admission::Propose {
            return self.read_txn(command, admission, compressed).await;
        }
        self.context.wait_for_write_turn(&command).await?;
        match self.context.propose_admitted(command).await? {
            CommandResponse::Txn(mut response) => {
                self.context.complete(&mut response.header);
                let entries = entries(&response);
                large_response::of_write(response, entries).await
            }
            CommandResponse::TxnWithoutResponse { .. } => Err(status::response_too_large()),
            _ => Err(status::unexpected_response("a transaction")),
        }
    }

    async fn write(&self, command: Command) -> Result<CommandResponse, Status> {
        self.context.admit(Operation::Command(&command)).await?;
        Call::current().request_decoded(command.encoded_len())?;
        self.context.wait_for_write_turn(&command).await?;
        self.context.propose_admitted(command).await
    }

    async fn select(
        &self,
        request: RangeRequest,
        page: Option<Box<Page>>,
        caller: Caller,
    ) -> Result<RangeSelection, Status> {
        let select = move |published: &Published, work: &mut Work| {
            Operation::Range(&request, &caller).authorize(published)?;
            Ok(match &page {
                None => published.view.select_range(&request, work)?,
                Some(page) => page.select(&published.view, &request, work)?,
            })
        };
        let mut selection = blocking_read::run(&self.context, select).await?;
        self.context.complete(&mut selection.header);
        Ok(selection)
    }

    async fn read_txn(
        &self,
        command: Command,
        admission: Admission,
        compressed: bool,
    ) -> Result<Reply<TxnResponse>, Status> {
        let access = self.context.access_log.command(&command);
        let selected = self.select_txn(command, admission).await;
        if let Some(mut access) = access {
            access.end_read_txn(&selected);
        }
        let selection = selected?;
        match large_response::is_small(selection.kvs_bytes(), compressed) {
            true => Ok(Reply::Small(selection.into_response())),
            false => large_response::of_read(selection.into_message()),
        }
    }

    async fn select_txn(
        &self,
        command: Command,
        admission: Admission,
    ) -> Result<TxnSelection, Status> {
        self.context.prepare_read(admission).await?;
        let memory_max = Call::current().response_bytes_max();
        let select = move |published: &Published, work: &mut Work| {
            Operation::Command(&command).authorize(published)?;
            Ok(published
                .view
                .select_txn(txn_of(&command), work, memory_max)?)
        };
        let selection = blocking_read::run(&self.context, select).await?;
        let mut selection =
            selection.ok_or_else(|| status::from_kv(&KvError::TooManyOperations))?;
        self.context.complete(&mut selection.header);
        Ok(selection)
    }

    async fn open_range_stream(
        &self,
        request: RangeRequest,
        caller: Caller,
    ) -> Result<Response<RangeResponses>, Status> {
        self.context
            .admit_read(Operation::RangeStream(&request, &caller))
            .await?;
        if request.count_only || !is_in_key_order(&request) {
            // Such a stream has one chunk.
            let message = self.select(request, None, caller).await?.into_message();
            Call::current().end_read_turn();
            let response =
                large_response::of_read(message.nested(TAG_RANGE_RESPONSE))?.into_response();
            return Ok(response.map(|empty| stream::iter([Ok(empty)]).boxed()));
        }
        let open = move |published: &Published, work: &mut Work| {
            Operation::RangeStream(&request, &caller).authorize(published)?;
            Ok(published
                .view
                .range_stream(&request, CHUNK_BYTES)?
                .counted(work)?)
        };
        let chunks = blocking_read::run(&self.context, open).await?;
        // A client may pause a stream while it makes other calls.
        Call::current().end_read_turn();
        let responses = stream::iter(RangeChunks::new(chunks, self.context.clone()));
        let responses = YieldingStream::new(responses, chunk_bytes);
        Ok(Response::new(Box::pin(responses)))
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let compressed = is_response_compressed(&request);
        let page = self
            .context
            .page(request.get_ref(), request.metadata().as_ref())?;
        let reply = self
            .serve_range(request.into_inner(), page, caller(), compressed)
            .await?;
        Ok(reply.map(RangeSelection::into_response).into_response())
    }

    type RangeStreamStream = RangeResponses;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (request, caller) = (request.into_inner(), caller());
        let access = self.context.access_log.range(&request, &caller);
        let opened = self.open_range_stream(request, caller).await;
        if let Some(mut access) = access {
            access.end_with(opened.as_ref().map_or_else(Status::code, |_| Code::Ok));
        }
        opened
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let reply = self.serve_put(request.into_inner(), caller()).await?;
        Ok(reply.into_response())
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let reply = self
            .serve_delete_range(request.into_inner(), caller())
            .await?;
        Ok(reply.into_response())
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let compressed = is_response_compressed(&request);
        let reply = self
            .serve_txn(request.into_inner(), caller(), compressed)
            .await?;
        Ok(reply.into_response())
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let request = ReplicatedRequest::Compact(request.into_inner());
        match self
            .context
            .propose(Command::new(request, caller()))
            .await?
        {
            CommandResponse::Compact { mut response, .. } => {
                self.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_response("a compaction")),
        }
    }
}

/// The memory of a decoded transaction beyond its bytes. An operation of a few bytes takes more than a hundred.
pub(super) fn decoded_bytes(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let operations = operations.map(|operation| match &operation.request {
        Some(request_op::Request::RequestTxn(nested)) => {
            size_of_val(operation) + decoded_bytes(nested)
        }
        _ => size_of_val(operation),
    });
    size_of_val(request.compare.as_slice()) + operations.sum::<usize>()
}

/// The number of records that the ranges and deletes of a transaction return.
fn entries(response: &TxnResponse) -> usize {
    let entries = response.responses.iter().map(|it| match &it.response {
        Some(response_op::Response::ResponseRange(range)) => range.kvs.len(),
        Some(response_op::Response::ResponseDeleteRange(delete)) => delete.prev_kvs.len(),
        Some(response_op::Response::ResponseTxn(nested)) => entries(nested),
        _ => 1,
    });
    entries.sum()
}

fn chunk_bytes(chunk: &Result<RangeStreamResponse, Status>) -> usize {
    chunk.as_ref().map_or(0, Message::encoded_len)
}
