//! The charge of a request: an upper bound on the bytes that it adds to the store.
//!
//! The rules are etcd's. A put costs its key and value plus 256 bytes, a lease costs 64 bytes, and a transaction costs
//! as much as its more expensive branch. Unlike in etcd, a put with `ignore_value` is charged for the value that it
//! rewrites.

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

use crate::api::command::Request;
use crate::mvcc::store::LEASE_QUOTA_BYTES;
use crate::mvcc::{Record, View};

/// Charged for a put in addition to its key and value, in bytes.
const PUT_OVERHEAD_BYTES: u64 = 256;

/// The charge of the smallest put, in bytes.
pub const PUT_BYTES_MIN: u64 = PUT_OVERHEAD_BYTES + 1;

/// The bytes that a request may add to `view`. A request with a charge of 0 is never rejected for lack of space.
pub(super) fn of(request: &Request, view: &View) -> u64 {
    match request {
        Request::Put(put) => of_put(put, view),
        Request::Txn(txn) => of_txn(txn, view),
        Request::LeaseGrant(_) => LEASE_QUOTA_BYTES,
        Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::Publish(_)
        | Request::NewHistory(_)
        | Request::CopyChecked(_)
        | Request::Absence(_)
        | Request::BackupStamp(_)
        | Request::CutOver(_)
        | Request::Auth(_)
        | Request::Login(_)
        | Request::Alarm(_)
        | Request::Quotas(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(_)
        | Request::LeaseRemaining(_) => 0,
    }
}

/// The charge of a put. A transaction cannot put a key twice, so `ignore_value` always keeps the value in `view`.
pub(super) fn of_put(put: &PutRequest, view: &View) -> u64 {
    let value_len = match put.ignore_value {
        true => live(view, &put.key).map_or(0, Record::value_len),
        false => put.value.len(),
    };
    PUT_OVERHEAD_BYTES + (put.key.len() + value_len) as u64
}

fn of_txn(txn: &TxnRequest, view: &View) -> u64 {
    let of_operation = |operation: &RequestOp| match &operation.request {
        Some(Op::RequestPut(put)) => of_put(put, view),
        Some(Op::RequestTxn(nested)) => of_txn(nested, view),
        _ => 0,
    };
    let of_branch = |branch: &[RequestOp]| branch.iter().map(of_operation).sum::<u64>();
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

/// The record with the current value of a key.
pub(super) fn live<'a>(view: &'a View, key: &[u8]) -> Option<&'a Record> {
    view.history(key)?.live_at(i64::MAX)
}
