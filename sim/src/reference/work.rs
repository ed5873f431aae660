//! A model of the work that a write costs.
//!
//! The same costs decide which transactions are rejected when they are applied, so they are part of the protocol
//! between releases. That is why the model repeats the numbers instead of asking the core.

use std::collections::BTreeMap;

use metastore_core::api::command::Request;
use metastore_model::{Model, in_range};
use metastore_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use metastore_proto::mvccpb::KeyValue;

use super::records::{record_bytes, retained};

/// The cost of one key, and the bytes that cost as much as scanning one.
const SCAN: u64 = 1;
const READ: u64 = 8;
const SORT: u64 = 16;
const WRITE: u64 = 32;
const BYTES_PER_UNIT: u64 = 32;

/// The estimate for a request, which counts both branches of a transaction. Returns `None` if the request reads a
/// revision that does not exist.
pub(crate) fn write_cost(model: &Model, request: &Request) -> Option<u64> {
    match request {
        Request::Put(it) => Some(put(model, it)),
        Request::DeleteRange(it) => Some(delete(model, it)),
        Request::Txn(it) => txn(model, it),
        _ => Some(WRITE),
    }
}

/// What a valid transaction is certain to cost: the compares that it evaluates, and the operations of its chosen
/// branches up to the first write.
pub(crate) fn certain_cost(model: &Model, request: &TxnRequest) -> Option<u64> {
    let mut operations = Vec::new();
    let mut cost = choose(model, request, &mut operations);
    for it in operations {
        cost += operation(model, it)?;
        if !matches!(it, Op::RequestRange(_)) {
            break;
        }
    }
    Some(cost)
}

/// Collects the operations of the chosen branches. Returns the cost of the compares, which end at the first key that
/// fails one.
fn choose<'a>(model: &Model, request: &'a TxnRequest, chosen: &mut Vec<&'a Op>) -> u64 {
    let holds = |compare: Compare| {
        let alone = TxnRequest {
            compare: vec![compare],
            ..TxnRequest::default()
        };
        model.clone().txn(&alone).is_ok_and(|it| it.succeeded)
    };
    let mut cost = 0;
    let succeeded = request.compare.iter().all(|compare| {
        let mut records = newest_records(model, &compare.key, &compare.range_end).into_values();
        records.all(|kv| {
            let bytes = compared_bytes(compare).min(kv.value.len() as u64);
            cost += SCAN + bytes.max(read_bytes(compare, kv)) / BYTES_PER_UNIT;
            kv.version == 0
                || holds(Compare {
                    key: kv.key.clone(),
                    range_end: Vec::new(),
                    ..compare.clone()
                })
        }) && holds(compare.clone())
    });
    for it in if succeeded {
        &request.success
    } else {
        &request.failure
    } {
        match &it.request {
            Some(Op::RequestTxn(nested)) => cost += choose(model, nested, chosen),
            other => chosen.extend(other),
        }
    }
    cost
}

/// The least that a read of a key range must be charged, if it has `count` keys and returns `returned` of them. The
/// exact cost depends on the layout of a member's index.
pub(crate) fn read_cost_min(request: &RangeRequest, count: u64, returned: u64) -> u64 {
    match request.range_end.is_empty() || request.count_only {
        true => 0,
        false if is_sorted(request) => (SCAN + SORT) * count,
        false if is_filtered(request) => SCAN * count,
        false => SCAN * returned,
    }
}

fn txn(model: &Model, request: &TxnRequest) -> Option<u64> {
    let mut cost = request.compare.iter().map(|it| compare(model, it)).sum();
    for it in request.success.iter().chain(&request.failure) {
        cost += READ + operation(model, it.request.as_ref()?)?;
    }
    Some(cost)
}

fn operation(model: &Model, operation: &Op) -> Option<u64> {
    match operation {
        Op::RequestRange(it) => range(model, it),
        Op::RequestPut(it) => Some(put(model, it)),
        Op::RequestDeleteRange(it) => Some(delete(model, it)),
        Op::RequestTxn(it) => txn(model, it),
    }
}

fn compare(model: &Model, compare: &Compare) -> u64 {
    let records = newest_records(model, &compare.key, &compare.range_end).into_values();
    let read: u64 = records
        .map(|it| read_bytes(compare, it) / BYTES_PER_UNIT)
        .sum();
    read + scanned(model, &compare.key, &compare.range_end)
        * (SCAN + compared_bytes(compare) / BYTES_PER_UNIT)
}

/// A value that may be in a file is read in full.
fn read_bytes(compare: &Compare, kv: &KeyValue) -> u64 {
    let is_read = compare.target == CompareTarget::Value as i32 && kv.value.len() > 256;
    if is_read { kv.value.len() as u64 } else { 0 }
}

fn compared_bytes(compare: &Compare) -> u64 {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value.len() as u64,
        _ => 0,
    }
}

fn put(model: &Model, request: &PutRequest) -> u64 {
    let previous = model
        .newest()
        .get(&request.key[..])
        .filter(|_| request.ignore_value || request.prev_kv);
    let bytes = (request.key.len() + request.value.len()) as u64;
    WRITE + (bytes + previous.map_or(0, |it| record_bytes(it))) / BYTES_PER_UNIT
}

fn delete(model: &Model, request: &DeleteRangeRequest) -> u64 {
    let cost = |kv: &KeyValue| match kv.version {
        0 => SCAN,
        _ => WRITE + u64::from(request.prev_kv) * record_bytes(kv) / BYTES_PER_UNIT,
    };
    newest_records(model, &request.key, &request.range_end)
        .into_values()
        .map(cost)
        .sum()
}

fn range(model: &Model, request: &RangeRequest) -> Option<u64> {
    let (key, end) = (&request.key, &request.range_end);
    let keys = match request.revision {
        ..=0 => model.newest(),
        at if (model.compact_revision()..=model.revision()).contains(&at) => model.keys(at),
        _ => return None,
    };
    let read = keys
        .values()
        .filter(|it| !request.count_only && in_range(&it.key, key, end));
    let sizes: Vec<u64> = read
        .map(|it| {
            if request.keys_only {
                it.key.len() as u64
            } else {
                record_bytes(it)
            }
        })
        .collect();
    let limit = usize::try_from(request.limit).ok().filter(|it| *it > 0);
    let listed = sizes.len().min(limit.unwrap_or(usize::MAX));
    // Before they are sorted or filtered, any of the records may end up within the limit.
    let (sorted, bytes) = match !end.is_empty() && (is_sorted(request) || is_filtered(request)) {
        true => (
            sizes.len(),
            sizes
                .iter()
                .sum::<u64>()
                .min(sizes.iter().max().unwrap_or(&0) * listed as u64),
        ),
        false => (0, sizes[..listed].iter().sum()),
    };
    Some(
        SCAN * scanned(model, key, end)
            + SORT * sorted as u64
            + READ * listed as u64
            + bytes / BYTES_PER_UNIT,
    )
}

fn is_sorted(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend
}

fn is_filtered(it: &RangeRequest) -> bool {
    [
        it.min_mod_revision,
        it.max_mod_revision,
        it.min_create_revision,
        it.max_create_revision,
    ] != [0; 4]
}

/// The keys that a read looks at. Deleted ones count until they are compacted.
fn scanned(model: &Model, key: &[u8], end: &[u8]) -> u64 {
    match end {
        [] => 1,
        _ => newest_records(model, key, end).len() as u64,
    }
}

fn newest_records<'a>(
    model: &'a Model,
    key: &[u8],
    end: &[u8],
) -> BTreeMap<&'a [u8], &'a KeyValue> {
    let records = retained(model).filter(|it| in_range(&it.kv.key, key, end));
    records.map(|it| (&*it.kv.key, it.kv)).collect()
}
