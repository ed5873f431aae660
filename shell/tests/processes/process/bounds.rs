//! Whatever a client can make a member hold or read has a bound.

mod full_index;
mod random_requests;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Range;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, SnapshotRequest, WatchCreateRequest,
    WatchRequest,
};
use metastore_test_support::cluster::put;
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{JsonClient, bytes};
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::hung_disk::{DATA_FILES, Disk};

const MIB: usize = 1 << 20;
const MEMORY_BYTES: usize = 256 * MIB;
const VALUE_BYTES: usize = 100_000;

/// The request timeout is then as short as it can be. Without fsyncs, clients reach the bounds sooner.
const FLAGS: &[&str] = &[
    "--heartbeat-interval=20",
    "--election-timeout=100",
    "--unsafe-no-fsync",
    "--quota-backend-bytes=4000000000",
];

/// Starts a member that finds 256 MiB in its machine, and has so many values of 100 kB. `ulimit -d` would also count the address
/// space that its threads reserve.
async fn start_with(keys: usize) -> ServerProcess {
    let mut server = ServerProcess::metastore(FLAGS);
    drop(server.on_machine_with(MEMORY_BYTES));
    server.start();
    fill(&server, 0..keys, VALUE_BYTES).await;
    server
}

fn name(number: usize) -> String {
    format!("k{number:05}")
}

async fn fill(server: &ServerProcess, numbers: Range<usize>, value_bytes: usize) {
    let mut kv = server.connect().await.kv;
    for number in numbers {
        let put = PutRequest {
            key: name(number).into(),
            value: vec![b'v'; value_bytes],
            ..PutRequest::default()
        };
        kv.put(put).await.unwrap();
    }
}

fn all_keys() -> Value {
    json!({"key": bytes("k"), "range_end": bytes("l")})
}

fn watch_all(prev_kv: bool) -> RawCall {
    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    RawCall::grpc("Watch/Watch", &WatchRequest { request_union })
}

/// Starts a call whose client then reads at most `window` bytes.
fn stall(server: &ServerProcess, call: &RawCall, window: u32) -> RawClient {
    let mut client = RawClient::connect(server.client_address());
    client.set_windows(window);
    client.start_all(call, 1);
    client
}

/// The most memory that a member has ever used, with the pages of its program.
fn peak_bytes(server: &ServerProcess) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let (_, rest) = status.split_once("VmHWM:").unwrap();
    rest.split_whitespace()
        .next()
        .unwrap()
        .parse::<usize>()
        .unwrap()
        << 10
}

/// Deletes and compacts all keys, and waits until their files are gone.
async fn disk_use_returns_to_normal(server: &ServerProcess) {
    let client = JsonClient::new(&server.client_url());
    // Counting the keys of a large delete waits for the expensive reads that are still queued, while a put does not. The member
    // refuses such a delete without effect if its turn comes too late, so it is repeated while that queue gets shorter.
    let finished_calls = || {
        let log = server.stderr();
        let calls = log.lines().filter(|it| it.contains("request stats"));
        calls.filter(|it| !it.contains("KV/DeleteRange")).count()
    };
    let (mut calls, mut since) = (finished_calls(), Instant::now());
    let mut has_progress = || {
        if std::mem::replace(&mut calls, finished_calls()) != calls {
            since = Instant::now();
        }
        since.elapsed().as_secs() < 90
    };
    let everything = json!({"key": bytes("\0"), "range_end": bytes("\0")});
    while let Err(error) = client.call("DeleteRange", everything.clone()).await {
        assert!(
            error.starts_with("DeadlineExceeded") && has_progress(),
            "{error}"
        );
    }
    let put = client.ok("Put", json!({"key": bytes("last")})).await;
    let compact = json!({"revision": put["header"]["revision"], "physical": true});
    client.ok("Compact", compact).await;
    // Slow readers get up to nine request timeouts. Those of a read begin when it has been computed, which takes a minute on a
    // busy machine. So the time counts from the last call that the member has logged, of which there are only so many.
    loop {
        let files = fs::read_dir(server.data_dir().join("member/snap")).unwrap();
        let bytes: u64 = files.flat_map(|it| it?.metadata()).map(|it| it.len()).sum();
        if bytes < 20 << 20 {
            return assert!(peak_bytes(server) < MEMORY_BYTES, "{}", peak_bytes(server));
        }
        assert!(has_progress(), "{bytes} bytes are left");
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test]
async fn compares_cost_the_values_that_they_read() {
    let server = start_with(300).await;
    let client = JsonClient::new(&server.client_url());
    let txn = |count| {
        let mut compare = all_keys();
        (compare["target"], compare["result"], compare["value"]) =
            (json!("VALUE"), json!("GREATER"), bytes("a"));
        json!({"compare": vec![compare; count], "success": [{"request_put": {"key": bytes("x")}}]})
    };
    assert_eq!(client.ok("Txn", txn(1)).await["succeeded"], true);
    let error = client.call("Txn", txn(126)).await.unwrap_err();
    assert!(error.contains("too many operations"), "{error}");
}

#[tokio::test]
async fn streams_that_are_not_read_give_up_the_files_of_compacted_values() {
    let server = start_with(600).await;
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let calls = [
        watch_all(false),
        watch_all(true),
        RawCall::grpc("KV/RangeStream", &all),
        RawCall::grpc("Maintenance/Snapshot", &SnapshotRequest {}),
    ];
    let _stalled = calls.map(|it| stall(&server, &it, 1000));
    disk_use_returns_to_normal(&server).await;
}

#[tokio::test]
async fn watchers_that_stall_on_large_values_do_not_fill_the_memory() {
    let server = start_with(0).await;
    let _stalled = Vec::from_iter((0..300).map(|_| stall(&server, &watch_all(true), 1000)));
    for _ in 0..3 {
        fill(&server, 0..4, MIB).await;
    }
    sleep(Duration::from_secs(3)).await;
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn a_json_watch_sends_a_line_that_is_larger_than_the_memory() {
    const KEYS: usize = 2200;
    let server = start_with(KEYS).await;
    let mut create = all_keys();
    create["prev_kv"] = json!(true);
    let mut watch = post(&server, "watch", &json!({"create_request": create}));
    watch.read_exact(&mut [0; 10]).unwrap();
    JsonClient::new(&server.client_url())
        .ok("DeleteRange", all_keys())
        .await;
    let line_bytes = (KEYS * VALUE_BYTES / 3 * 4) as u64;
    let read = std::io::copy(&mut watch.take(line_bytes), &mut std::io::sink());
    assert_eq!(read.unwrap(), line_bytes);
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}

/// Sends a request to the gateway, and reads nothing yet.
fn post(server: &ServerProcess, path: &str, body: &Value) -> TcpStream {
    let (mut socket, body) = (
        TcpStream::connect(server.client_address()).unwrap(),
        body.to_string(),
    );
    socket
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    let head = format!(
        "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    // The server may reject it early.
    drop(socket.write_all((head + &body).as_bytes()));
    socket
}

#[tokio::test]
async fn unread_keys_of_a_large_lease_are_held_only_once() {
    let server = start_with(0).await;
    let client = JsonClient::new(&server.client_url());
    client.ok("LeaseGrant", json!({"ID": 7, "TTL": 1000})).await;
    for number in 0..20 {
        let key = bytes(&format!("{number}{}", "k".repeat(MIB)));
        client.ok("Put", json!({"key": key, "lease": 7})).await;
    }
    let request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let mut lease = server
        .connect()
        .await
        .lease
        .max_decoding_message_size(usize::MAX);
    let status = lease.lease_time_to_live(request).await.unwrap();
    assert_eq!(status.into_inner().keys.len(), 20);
    let before = peak_bytes(&server);
    let call = RawCall::grpc("Lease/LeaseTimeToLive", &request);
    let _stalled = Vec::from_iter((0..12).map(|_| stall(&server, &call, 0)));
    sleep(Duration::from_secs(3)).await;
    let grown = peak_bytes(&server).saturating_sub(before);
    assert!(grown < 30 * MIB, "{grown}");
}

#[tokio::test]
async fn a_delete_does_not_copy_a_full_index_into_its_response() {
    let server = start_with(0).await;
    let (client, long) = (JsonClient::new(&server.client_url()), "k".repeat(MIB));
    let mut keys = 0;
    while put(&server, &format!("{long}{keys}"), "").await.is_ok() {
        keys += 1;
    }
    let mut delete = all_keys();
    delete["prev_kv"] = json!(true);
    let error = client.call("DeleteRange", delete).await.unwrap_err();
    assert!(error.contains("the request was executed"), "{error}");
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}

#[tokio::test]
async fn a_transaction_of_many_empty_operations_is_refused_before_it_is_decoded() {
    let server = start_with(0).await;
    let (client, before) = (JsonClient::new(&server.client_url()), peak_bytes(&server));
    let txn = json!({"success": [{"request_txn": {"success": vec![json!({}); 400_000]}}]});
    for is_compressed in [false, true] {
        let error = client
            .unary("Txn", txn.clone(), is_compressed)
            .await
            .unwrap_err();
        assert_eq!(error.message(), "etcdserver: too many requests");
    }
    let grown = peak_bytes(&server).saturating_sub(before);
    assert!(grown < 30 * MIB, "{grown}");
}

#[tokio::test]
async fn users_roles_and_prefix_quotas_cannot_fill_the_memory() {
    let server = start_with(0).await;
    let client = JsonClient::new(&server.client_url());
    let long = |number: usize| format!("{number}{}", "r".repeat(MIB));
    let mut added = 0;
    while client
        .call("RoleAdd", json!({"name": long(added)}))
        .await
        .is_ok()
    {
        added += 1;
        assert!(added < 10);
    }
    put(&server, "k", "v").await.unwrap();
    client.ok("RoleDelete", json!({"role": long(0)})).await;
    client.ok("RoleAdd", json!({"name": long(added)})).await;
}

#[tokio::test]
async fn users_do_not_copy_the_keys_of_their_permissions() {
    let server = start_with(0).await;
    let client = JsonClient::new(&server.client_url());
    let permission = json!({"permType": "READWRITE", "key": bytes(&"k".repeat(MIB))});
    client.ok("RoleAdd", json!({"name": "r"})).await;
    client
        .ok(
            "RoleGrantPermission",
            json!({"name": "r", "perm": permission}),
        )
        .await;
    let before = peak_bytes(&server);
    for user in (0..50).map(name) {
        client
            .ok(
                "UserAdd",
                json!({"name": user, "options": {"no_password": true}}),
            )
            .await;
        client
            .ok("UserGrantRole", json!({"user": user, "role": "r"}))
            .await;
    }
    let growth = peak_bytes(&server).saturating_sub(before);
    assert!(growth < 25 * MIB, "{} MiB", growth / MIB);
}

#[tokio::test]
async fn unfinished_headers_have_a_budget_and_a_deadline() {
    const CONTINUATION: u8 = 9;
    let server = start_with(0).await;
    let before = peak_bytes(&server);
    let mut clients = Vec::from_iter((0..100).map(|_| {
        let mut client = RawClient::connect(server.client_address());
        client.frame(1, 0, 1, &[0; 16_000]);
        (0..50).for_each(|_| client.frame(CONTINUATION, 0, 1, &[0; 16_000]));
        (0..3).for_each(|_| drop(client.write()));
        client
    }));
    let mut http1 = TcpStream::connect(server.client_address()).unwrap();
    http1
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    drop(http1.write_all(format!("GET / HTTP/1.1\r\nLong: {}", "v".repeat(100_000)).as_bytes()));
    put(&server, "k", "v").await.unwrap();
    eventually("all are closed", async || {
        clients.retain_mut(|it| it.exchange().is_ok());
        clients
            .is_empty()
            .then_some(())
            .ok_or(clients.len().to_string())
    })
    .await;
    let end = http1.read_to_end(&mut Vec::new());
    assert!(!end.is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock));
    let grown = peak_bytes(&server).saturating_sub(before);
    assert!(grown < 60 * MIB, "{grown}");
}

#[tokio::test]
async fn a_wal_that_is_longer_than_the_memory_is_replayed_in_slices() {
    let mut server = ServerProcess::metastore(&[]);
    let disk = Disk::of(&mut server);
    server.start();
    disk.hang_at(DATA_FILES);
    fill(&server, 0..120, MIB).await;
    // The commit index on disk lags by one write.
    put(&server, "last", "v").await.unwrap();
    let hash = async |server: &ServerProcess| {
        let client = JsonClient::new(&server.client_url());
        client.ok("HashKV", json!({})).await["hash"].clone()
    };
    let before = hash(&server).await;
    server.kill();
    drop(server.on_machine_with(MEMORY_BYTES));
    server.start();
    assert_eq!(hash(&server).await, before);
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}
