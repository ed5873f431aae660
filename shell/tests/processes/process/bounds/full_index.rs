//! A member whose index has all the memory that it may take stays below its limit.

use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, RequestOp, TxnRequest,
};
use metastore_test_support::cluster::Cluster;

use super::*;

/// Puts keys of this length until the store is full.
async fn fill_index(server: &ServerProcess, key_bytes: usize, lease: i64) {
    let mut kv = server.connect().await.kv;
    let put = |number| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: format!("k{number:0key_bytes$}").into(),
            lease,
            ..PutRequest::default()
        })),
    };
    for first in (0..MEMORY_BYTES).step_by(128) {
        let txn = TxnRequest {
            success: (first..first + 128).map(put).collect(),
            ..TxnRequest::default()
        };
        if let Err(error) = kv.txn(txn).await {
            return assert!(
                first > 0 && error.message().contains("space exceeded"),
                "{error}"
            );
        }
    }
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn an_unread_list_does_not_keep_the_keys_that_have_been_written_again() {
    let server = start_with(0).await;
    let client = JsonClient::new(&server.client_url());
    fill_index(&server, 1000, 0).await;
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    };
    let _reader = stall(&server, &RawCall::grpc("KV/Range", &all), 1000);
    sleep(Duration::from_secs(2)).await;
    let deleted = client.ok("DeleteRange", all_keys()).await;
    client
        .ok(
            "Compact",
            json!({"revision": deleted["header"]["revision"]}),
        )
        .await;
    let put = client.ok("Put", json!({"key": bytes("last")})).await;
    client
        .ok("Compact", json!({"revision": put["header"]["revision"]}))
        .await;
    fill_index(&server, 1000, 0).await;
    client.ok("DeleteRange", all_keys()).await;
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}

#[tokio::test]
#[ignore = "takes about a minute of CPU time or more"]
async fn nightly_a_short_wal_with_a_million_tiny_keys_and_their_delete_is_replayed() {
    let mut server = start_with(0).await;
    fill_index(&server, 8, 0).await;
    // On a busy machine the call times out, but the delete goes on.
    let client = JsonClient::new(&server.client_url());
    eventually("all keys are deleted", async || {
        client.call("DeleteRange", all_keys()).await
    })
    .await;
    server.stop();
    server.start_full();
    assert!(
        peak_bytes(&server) < MEMORY_BYTES,
        "{}",
        peak_bytes(&server)
    );
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn a_follower_makes_no_copy_of_the_keys_of_a_lease() {
    const KEY_BYTES: usize = 32 << 20;
    let mut cluster = Cluster::of(2, &[&format!("--quota-backend-bytes={KEY_BYTES}")]);
    cluster.start();
    let follower = &cluster.members[1 - cluster.leader().await];
    let mut leases = follower
        .connect()
        .await
        .lease
        .max_decoding_message_size(usize::MAX);
    leases
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    fill_index(follower, 1000, 7).await;
    let before = peak_bytes(follower);
    let response = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: 7, keys: true });
    assert!(response.await.unwrap().into_inner().keys.len() > 25_000);
    let grown = peak_bytes(follower).saturating_sub(before);
    assert!(grown < KEY_BYTES / 2, "{grown}");
}

#[tokio::test]
#[ignore = "takes about a minute of CPU time or more"]
async fn nightly_a_sort_by_values_in_files_takes_little_memory_for_each_key() {
    const KEYS: usize = 3000 * 128;
    let server = start_with(0).await;
    let mut kv = server.connect().await.kv;
    let (key, rank) = (|number| format!("k{number:06}"), |number| number % 50_021);
    let put = |number| RequestOp {
        request: Some(Request::RequestPut(PutRequest {
            key: key(number).into(),
            value: format!("{:05}{:260}", rank(number), "").into(),
            ..PutRequest::default()
        })),
    };
    for first in (0..KEYS).step_by(128) {
        let success = (first..first + 128).map(put).collect();
        kv.txn(TxnRequest {
            success,
            ..TxnRequest::default()
        })
        .await
        .unwrap();
    }
    // This resets the peak.
    std::fs::write(format!("/proc/{}/clear_refs", server.pid()), "5").unwrap();
    let before = peak_bytes(&server);
    let all = RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Descend.into(),
        limit: 100,
        ..RangeRequest::default()
    };
    let found = kv.range(all).await.unwrap().into_inner().kvs;
    let mut expected = Vec::from_iter(0..KEYS);
    expected.sort_by_key(|it| std::cmp::Reverse(rank(*it)));
    assert!(
        found
            .into_iter()
            .map(|it| it.key)
            .eq(expected[..100].iter().map(|it| key(*it).into_bytes()))
    );
    let grown = peak_bytes(&server).saturating_sub(before);
    assert!(grown < 64 * KEYS, "{grown}");
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn compares_neither_keep_values_nor_read_far_ahead() {
    let server = start_with(0).await;
    let (mut kv, client) = (
        server.connect().await.kv,
        JsonClient::new(&server.client_url()),
    );
    let key = |number: usize| format!("k{number:04}");
    for number in 0..2048 {
        kv.put(PutRequest {
            key: key(number).into(),
            value: vec![0; 50_000],
            ..PutRequest::default()
        })
        .await
        .unwrap();
    }
    client.ok("Defragment", json!({})).await;
    let process = format!("/proc/{}", server.pid());
    let read_bytes = || {
        let text = std::fs::read_to_string(format!("{process}/io")).unwrap();
        text.split_whitespace()
            .nth(1)
            .unwrap()
            .parse::<usize>()
            .unwrap()
    };
    let compare = |from, to, result| {
        let (from, to, value) = (
            bytes(&key(from)),
            bytes(&key(to)),
            bytes(&"v".repeat(50_000)),
        );
        json!({"request_txn": {"compare": [{"key": from, "range_end": to, "target": "VALUE", "result": result, "value": value}]}})
    };
    let put = json!({"request_put": {"key": bytes("z")}});
    std::fs::write(format!("{process}/clear_refs"), "5").unwrap();
    let (peak, read) = (peak_bytes(&server), read_bytes());
    // Each of these ends at its first key.
    let failing = (0..11).map(|it| compare(1 << it, 2 << it, "EQUAL"));
    client
        .ok(
            "Txn",
            json!({"success": Vec::from_iter(failing.chain([put.clone()]))}),
        )
        .await;
    let read = read_bytes() - read;
    client
        .ok("Txn", json!({"success": [compare(0, 1200, "LESS"), put]}))
        .await;
    let grown = peak_bytes(&server).saturating_sub(peak);
    assert!(
        read < 30 << 20 && grown < 30 << 20,
        "{read} read, {grown} more memory"
    );
}

/// Each compare needs a load. That must neither begin the transaction again, nor search the rest of a long range.
#[tokio::test]
#[ignore = "takes several seconds of CPU time, so CI runs it"]
async fn a_compare_of_a_value_on_disk_costs_the_same_among_many_compares_and_keys() {
    let mut server = ServerProcess::metastore(&["--value-memory-bytes=0"]);
    server.start();
    let client = JsonClient::new(&server.client_url());
    let long = json!({"key": bytes("k"), "value": bytes(&"v".repeat(300))});
    client.ok("Put", long).await;
    for batch in 0..400 {
        let puts =
            (0..128).map(|it| json!({"request_put": {"key": bytes(&format!("k{batch}/{it}"))}}));
        client
            .ok("Txn", json!({"success": Vec::from_iter(puts)}))
            .await;
    }
    client.ok("Defragment", json!({})).await;
    let cpu_ticks = || -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap();
        stat.split(' ')
            .skip(13)
            .take(2)
            .flat_map(str::parse::<u64>)
            .sum()
    };
    let mut costs = Vec::new();
    for (groups, end) in [(1, ""), (50, ""), (50, "l")] {
        let differs = |number: usize| {
            let value = bytes(&number.to_string());
            json!({"request_txn": {"compare": [{"key": bytes("k"), "range_end": bytes(end), "target": "VALUE", "value": value}]}})
        };
        let group = |at: usize| json!({"request_txn": {"success": Vec::from_iter((at * 40..).take(40).map(differs))}});
        let (txn, before) = (
            json!({"success": Vec::from_iter((0..groups).map(group))}),
            cpu_ticks(),
        );
        for _ in 0..50 / groups {
            client.ok("Txn", txn.clone()).await;
        }
        costs.push(cpu_ticks() - before);
    }
    println!("CPU ticks for 2,000 compares: {costs:?}");
    assert!(costs.iter().all(|it| *it < 3 * costs[0]));
}
