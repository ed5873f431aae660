//! Request validation that does not depend on the state. The checks run in the same order as in etcd.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::api::error::KvError;
use crate::api::key::KeyRange;

/// Limits of transactions, from the configuration of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnLimits {
    /// The maximum number of operations, and of compares, in a transaction. Nested transactions count against the same
    /// limit.
    pub txn_operations_max: usize,
}

impl Default for TxnLimits {
    fn default() -> Self {
        TxnLimits {
            txn_operations_max: 128,
        }
    }
}

/// Checks a range request.
pub fn range(request: &RangeRequest, _limits: &TxnLimits) -> Result<(), KvError> {
    if request.key.is_empty() {
        return Err(KvError::EmptyKey);
    }
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if known {
        Ok(())
    } else {
        Err(KvError::InvalidSortOption)
    }
}

/// Checks a range stream request. Streams support fewer options than ranges.
pub fn range_stream(request: &RangeRequest, limits: &TxnLimits) -> Result<(), KvError> {
    range(request, limits)?;
    let by_key = request.sort_order == SortOrder::Ascend as i32
        && request.sort_target == SortTarget::Key as i32;
    if request.sort_order != SortOrder::None as i32 && !by_key {
        return Err(KvError::StreamSortUnsupported);
    }
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    if filters == [0; 4] {
        Ok(())
    } else {
        Err(KvError::StreamFilterUnsupported)
    }
}

/// Checks a put request.
pub fn put(request: &PutRequest, _limits: &TxnLimits) -> Result<(), KvError> {
    if request.key.is_empty() {
        return Err(KvError::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete request.
pub fn delete_range(request: &DeleteRangeRequest, _limits: &TxnLimits) -> Result<(), KvError> {
    if request.key.is_empty() {
        Err(KvError::EmptyKey)
    } else {
        Ok(())
    }
}

/// Checks a transaction: first the operations of both branches at all depths, then duplicate keys.
pub fn txn(request: &TxnRequest, limits: &TxnLimits) -> Result<(), KvError> {
    operations(request, limits.txn_operations_max, limits)?;
    WrittenKeys::of(&request.success)?;
    WrittenKeys::of(&request.failure)?;
    Ok(())
}

fn operations(request: &TxnRequest, budget: usize, limits: &TxnLimits) -> Result<(), KvError> {
    let size = request
        .compare
        .len()
        .max(request.success.len())
        .max(request.failure.len());
    let rest = budget.checked_sub(size).ok_or(KvError::TooManyOperations)?;
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(KvError::EmptyKey);
    }
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(request)) => range(request, limits)?,
            Some(Request::RequestPut(request)) => put(request, limits)?,
            Some(Request::RequestDeleteRange(request)) => delete_range(request, limits)?,
            Some(Request::RequestTxn(request)) => operations(request, rest, limits)?,
            None => return Err(KvError::KeyNotFound),
        }
    }
    Ok(())
}

/// The keys that a list of operations may put and delete, including nested transactions.
#[derive(Default)]
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeySet<'a>,
}

impl<'a> WrittenKeys<'a> {
    /// Collects the keys and rejects duplicates.
    ///
    /// Clients see the order: first the deletes of this list, then each nested transaction, then the puts of this list.
    /// A nested put conflicts with the deletes collected so far. These do not include the deletes in the other branch
    /// of its own transaction, because only one branch runs.
    fn of(list: &'a [RequestOp]) -> Result<WrittenKeys<'a>, KvError> {
        let mut all = WrittenKeys::default();
        for operation in list {
            if let Some(Request::RequestDeleteRange(request)) = &operation.request {
                all.deletes
                    .insert(KeyRange::new(&request.key, &request.range_end));
            }
        }
        for operation in list {
            if let Some(Request::RequestTxn(request)) = &operation.request {
                all.add_nested(
                    WrittenKeys::of(&request.success)?,
                    WrittenKeys::of(&request.failure)?,
                )?;
            }
        }
        for operation in list {
            if let Some(Request::RequestPut(request)) = &operation.request {
                all.add_put(&request.key)?;
            }
        }
        Ok(all)
    }

    fn add_nested(
        &mut self,
        success: WrittenKeys<'a>,
        failure: WrittenKeys<'a>,
    ) -> Result<(), KvError> {
        for key in &success.puts {
            self.add_put(key)?;
        }
        for key in failure
            .puts
            .iter()
            .filter(|key| !success.puts.contains(*key))
        {
            self.add_put(key)?;
        }
        self.deletes.extend(success.deletes);
        self.deletes.extend(failure.deletes);
        Ok(())
    }

    fn add_put(&mut self, key: &'a [u8]) -> Result<(), KvError> {
        if self.deletes.contains(key) || !self.puts.insert(key) {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// A set of keys as disjoint intervals. Maps the start of each to its end and whether the end is included.
#[derive(Default)]
struct KeySet<'a>(BTreeMap<&'a [u8], (&'a [u8], bool)>);

impl<'a> KeySet<'a> {
    /// Adds the keys of a delete. Like etcd, ignores deletes of all keys from one on. Clients may rely on that.
    fn insert(&mut self, range: KeyRange<'a>) {
        match range {
            KeyRange::One(key) => self.insert_interval(key, (key, true)),
            KeyRange::Between(start, end) if start < end => {
                self.insert_interval(start, (end, false))
            }
            KeyRange::Between(..) | KeyRange::From(_) => {}
        }
    }

    fn insert_interval(&mut self, start: &'a [u8], end: (&'a [u8], bool)) {
        let (mut start, mut end) = (start, end);
        if let Some((&before, &before_end)) = self
            .0
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(start)))
            .next_back()
            && before_end >= (start, false)
        {
            start = before;
            end = end.max(before_end);
        }
        let overlapping: Vec<_> = self
            .0
            .range::<[u8], _>((Bound::Included(start), Bound::Included(end.0)))
            .map(|(&start, &end)| (start, end))
            .collect();
        for (inner, inner_end) in overlapping {
            end = end.max(inner_end);
            self.0.remove(inner);
        }
        self.0.insert(start, end);
    }

    fn extend(&mut self, mut other: KeySet<'a>) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        for (start, end) in other.0 {
            self.insert_interval(start, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let before = self
            .0
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back();
        before.is_some_and(|(_, &(end, included))| key < end || (included && key == end))
    }
}

#[cfg(test)]
mod tests;
