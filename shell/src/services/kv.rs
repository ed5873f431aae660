//! The KV service: keys, transactions and compaction.

pub(crate) mod pages;
mod range_chunks;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use futures_util::{Stream, StreamExt, stream};
use http::HeaderMap;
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

use self::pages::Page;
use self::range_chunks::RangeChunks;
use crate::access_log::Entry;
use crate::admission::{AdmittedRequest, blocking_read, txn_of};
use crate::member::compacted_views::CompactedViews;
use crate::metrics;
use crate::overload::Unsent;
use crate::rpc::metadata::is_response_compressed;
use crate::rpc::reply::{self, Reply};
use crate::rpc::status;
use crate::rpc::yielding_stream::YieldingStream;
use crate::services::{slow_readers, values};

pub(crate) struct KvService {
    pub(crate) request: AdmittedRequest,
    pub(crate) compacted_views: Option<CompactedViews>,
}

type RangeResponses = Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

/// Bytes of a chunk of a range stream: a fraction of a millisecond of work, after which the connection thread can serve
/// other requests.
const CHUNK_BYTES: usize = 64 << 10;

/// The field number of `range_response` in `RangeStreamResponse`.
const TAG_RANGE_RESPONSE: u32 = 1;

impl KvService {
    /// How a range is paged, or `None` if it is read as etcd reads it.
    #[inline]
    pub(crate) fn page(
        &self,
        request: &RangeRequest,
        headers: &HeaderMap,
    ) -> Result<Option<Box<Page>>, Status> {
        let bytes_max = self.request.context.limits.page_bytes_max;
        Page::of(request, headers, bytes_max, self.compacted_views.as_ref())
    }

    pub(crate) async fn serve_range(
        &self,
        request: RangeRequest,
        page: Option<Box<Page>>,
        compressed: bool,
    ) -> Result<Reply<RangeSelection>, Status> {
        let access = self.log_range(&request);
        let admitted = self
            .request
            .admit_read(Operation::Range(&request, &self.request.caller))
            .await;
        // The read may outlast a compaction.
        let compact_revision = self.compact_revision();
        let selected = match admitted {
            Ok(()) => self.select(request, page).await,
            Err(status) => Err(status),
        };
        if let Some(mut access) = access {
            access.end_range(&selected);
        }
        let selection = selected?;
        match (
            reply::is_small(&self.request.call, selection.kvs_bytes(), compressed),
            selection.lacks_values(),
        ) {
            (true, false) => Ok(Reply::Small(selection)),
            // Boxed, so that they do not enlarge the future of every call.
            (true, true) => Box::pin(values::load(&self.request.context, selection))
                .await
                .map(Reply::Small),
            (false, _) => {
                Box::pin(values::reply(
                    &self.request,
                    selection.into_message(),
                    compact_revision,
                ))
                .await
            }
        }
    }

    pub(crate) async fn serve_put(
        &self,
        request: PutRequest,
    ) -> Result<Reply<PutResponse>, Status> {
        let command = self.request.command(ReplicatedRequest::Put(request));
        match self.request.write(command).await? {
            CommandResponse::Put(mut response) => {
                self.request.context.complete(&mut response.header);
                reply::of_write(response, 1).await
            }
            _ => Err(status::unexpected_response("a put")),
        }
    }

    pub(crate) async fn serve_delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<Reply<DeleteRangeResponse>, Status> {
        let command = self
            .request
            .command(ReplicatedRequest::DeleteRange(request));
        match self.request.write(command).await? {
            CommandResponse::DeleteRange(mut response) => {
                self.request.context.complete(&mut response.header);
                let entries = response.prev_kvs.len();
                reply::of_write(response, entries).await
            }
            _ => Err(status::unexpected_response("a delete")),
        }
    }

    pub(crate) async fn serve_txn(
        &self,
        request: TxnRequest,
        compressed: bool,
    ) -> Result<Reply<TxnResponse>, Status> {
        let command = self.request.command(ReplicatedRequest::Txn(request));
        let admission = self.request.check(Operation::Command(&command)).await?;
        self.request
            .call
            .request_decoded(command.encoded_len() + decoded_bytes(txn_of(&command)))?;
        if admission != Admission::Propose {
            return self.read_txn(command, admission, compressed).await;
        }
        self.request.wait_for_write_permit(&command).await?;
        match self.request.propose_checked(command).await? {
            CommandResponse::Txn(mut response) => {
                self.request.context.complete(&mut response.header);
                let entries = entries(&response);
                reply::of_write(response, entries).await
            }
            CommandResponse::TxnWithoutResponse { .. } => Err(status::response_too_large()),
            _ => Err(status::unexpected_response("a transaction")),
        }
    }

    fn compact_revision(&self) -> i64 {
        self.request.context.published().view.compact_revision()
    }

    #[inline]
    fn log_range(&self, range: &RangeRequest) -> Option<Box<Entry<'_>>> {
        let AdmittedRequest {
            context,
            call,
            caller,
            ..
        } = &self.request;
        context.access_log.range(call, range, caller)
    }

    async fn select(
        &self,
        request: RangeRequest,
        page: Option<Box<Page>>,
    ) -> Result<RangeSelection, Status> {
        let caller = self.request.caller.clone();
        let select = move |published: &Published, work: &mut Work| {
            Operation::Range(&request, &caller).authorize(published)?;
            Ok(match &page {
                None => published.view.select_range(&request, work)?,
                Some(page) => page.select(&published.view, &request, work)?,
            })
        };
        let began = Instant::now();
        let selected = blocking_read::run(&self.request, select).await;
        metrics::record_range(began.elapsed(), selected.is_ok());
        let mut selection = selected?;
        self.request.context.complete(&mut selection.header);
        Ok(selection)
    }

    async fn read_txn(
        &self,
        command: Command,
        admission: Admission,
        compressed: bool,
    ) -> Result<Reply<TxnResponse>, Status> {
        let access = self
            .request
            .context
            .access_log
            .command(&self.request.call, &command);
        let compact_revision = self.compact_revision();
        let selected = self.select_txn(command, admission).await;
        if let Some(mut access) = access {
            access.end_read_txn(&selected);
        }
        let selection = selected?;
        match reply::is_small(&self.request.call, selection.kvs_bytes(), compressed) {
            true => Ok(Reply::Small(
                Box::pin(values::load(&self.request.context, selection))
                    .await?
                    .into_response(),
            )),
            false => {
                Box::pin(values::reply(
                    &self.request,
                    selection.into_message(),
                    compact_revision,
                ))
                .await
            }
        }
    }

    async fn select_txn(
        &self,
        command: Command,
        admission: Admission,
    ) -> Result<TxnSelection, Status> {
        self.request.prepare_read(admission).await?;
        let memory_max = self.request.call.response_bytes_max();
        let select = move |published: &Published, work: &mut Work| {
            Operation::Command(&command).authorize(published)?;
            Ok(published
                .view
                .select_txn(txn_of(&command), work, memory_max)?)
        };
        let selection = blocking_read::run(&self.request, select).await?;
        let mut selection =
            selection.ok_or_else(|| status::from_kv(&KvError::TooManyOperations))?;
        let ranges = selection.ranges().len() as u64;
        metrics::RANGES.inc_by(ranges);
        metrics::TXNS.inc_by((ranges > 1).into());
        self.request.context.complete(&mut selection.header);
        Ok(selection)
    }

    async fn open_range_stream(
        &self,
        request: RangeRequest,
    ) -> Result<Response<RangeResponses>, Status> {
        self.request
            .admit_read(Operation::RangeStream(&request, &self.request.caller))
            .await?;
        let compact_revision = self.compact_revision();
        if request.count_only || !is_in_key_order(&request) {
            // Such a stream has one chunk.
            let message = self.select(request, None).await?.into_message();
            self.request.call.release_read_permit();
            let response = values::reply(
                &self.request,
                message.nested(TAG_RANGE_RESPONSE),
                compact_revision,
            )
            .await?
            .into_response();
            return Ok(response.map(|empty| stream::iter([Ok(empty)]).boxed()));
        }
        let caller = self.request.caller.clone();
        let open = move |published: &Published, work: &mut Work| {
            Operation::RangeStream(&request, &caller).authorize(published)?;
            Ok(published
                .view
                .range_stream(&request, CHUNK_BYTES)?
                .counted(work)?)
        };
        let chunks = blocking_read::run(&self.request, open).await?;
        metrics::RANGES.inc();
        // A client may pause a stream while it makes other calls.
        self.request.call.release_read_permit();
        let context = Arc::clone(&self.request.context);
        let (chunks, call) = (
            RangeChunks::new(chunks, Arc::clone(&context)),
            Arc::clone(&self.request.call),
        );
        let responses = stream::iter(chunks).then(move |chunk| {
            let (context, call) = (Arc::clone(&context), Arc::clone(&call));
            async move {
                let chunk = chunk?;
                let _memory = Unsent::for_message(&call, chunk.kvs_bytes()).await?;
                Ok(RangeStreamResponse {
                    range_response: Some(values::load(&context, chunk).await?.into_response()),
                })
            }
        });
        let responses = slow_readers::watch(
            &self.request.context,
            compact_revision,
            responses.boxed(),
            Message::encoded_len,
        );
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
        let page = self.page(request.get_ref(), request.metadata().as_ref())?;
        let reply = self
            .serve_range(request.into_inner(), page, compressed)
            .await?;
        Ok(reply.map(RangeSelection::into_response).into_response())
    }

    type RangeStreamStream = RangeResponses;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let request = request.into_inner();
        let access = self.log_range(&request);
        let opened = self.open_range_stream(request).await;
        if let Some(mut access) = access {
            access.end_with(opened.as_ref().map_or_else(Status::code, |_| Code::Ok));
        }
        opened
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let reply = self.serve_put(request.into_inner()).await?;
        Ok(reply.into_response())
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let reply = self.serve_delete_range(request.into_inner()).await?;
        Ok(reply.into_response())
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let compressed = is_response_compressed(&request);
        let reply = self.serve_txn(request.into_inner(), compressed).await?;
        Ok(reply.into_response())
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let request = ReplicatedRequest::Compact(request.into_inner());
        match self.request.propose(self.request.command(request)).await? {
            CommandResponse::Compact { mut response, .. } => {
                self.request.context.complete(&mut response.header);
                Ok(Response::new(response))
            }
            _ => Err(status::unexpected_response("a compaction")),
        }
    }
}

/// The memory that a decoded transaction takes beyond its encoded size, in bytes. An operation that is encoded in a few
/// bytes takes more than a hundred.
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

/// The work of a chunk, in bytes. A short one may have skipped many deleted keys.
fn chunk_bytes(chunk: &Result<RangeStreamResponse, Status>) -> usize {
    CHUNK_BYTES.max(chunk.as_ref().map_or(0, Message::encoded_len))
}
