//! The Batch service. A batch is a transaction without compares, and without the limit on operations.

use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::error::KvError;
use metastore_core::api::response::CommandResponse;
use metastore_core::member::admission::Operation;
use metastore_core::mvcc::work::Work;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::response_op::Response as Done;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, ResponseOp, TxnRequest};
use metastore_proto::metastorepb::batch_server::Batch;
use metastore_proto::metastorepb::{
    BatchDeleteRequest, BatchPutRequest, BatchResponse, BatchResult,
};
use tonic::{Request, Response, Status};

use super::kv::decoded_bytes;
use crate::admission::{AdmittedRequest, txn_of};
use crate::rpc::{reply, status};

pub(crate) struct BatchService {
    pub(crate) request: AdmittedRequest,
}

type BatchReply = Result<Response<BatchResponse>, Status>;

impl BatchService {
    async fn execute(&self, operations: impl ExactSizeIterator<Item = Op>) -> BatchReply {
        let count = operations.len();
        if count == 0 {
            return Err(status::from_kv(&KvError::EmptyKey));
        }
        if count as u64 * Work::WRITE > Work::ENTRY_MAX {
            return Err(status::from_kv(&KvError::TooManyOperations));
        }
        let success = operations
            .map(|op| RequestOp { request: Some(op) })
            .collect();
        let command = self.request.command(ReplicatedRequest::Txn(TxnRequest {
            success,
            ..TxnRequest::default()
        }));
        self.request
            .call
            .request_decoded(command.encoded_len() + decoded_bytes(txn_of(&command)))?;
        self.request.check(Operation::Batch(&command)).await?;
        self.request.wait_for_write_permit(&command).await?;
        let CommandResponse::Txn(mut done) = self.request.propose_checked(command.clone()).await?
        else {
            return Err(status::response_too_large());
        };
        self.request.context.complete(&mut done.header);
        let results = txn_of(&command)
            .success
            .iter()
            .zip(done.responses)
            .map(result)
            .collect();
        reply::of_write(
            BatchResponse {
                header: done.header,
                results,
            },
            count,
        )
        .await
        .map(reply::Reply::into_response)
    }
}

fn result((request, response): (&RequestOp, ResponseOp)) -> BatchResult {
    match (&request.request, response.response) {
        (Some(Op::RequestPut(put)), Some(Done::ResponsePut(done))) => BatchResult {
            key: put.key.clone(),
            prev_kv: done.prev_kv,
            deleted: false,
        },
        (Some(Op::RequestDeleteRange(delete)), Some(Done::ResponseDeleteRange(mut done))) => {
            BatchResult {
                key: delete.key.clone(),
                prev_kv: done.prev_kvs.pop(),
                deleted: done.deleted > 0,
            }
        }
        _ => unreachable!("a batch has puts or deletes, each with its own kind of response"),
    }
}

#[tonic::async_trait]
impl Batch for BatchService {
    async fn batch_put(&self, request: Request<BatchPutRequest>) -> BatchReply {
        self.execute(request.into_inner().puts.into_iter().map(Op::RequestPut))
            .await
    }

    async fn batch_delete(&self, request: Request<BatchDeleteRequest>) -> BatchReply {
        let BatchDeleteRequest { keys, prev_kv } = request.into_inner();
        let delete = move |key| {
            Op::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end: Vec::new(),
                prev_kv,
            })
        };
        self.execute(keys.into_iter().map(delete)).await
    }
}
