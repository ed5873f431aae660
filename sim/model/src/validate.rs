//! Stateless validation of requests. Tests compare the exact result with the core's, so they also detect validation
//! that is too strict.

use std::collections::BTreeSet;

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::error::{self, Error};
use crate::keys::in_range;
use crate::range::has_filters;

/// Validates a range request. It needs a key, and a known sort order and sort target.
pub fn range(request: &RangeRequest) -> Result<(), Error> {
    let known = (0..3).contains(&request.sort_order) && (0..5).contains(&request.sort_target);
    match (request.key.as_slice(), known) {
        ([], _) => Err(error::EMPTY_KEY),
        (_, false) => Err(error::INVALID_SORT_OPTION),
        (_, true) => Ok(()),
    }
}

/// Validates a range stream request. It must be in key order and have no revision filters.
pub fn range_stream(request: &RangeRequest) -> Result<(), Error> {
    range(request)?;
    let descends = request.sort_order == 2;
    if descends || (request.sort_order == 1 && request.sort_target != 0) {
        return Err(error::STREAM_SORT_UNSUPPORTED);
    }
    match has_filters(request) {
        true => Err(error::STREAM_FILTER_UNSUPPORTED),
        false => Ok(()),
    }
}

/// Validates a put. It needs a key, and must not specify a value with `ignore_value` or a lease with `ignore_lease`.
pub fn put(request: &PutRequest) -> Result<(), Error> {
    match request {
        it if it.key.is_empty() => Err(error::EMPTY_KEY),
        it if it.ignore_value && !it.value.is_empty() => Err(error::VALUE_PROVIDED),
        it if it.ignore_lease && it.lease != 0 => Err(error::LEASE_PROVIDED),
        _ => Ok(()),
    }
}

/// Validates a delete. It needs a key.
pub fn delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    match request.key.as_slice() {
        [] => Err(error::EMPTY_KEY),
        _ => Ok(()),
    }
}

/// Validates a transaction. Nested transactions share the limit of `operations_max`, and each operation must be valid.
/// Operations that can run together must not put a key twice, or both put and delete it.
pub fn txn(request: &TxnRequest, operations_max: usize) -> Result<(), Error> {
    operations(request, operations_max)?;
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

fn operations(request: &TxnRequest, allowed: usize) -> Result<(), Error> {
    let lists = [
        request.compare.len(),
        request.success.len(),
        request.failure.len(),
    ];
    let longest = lists.into_iter().max().unwrap_or(0);
    if longest > allowed {
        return Err(error::TOO_MANY_OPERATIONS);
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(error::EMPTY_KEY);
    }
    for operation in [&request.success, &request.failure].into_iter().flatten() {
        match operation.request.as_ref().ok_or(error::KEY_NOT_FOUND)? {
            Request::RequestRange(request) => range(request)?,
            Request::RequestPut(request) => put(request)?,
            Request::RequestDeleteRange(request) => delete_range(request)?,
            Request::RequestTxn(nested) => operations(nested, allowed - longest)?,
        }
    }
    Ok(())
}

/// The keys that a list may put, and the ranges that it may delete.
type Changed<'a> = (BTreeSet<&'a [u8]>, Vec<&'a DeleteRangeRequest>);

fn changes(list: &[RequestOp]) -> Result<Changed<'_>, Error> {
    let (mut puts, mut deletes): Changed<'_> = Changed::default();
    let requests = || {
        list.iter()
            .filter_map(|operation| operation.request.as_ref())
    };
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request
            && delete.range_end != [0]
        {
            // As in etcd, a delete of all keys from a key on does not count.
            deletes.push(delete);
        }
    }
    let mut add = |key, deletes: &[&DeleteRangeRequest]| {
        let deleted = deletes
            .iter()
            .any(|it| in_range(key, &it.key, &it.range_end));
        match deleted || !puts.insert(key) {
            true => Err(error::DUPLICATE_KEY),
            false => Ok(()),
        }
    };
    for request in requests() {
        if let Request::RequestTxn(nested) = request {
            let (then, otherwise) = (changes(&nested.success)?, changes(&nested.failure)?);
            // Only one of the two runs, so both may put the same key.
            for key in then.0.union(&otherwise.0) {
                add(*key, &deletes)?;
            }
            deletes.extend(then.1);
            deletes.extend(otherwise.1);
        }
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            add(&put.key, &deletes)?;
        }
    }
    Ok((puts, deletes))
}
