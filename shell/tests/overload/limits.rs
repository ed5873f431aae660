//! Tests each limit at a small setting: what the offending client receives, and that another client is still served.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, future::join_all, stream};
use metastore_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use metastore_test_support::cluster::{Cluster, status_text};
use metastore_test_support::http_client;
use metastore_test_support::raw_client::{PING, SETTINGS};
use metastore_test_support::watch_stream::create;

use super::*;

const TOO_MANY: &str = "Unknown: etcdserver: too many requests";

fn server(flags: &[&str], keys: usize) -> ServerProcess {
    // Requests time out after eleven seconds, which leaves a busy machine enough time.
    let mut server = ServerProcess::metastore(&[flags, &["--election-timeout=3000"]].concat());
    server.start();
    fill(&server, keys);
    server
}

/// A connection with so many calls whose responses it does not read.
fn unread(server: &ServerProcess, call: &RawCall, count: usize) -> RawClient {
    let mut client = RawClient::connect(server.client_address());
    client.start_all(call, count);
    client
}

#[track_caller]
fn assert_serves_another_client(server: &ServerProcess) {
    let mut client = reader(server);
    let large = [range("large", ""), range("k", "l")].map(|it| RawCall::grpc("KV/Range", &it));
    for call in put_and_get().iter().chain(&large) {
        client.start(call);
        client.run_until(|it| it.open_calls() == 0);
    }
    assert_eq!(client.rejected, 0);
}

/// A member that cannot commit, so that its writes stay in progress for at least seven seconds.
fn without_quorum(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(2, flags);
    cluster.start();
    cluster.members[1].kill();
    cluster
}

#[test]
fn calls_without_a_body_count_from_their_headers_and_end_at_their_deadline() {
    let server = server(&["--max-inflight-calls=40"], 0);
    let start = Instant::now();
    let greedy = [20, 10, 1].map(|share| {
        let mut client = unread(&server, &RawCall::without_body("KV/Put"), 100);
        client.run_until(|it| it.open_calls() <= share);
        assert_eq!((client.open_calls(), client.streams_max), (share, 10_000));
        client
    });
    assert_serves_another_client(&server);
    for mut client in greedy {
        client.run_until(|it| it.open_calls() == 0);
        assert!(start.elapsed() >= Duration::from_secs(5));
    }
    assert!(server.stderr().contains("--max-inflight-calls"));
}

#[test]
fn requests_count_with_their_bytes_also_if_they_are_compressed() {
    let cluster = without_quorum(&["--max-inflight-request-bytes=9000000"]);
    single_threaded_runtime().block_on(async {
        let plain = cluster.members[0].connect().await.kv;
        let gzip = plain
            .clone()
            .send_compressed(tonic::codec::CompressionEncoding::Gzip);
        let puts = (0..6).map(|number| {
            let mut kv = [&plain, &gzip][number % 2].clone();
            async move { kv.put(put("k", 1_000_000)).await.map_err(status_text) }
        });
        let errors: Vec<_> = join_all(puts)
            .await
            .into_iter()
            .filter_map(Result::err)
            .collect();
        assert_eq!(
            errors.iter().filter(|it| *it == TOO_MANY).count(),
            2,
            "{errors:?}"
        );
    });
}

#[test]
fn a_cancelled_write_counts_until_the_member_has_answered_it() {
    let cluster = without_quorum(&["--max-inflight-calls=20"]);
    let mut client = reader(&cluster.members[0]);
    let get = RawCall::grpc(
        "KV/Range",
        &RangeRequest {
            serializable: true,
            ..range("k", "")
        },
    );
    for (puts, rejected) in [(9, 0), (1, 1)] {
        client.start_all(&RawCall::grpc("KV/Put", &put("k", 1)), puts);
        client.ping();
        client.cancel_oldest(puts);
        client.start(&get);
        client.run_until(|it| it.open_calls() == 0);
        assert_eq!(client.rejected, rejected);
    }
}

#[test]
fn unread_responses_count_until_they_are_read() {
    let server = server(&["--max-inflight-calls=40"], 0);
    for call in put_and_get().into_iter().chain([RawCall::health()]) {
        let mut client = unread(&server, &call, 100);
        client.run_until(|it| it.rejected >= 80);
        assert_serves_another_client(&server);
        client.open_windows();
        client.run_until(|it| it.open_calls() == 0);
        assert_eq!(client.served.len(), 20);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn unread_responses_are_not_encoded_and_arrive_when_they_are_read() {
    let server = server(&["--max-inflight-calls=8192"], 5000);
    let get = RawCall::grpc("KV/Range", &range("large", ""));
    let before = peak_memory(&server);
    // 160 MB each.
    for (call, count) in [(get, 800), (RawCall::grpc("KV/Txn", &listings(10)), 26)] {
        let mut client = unread(&server, &call, count);
        assert_serves_another_client(&server);
        client.open_windows();
        client.run_until(|it| it.open_calls() == 0);
        assert_eq!(client.served.len(), count);
        let grown = peak_memory(&server) - before;
        assert!(grown < 80, "{grown} MiB");
    }
}

#[test]
fn writes_with_large_responses_wait_while_their_client_does_not_read() {
    let server = server(&[], 0);
    let write = txn([
        Request::RequestPut(put("count", 0)),
        Request::RequestRange(range("large", "")),
    ]);
    let executed = || {
        single_threaded_runtime().block_on(async {
            let found = server.connect().await.kv.range(range("count", "")).await;
            found.expect("a range").into_inner().kvs[0].version
        })
    };
    let mut client = unread(&server, &RawCall::grpc("KV/Txn", &write), 20);
    assert_serves_another_client(&server);
    assert_eq!(executed(), 5, "five responses fit into 1 MiB");
    client.open_windows();
    client.run_until(|it| it.open_calls() == 0);
    assert_eq!((client.served.len(), executed()), (20, 20));
}

#[test]
fn a_write_that_has_waited_is_estimated_again() {
    let server = server(&[], 0);
    let write = |read| {
        RawCall::grpc(
            "KV/Txn",
            &txn([
                Request::RequestPut(put("count", 0)),
                Request::RequestRange(range(read, "")),
            ]),
        )
    };
    // The sixth does not fit into the window, so those after it wait although they are cheap for now.
    let mut client = unread(&server, &write("large"), 6);
    client.start_all(&write("grows"), 50);
    single_threaded_runtime().block_on(async {
        let mut kv = server.connect().await.kv;
        kv.put(put("grows", 600_000)).await.expect("a put");
        client.cancel_oldest(5);
        kv.put(put("later", 0)).await.expect("a put");
        let found = kv.range(range("count", "")).await.expect("a range");
        assert!(found.into_inner().kvs[0].version <= 7);
    });
}

#[test]
fn writes_that_would_wait_for_more_than_a_second_are_rejected_at_once() {
    let server = server(&[], 0);
    let write = txn([
        Request::RequestPut(put("count", 0)),
        Request::RequestRange(range("large", "")),
    ]);
    let write = RawCall::grpc("KV/Txn", &write);
    // Five fit into the window. A burst may wait, however large it is.
    let mut client = unread(&server, &write, 400);
    assert_eq!(client.rejected, 0);
    // Now the queue moves, but at no more than ten writes a second.
    for _ in 0..12 {
        client.cancel_oldest(1);
        std::thread::sleep(Duration::from_millis(100));
    }
    client.start_all(&write, 10);
    client.start_all(&put_and_get()[1], 1);
    client.ping();
    assert_eq!(client.rejected, 10, "the writes, and not the read");
    assert_serves_another_client(&server);
    client.cancel_oldest(300);
    client.start_all(&write, 10);
    client.ping();
    assert_eq!(client.rejected, 10);
    assert!(server.stderr().contains("faster than they are committed"));
}

#[test]
fn all_responses_together_have_a_limit() {
    let server = server(&["--max-inflight-response-bytes=1000000"], 2000);
    let mut client = unread(&server, &RawCall::grpc("KV/Range", &range("k", "l")), 100);
    // Each points to 2,000 records with 16 kB, of which 4 are free. So 41 fit into the half that a connection gets.
    client.run_until(|it| it.rejected >= 57);
    assert!(client.open_calls() >= 38);
    assert_serves_another_client(&server);
    single_threaded_runtime().block_on(async {
        let never_fits = server.connect().await.kv.txn(listings(20)).await;
        let error = "InvalidArgument: etcdserver: too many operations in txn request";
        assert_eq!(never_fits.map(drop).map_err(status_text), Err(error.into()));
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn unread_streams_stop_at_their_budget_and_resume_when_they_are_read() {
    let server = server(&["--max-inflight-response-bytes=16000000"], 0);
    let before = peak_memory(&server);
    let mut client = unread(
        &server,
        &RawCall::grpc("KV/RangeStream", &range("large", "")),
        600,
    );
    assert_serves_another_client(&server);
    let grown = peak_memory(&server) - before;
    assert!(grown < 80, "{grown} MiB");
    client.open_windows();
    client.run_until(|it| it.open_calls() == 0);
    assert_eq!(client.served.len(), 600);
}

#[test]
fn streams_have_a_limit_of_their_own() {
    let server = server(&["--max-open-streams=10", "--max-inflight-calls=4"], 0);
    let watch = create(WatchCreateRequest {
        key: b"k".to_vec(),
        ..WatchCreateRequest::default()
    });
    let mut client = reader(&server);
    client.start_all(&RawCall::grpc("Watch/Watch", &watch), 20);
    client.start(&put_and_get()[0]);
    client.run_until(|it| it.open_calls() <= 5);
    assert_eq!((client.rejected, client.served.len()), (15, 1));
}

#[test]
fn watchers_beyond_the_budget_are_rejected_until_others_are_cancelled() {
    let server = server(&["--max-open-streams=10"], 0);
    let watch = create(WatchCreateRequest {
        key: vec![b'k'; 10_000],
        ..WatchCreateRequest::default()
    });
    let cancel = WatchRequest {
        request_union: Some(RequestUnion::CancelRequest(Default::default())),
    };
    let requests = [vec![watch.clone(); 9], vec![cancel, watch]].concat();
    single_threaded_runtime().block_on(async {
        let stream = server
            .connect()
            .await
            .watch
            .watch(stream::iter(requests))
            .await;
        let responses = stream.expect("a stream").into_inner().take(11);
        let reasons: Vec<_> = responses
            .map(|it| it.expect("a response").cancel_reason)
            .collect()
            .await;
        let mut expected = [""; 11];
        expected[8] = "etcdserver: too many requests";
        assert_eq!(reasons, expected);
    });
}

#[test]
fn a_listing_does_not_wait_for_the_long_reads_of_others() {
    let server = server(&[], 5000);
    let sorted = RangeRequest {
        sort_order: 2,
        sort_target: 4,
        limit: 1,
        ..range("k", "l")
    };
    let mut greedy = reader(&server);
    greedy.start_all(
        &RawCall::grpc("KV/Txn", &txn(vec![Request::RequestRange(sorted); 128])),
        200,
    );
    let mut client = reader(&server);
    client.start(&RawCall::grpc("KV/Range", &range("k", "l")));
    client.run_until(|it| it.served.len() == 1);
    greedy.ping();
    assert!(greedy.open_calls() > 100, "{}", greedy.open_calls());
}

#[test]
fn calls_of_locks_and_elections_scan_their_keys_on_other_threads() {
    const CALLS: usize = 10;
    // With this flag the metrics count every long read.
    let server = server(&["--warning-unary-request-duration=1ns"], 0);
    let mut client = reader(&server);
    for first in (0..3000).step_by(100) {
        let puts = (first..first + 100).map(|it| Request::RequestPut(put(&format!("e/{it}"), 0)));
        client.start_all(&RawCall::grpc("KV/Txn", &txn(puts)), 1);
    }
    client.run_until(|it| it.open_calls() == 0);
    let long_reads = || {
        let (_, page) = single_threaded_runtime()
            .block_on(http_client::get(server.client_address(), "/metrics"));
        let line = page.lines().find(|it| it.contains(r#"cause="long_read""#));
        line.map_or(0, |it| it.rsplit(' ').next().unwrap().parse().unwrap())
    };
    // The name is the first field of all these requests, as the key is of a range.
    for (before, method) in [
        "/v3electionpb.Election/Leader",
        "/v3electionpb.Election/Observe",
        "/v3electionpb.Election/Campaign",
        "/v3lockpb.Lock/Lock",
    ]
    .into_iter()
    .enumerate()
    {
        // More than the turns of a connection, which the calls that go on waiting must have given back.
        client.start_all(&RawCall::grpc(method, &range("e", "")), CALLS);
        let start = Instant::now();
        while long_reads() < (before + 1) * CALLS {
            assert!(start.elapsed().as_secs() < 20, "{method}: {}", long_reads());
            client.exchange().expect("a live connection");
        }
    }
}

#[test]
fn endless_pings_and_settings_close_the_connection_and_eager_pings_do_not() {
    let server = server(&[], 0);
    for (kind, payload) in [(PING, &[0; 8][..]), (SETTINGS, &[])] {
        let mut client = reader(&server);
        let is_closed = (0..2000).any(|_| {
            (0..200).for_each(|_| client.frame(kind, 0, 0, payload));
            client.exchange().is_err()
        });
        assert!(is_closed, "frames of type {kind}");
        assert_serves_another_client(&server);
    }
    let mut eager = reader(&server);
    for _ in 0..2200 {
        eager.ping();
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_large_delete_is_encoded_as_its_watchers_read() {
    let server = server(&[], 30_000);
    let before = peak_memory(&server);
    let _unread =
        [(); 4].map(|()| unread(&server, &RawCall::grpc("Watch/Watch", &watch_all(303)), 20));
    single_threaded_runtime().block_on(async {
        let mut client = server.connect().await.watch;
        let mut watch = async || {
            client
                .watch(stream::iter([watch_all(303)]))
                .await
                .unwrap()
                .into_inner()
        };
        let mut synced = watch().await;
        assert!(synced.message().await.unwrap().unwrap().created);
        delete_all(&server);
        server.connect().await.kv.put(put("k", 1)).await.unwrap();
        let events = |responses: tonic::Streaming<WatchResponse>, count| {
            responses
                .take(count)
                .map(|it| it.unwrap().events.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(events(synced, 2).await, [30_000, 1]);
        assert_eq!(events(watch().await, 3).await, [0, 30_000, 1]);
    });
    assert_serves_another_client(&server);
    // Each of the 80 unread responses has 4 MB.
    assert!(
        peak_memory(&server) < before + 64,
        "{} MiB after {before}",
        peak_memory(&server)
    );
}

#[test]
fn large_lines_of_the_gateway_all_arrive_although_only_three_have_memory_at_a_time() {
    let server = server(&["--max-inflight-response-bytes=33554432"], 30_000);
    single_threaded_runtime().block_on(async {
        let create = r#"{"create_request":{"key":"aw==","range_end":"bA==","prev_kv":true}}"#;
        let watch = async |_| {
            let mut response =
                http_client::send(server.client_address(), "POST /v3/watch", &[], create).await;
            assert!(response.read(true).await.contains("created"));
            response
        };
        let watches = join_all((0..6).map(watch)).await;
        delete_all(&server);
        assert_serves_another_client(&server);
        join_all(watches.into_iter().map(async |mut watch| {
            let line = http_client::reply(&watch.read(true).await).unwrap();
            assert_eq!(line["events"].as_array().unwrap().len(), 30_000);
        }))
        .await;
    });
}
