//! Helpers that build requests concisely.

use metastore_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, request_op::Request,
};
use metastore_test_support::operation::Operation;

pub(super) fn everything() -> Operation {
    Operation::Range(RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    })
}

pub(super) fn range(key: &[u8], revision: i64) -> Operation {
    Operation::Range(RangeRequest {
        key: key.to_vec(),
        revision,
        ..RangeRequest::default()
    })
}

pub(super) fn put_request(key: &[u8], value: &[u8]) -> PutRequest {
    PutRequest {
        key: key.to_vec(),
        value: value.to_vec(),
        ..PutRequest::default()
    }
}

pub(super) fn put(key: &[u8], value: &[u8]) -> Operation {
    Operation::Put(put_request(key, value))
}

pub(super) fn delete(key: &[u8], range_end: &[u8]) -> Operation {
    Operation::Delete(DeleteRangeRequest {
        key: key.to_vec(),
        range_end: range_end.to_vec(),
        ..DeleteRangeRequest::default()
    })
}

pub(super) fn compact(revision: i64) -> Operation {
    Operation::Compact(CompactionRequest {
        revision,
        physical: false,
    })
}

pub(super) fn txn(compare: &[Compare], success: &[RequestOp]) -> Operation {
    Operation::Txn(TxnRequest {
        compare: compare.to_vec(),
        success: success.to_vec(),
        failure: Vec::new(),
    })
}

pub(super) fn nested(success: &[RequestOp]) -> RequestOp {
    op(Request::RequestTxn(TxnRequest {
        success: success.to_vec(),
        ..TxnRequest::default()
    }))
}

pub(super) fn put_op(key: &[u8], value: &[u8]) -> RequestOp {
    put_op_of(put_request(key, value))
}

pub(super) fn put_op_of(request: PutRequest) -> RequestOp {
    op(Request::RequestPut(request))
}

pub(super) fn read_op(revision: i64) -> RequestOp {
    range_op(RangeRequest {
        key: b"there".to_vec(),
        revision,
        ..RangeRequest::default()
    })
}

pub(super) fn range_op(request: RangeRequest) -> RequestOp {
    op(Request::RequestRange(request))
}

pub(super) fn delete_op(key: &[u8], range_end: &[u8]) -> RequestOp {
    op(Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.to_vec(),
        range_end: range_end.to_vec(),
        ..DeleteRangeRequest::default()
    }))
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}
