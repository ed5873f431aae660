//! Runs a well-behaved client alongside clients that flood the server, request all data, or never read.

#![forbid(unsafe_code)]

mod growth;
mod limits;
mod measure;

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::ServerProcess;
use metastore_test_support::watch_stream::create;

fn put(key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: vec![b'v'; bytes],
        ..PutRequest::default()
    }
}

fn range(key: &str, end: &str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

fn txn(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let operations = operations
        .into_iter()
        .map(|it| RequestOp { request: Some(it) });
    TxnRequest {
        success: operations.collect(),
        ..TxnRequest::default()
    }
}

/// A transaction that lists all keys of [`fill`] so many times.
fn listings(times: usize) -> TxnRequest {
    txn(vec![Request::RequestRange(range("k", "l")); times])
}

/// Puts 200 kB under `large`, and so many values of 100 bytes from `k000000` on.
fn fill(server: &ServerProcess, keys: usize) {
    single_threaded_runtime().block_on(async {
        let mut kv = server.connect().await.kv;
        kv.put(put("large", 200_000)).await.expect("a put");
        for first in (0..keys).step_by(100) {
            let puts = (first..first + 100).map(|it| put(&format!("k{it:06}"), 100));
            kv.txn(txn(puts.map(Request::RequestPut)))
                .await
                .expect("puts");
        }
    });
}

/// Deletes all keys of [`fill`] in one revision.
fn delete_all(server: &ServerProcess) {
    let mut client = reader(server);
    client.start(&RawCall::grpc(
        "KV/DeleteRange",
        &DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        },
    ));
    client.run_until(|it| it.open_calls() == 0);
}

/// Watches them with their previous values.
fn watch_all(start_revision: i64) -> WatchRequest {
    create(WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        start_revision,
        ..WatchCreateRequest::default()
    })
}

/// A client that reads its responses.
fn reader(server: &ServerProcess) -> RawClient {
    let mut client = RawClient::connect(server.client_address());
    client.open_windows();
    client
}

fn put_and_get() -> Vec<RawCall> {
    vec![
        RawCall::grpc("KV/Put", &put("innocent", 100)),
        RawCall::grpc("KV/Range", &range("innocent", "")),
    ]
}

/// The most resident memory that the server has had, in MiB.
fn peak_memory(server: &ServerProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()))
        .expect("a process on Linux");
    let mut words = status.split_whitespace().skip_while(|it| *it != "VmHWM:");
    let kib = words.nth(1).and_then(|it| it.parse::<u64>().ok());
    kib.expect("a running process") >> 10
}
