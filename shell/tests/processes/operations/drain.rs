//! `metastore drain`. `shell/tests/clients/drain/` has a rolling restart with etcd's Go client.

use std::time::Duration;

use metastore_test_support::cluster::Cluster;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, bytes, key, start, watch};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

use super::{error, expect_line, output, run};

const STOPPED: &str = "Unavailable: etcdserver: server stopped";

#[tokio::test]
async fn a_drained_member_has_neither_leadership_nor_streams_until_the_drain_is_undone() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let leader = cluster.leader().await;
    let (member, other) = (&cluster.members[leader], &cluster.members[(leader + 1) % 3]);
    let client = JsonClient::new(&member.client_url());
    client.ok("LeaseGrant", json!({"ID": 1, "TTL": 600})).await;
    let future = json!({"create_request": {"key": bytes("k"), "start_revision": 99}});
    let mut streams = [
        ("Watch", watch("quiet")),
        ("Watch", future),
        ("LeaseKeepAlive", json!({"ID": 1})),
    ]
    .map(|(method, first)| client.open(method, first));
    for stream in &mut streams {
        stream.next().await.unwrap();
    }
    client.ok("Put", key("k")).await;

    expect_line(
        &output(member, "drain --jitter=100ms").await,
        &["Nothing depends on", member.name()],
    );
    assert_ne!(cluster.leader().await, leader);
    let progress = streams[0].next().await.unwrap();
    assert_eq!(
        (&progress["watch_id"], &progress["header"]["revision"]),
        (&json!("-1"), &json!("2"))
    );
    for stream in &mut streams {
        assert_eq!(stream.next().await.unwrap_err(), STOPPED);
    }
    let address = member.client_address();
    expect_line(
        &get(address, "/readyz").await.1,
        &["[-]not_draining failed"],
    );
    assert_eq!(
        [
            get(address, "/health").await.0,
            get(address, "/livez").await.0
        ],
        [503, 200]
    );
    // A client that waits for the server's settings gets none. One that does not wait is served.
    let mut waiting = tokio::net::TcpStream::connect(address).await.unwrap();
    waiting
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    assert_eq!(waiting.read(&mut [0; 9]).await.unwrap(), 0);
    client.ok("Put", key("k")).await;

    expect_line(
        &error(other, "drain").await,
        &[
            "would end the quorum",
            member.name(),
            "is draining",
            "--force",
        ],
    );
    expect_line(
        &output(member, "drain --undo").await,
        &[member.name(), "serves"],
    );
    assert_eq!(get(address, "/readyz").await.0, 200);
    output(other, "drain --jitter=1ms").await;
}

#[tokio::test]
async fn a_wait_for_a_lock_keeps_its_place_and_holds_up_the_drain() {
    let (server, client) = start(&[]);
    let lock = |lease| json!({"name": bytes("lock"), "lease": lease});
    for id in [1, 2] {
        client.ok("LeaseGrant", json!({"ID": id, "TTL": 600})).await;
    }
    client.ok("Lock", lock(1)).await;
    let mut waiting = client.open("Lock", lock(2));
    while client.ok("Range", key("lock/2")).await["count"].is_null() {
        sleep(Duration::from_millis(10)).await;
    }
    expect_line(
        &error(&server, "drain").await,
        &["needs 1 other voters and has 0"],
    );
    let late = error(&server, "drain --force --jitter=1ms --timeout=1s").await;
    expect_line(
        &late,
        &[
            "still depends",
            "connections of clients: 1",
            "127.0.0.1:",
            "wait for a lock",
        ],
    );
    JsonClient::new(&server.client_url())
        .ok("Unlock", key("lock/1"))
        .await;
    assert_eq!(waiting.next().await.unwrap()["key"], bytes("lock/2"));
    output(&server, "drain --force").await;
}

#[tokio::test]
async fn a_hook_waits_for_the_others_but_only_while_that_can_help() {
    const HOOK: &str = "drain --wait --jitter=1ms --timeout=18s";
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    cluster.members[2].kill();
    let [first, second, third] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    let (waited, ()) = tokio::join!(output(first, HOOK), async {
        sleep(Duration::from_secs(3)).await;
        third.start();
    });
    expect_line(&waited, &["Waiting", third.name(), "does not answer"]);
    expect_line(&waited, &["Nothing depends on"]);

    // Of two at once, one goes first, and the other serves until that one is back.
    output(first, "drain --undo").await;
    let short = "drain --wait --jitter=1ms --timeout=6s";
    let both = tokio::join!(run(first, short), run(second, short));
    assert_ne!(both.0.status.success(), both.1.status.success(), "{both:?}");

    first.kill();
    second.kill();
    expect_line(&output(first, HOOK).await, &["serves no clients"]);
    let hopeless = error(third, &format!("{HOOK} --user=root:secret")).await;
    expect_line(&hopeless, &["no quorum to wait for"]);
    let (single, _client) = start(&[]);
    assert!(!error(&single, HOOK).await.contains("Waiting"));
}
