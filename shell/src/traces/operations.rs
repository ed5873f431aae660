//! The names and attributes of the spans that etcd 3.7 puts below that of a call. They never contain values.

use metastore_core::api::command::Request;
use metastore_core::mvcc::txn::is_read_only;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{RangeRequest, TxnRequest, WatchCreateRequest};
use opentelemetry::KeyValue;

/// Longer keys are cut, because thousands of spans may wait for their export.
const KEY_BYTES_MAX: usize = 1024;

/// The name and the attributes of a span.
pub(crate) type Operation = (&'static str, Vec<KeyValue>);

/// `None` for a request that has no span of its own in etcd.
pub(crate) fn of_request(request: &Request) -> Option<Operation> {
    Some(match request {
        Request::Put(it) => ("put", vec![key("key", &it.key)]),
        Request::DeleteRange(it) => (
            "delete_range",
            vec![key("range_begin", &it.key), key("range_end", &it.range_end)],
        ),
        Request::Txn(it) => ("txn", txn(it)),
        Request::Compact(it) => (
            "compact",
            vec![
                KeyValue::new("is_physical", it.physical),
                KeyValue::new("rev", it.revision),
            ],
        ),
        Request::LeaseGrant(it) => (
            "lease_grant",
            vec![KeyValue::new("id", it.id), KeyValue::new("ttl", it.ttl)],
        ),
        Request::LeaseRevoke(it) => ("lease_revoke", vec![KeyValue::new("id", it.id)]),
        _ => return None,
    })
}

pub(crate) fn range(request: &RangeRequest) -> Operation {
    let attributes = vec![
        key("range_begin", &request.key),
        key("range_end", &request.range_end),
        KeyValue::new("rev", request.revision),
        KeyValue::new("limit", request.limit),
        KeyValue::new("count_only", request.count_only),
        KeyValue::new("keys_only", request.keys_only),
    ];
    ("range", attributes)
}

pub(crate) fn watch(request: &WatchCreateRequest) -> Operation {
    let attributes = vec![
        key("key", &request.key),
        key("range_end", &request.range_end),
        KeyValue::new("start_rev", request.start_revision),
        KeyValue::new("progress_notify", request.progress_notify),
        KeyValue::new("prev_kv", request.prev_kv),
        KeyValue::new("fragment", request.fragment),
    ];
    ("watch", attributes)
}

pub(crate) fn lease_renew(id: i64) -> Operation {
    ("lease_renew", vec![KeyValue::new("id", id)])
}

fn txn(request: &TxnRequest) -> Vec<KeyValue> {
    let (kind, first, lease) = match request.success.first().and_then(|it| it.request.as_ref()) {
        Some(Op::RequestPut(it)) => ("put", &it.key[..], it.lease),
        Some(Op::RequestRange(it)) => ("range", &it.key[..], -1),
        Some(Op::RequestDeleteRange(it)) => ("delete_range", &it.key[..], -1),
        Some(Op::RequestTxn(_)) => ("txn", &[][..], -1),
        None => ("", &[][..], -1),
    };
    vec![
        key(
            "compare_first_key",
            request.compare.first().map_or(&[], |it| &it.key),
        ),
        key("success_first_key", first),
        KeyValue::new("success_first_type", kind),
        KeyValue::new("success_first_lease", lease),
        KeyValue::new("compare_len", request.compare.len() as i64),
        KeyValue::new("success_len", request.success.len() as i64),
        KeyValue::new("failure_len", request.failure.len() as i64),
        KeyValue::new("read_only", is_read_only(request)),
    ]
}

fn key(name: &'static str, bytes: &[u8]) -> KeyValue {
    KeyValue::new(
        name,
        String::from_utf8_lossy(&bytes[..bytes.len().min(KEY_BYTES_MAX)]).into_owned(),
    )
}
