//! Converts an [`Op`] into the etcd request that a member receives.

use metastore_core::api::command::Request;
use metastore_core::api::lease::LeaseRequestKind;
use metastore_core::state::concurrency;
use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request as OpRequest;
use metastore_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::{OPEN, Op};

impl Op {
    /// The request to propose, or `None` if the operation needs no log entry.
    pub fn request(&self) -> Option<Request> {
        Some(match self {
            Op::Read { .. }
            | Op::ReadTxn(_)
            | Op::Range(_)
            | Op::Renew { .. }
            | Op::TimeToLive { .. }
            | Op::Leases
            | Op::Change(_)
            | Op::List { .. }
            | Op::Transfer { .. } => return None,
            Op::Put { key, value, lease } => Request::Put(put_request(key, value, *lease)),
            Op::Delete { key, end } => Request::DeleteRange(delete_request(key, end)),
            Op::Compact { revision, physical } => Request::Compact(CompactionRequest {
                revision: *revision,
                physical: *physical,
            }),
            Op::ReadAndPut {
                key,
                end,
                revision,
                to,
                value,
            } => both(
                OpRequest::RequestRange(read_request(key, end, *revision)),
                OpRequest::RequestPut(put_request(to, value, 0)),
            ),
            Op::PutAndDelete { key, value } => both(
                OpRequest::RequestPut(put_request(key, value, 0)),
                OpRequest::RequestDeleteRange(delete_request(key, OPEN)),
            ),
            Op::PutAndRead { key, end, value } => both(
                OpRequest::RequestPut(put_request(key, value, 0)),
                OpRequest::RequestRange(read_request(key, end, 0)),
            ),
            Op::Campaign {
                name, lease, value, ..
            } => Request::Txn(concurrency::create_key(name, *lease, value.clone())),
            Op::Resign { claim, revision } => {
                Request::Txn(concurrency::delete_key(claim, *revision))
            }
            Op::PutAsOwner {
                claim,
                revision,
                key,
                value,
            } => Request::Txn(mark_request(claim, *revision, key, value)),
            Op::Grant { id, ttl_seconds } => Request::LeaseGrant(LeaseGrantRequest {
                id: *id,
                ttl: *ttl_seconds,
            }),
            Op::Revoke { id } => Request::LeaseRevoke(LeaseRevokeRequest { id: *id }),
            Op::Txn {
                guards,
                puts,
                deletes,
            } => txn_request(guards, puts, deletes),
        })
    }

    /// The range request. None for other requests.
    pub fn range(&self) -> Option<RangeRequest> {
        match self {
            Op::Read {
                key, end, revision, ..
            } => Some(read_request(key, end, *revision)),
            Op::Range(range_query) => Some(range_query.request()),
            _ => None,
        }
    }

    /// The read-only transaction. None for other requests.
    pub fn read_txn(&self) -> Option<TxnRequest> {
        match self {
            Op::ReadTxn(read_txn) => Some(read_txn.request()),
            _ => None,
        }
    }

    /// The request to the lessor. None for other requests.
    pub fn lease_query(&self) -> Option<LeaseRequestKind> {
        match self {
            Op::Renew { id } => Some(LeaseRequestKind::Renew(*id)),
            Op::TimeToLive { id } => Some(LeaseRequestKind::TimeToLive(*id)),
            Op::Leases => Some(LeaseRequestKind::List),
            _ => None,
        }
    }
}

/// A transaction of two operations without guards.
fn both(one: OpRequest, other: OpRequest) -> Request {
    let success = [one, other].map(|op| RequestOp { request: Some(op) });
    Request::Txn(TxnRequest {
        success: success.into(),
        ..TxnRequest::default()
    })
}

fn txn_request(
    guards: &[(Vec<u8>, i64)],
    puts: &[(Vec<u8>, Vec<u8>)],
    deletes: &[Vec<u8>],
) -> Request {
    let op = |request| RequestOp {
        request: Some(request),
    };
    let puts = puts
        .iter()
        .map(|(key, value)| op(OpRequest::RequestPut(put_request(key, value, 0))));
    let deletes = deletes
        .iter()
        .map(|key| op(OpRequest::RequestDeleteRange(delete_request(key, &[]))));
    let first = guards.first().map_or(&[][..], |(key, _)| key.as_slice());
    Request::Txn(TxnRequest {
        compare: compares(guards),
        success: puts.chain(deletes).collect(),
        failure: vec![op(OpRequest::RequestRange(read_request(first, &[], 0)))],
    })
}

pub(super) fn compares(guards: &[(Vec<u8>, i64)]) -> Vec<Compare> {
    let compare = |(key, at): &(Vec<u8>, i64)| Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        range_end: Vec::new(),
        target_union: Some(TargetUnion::ModRevision(*at)),
    };
    guards.iter().map(compare).collect()
}

/// Has the same guard as the release of a lock.
fn mark_request(claim: &[u8], revision: i64, key: &[u8], value: &[u8]) -> TxnRequest {
    let put = OpRequest::RequestPut(put_request(key, value, 0));
    TxnRequest {
        success: vec![RequestOp { request: Some(put) }],
        ..concurrency::delete_key(claim, revision)
    }
}

pub(super) fn put_request(key: &[u8], value: &[u8], lease: i64) -> PutRequest {
    PutRequest {
        key: key.to_vec(),
        value: value.to_vec(),
        lease,
        ..PutRequest::default()
    }
}

pub(super) fn delete_request(key: &[u8], end: &[u8]) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_vec(),
        range_end: end.to_vec(),
        prev_kv: false,
    }
}

pub(super) fn read_request(key: &[u8], end: &[u8], revision: i64) -> RangeRequest {
    RangeRequest {
        key: key.to_vec(),
        range_end: end.to_vec(),
        revision,
        ..RangeRequest::default()
    }
}
