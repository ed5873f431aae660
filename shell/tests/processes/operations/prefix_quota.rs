//! `metastore quota`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, Reply, bytes, key, start};
use serde_json::json;

use super::{error, expect_line, output};

async fn put(client: &JsonClient, key: &str) -> Reply {
    client
        .call(
            "Put",
            json!({"key": bytes(key), "value": bytes(&"v".repeat(10_000))}),
        )
        .await
}

#[tokio::test]
async fn a_tenant_cannot_fill_the_store_for_the_others() {
    let mut cluster = Cluster::of(3, &["--quota-backend-bytes=1000000", "--snapshot-count=5"]);
    cluster.start();
    let [first, second] = [0, 1].map(|it| JsonClient::new(&cluster.members[it].client_url()));
    put(&first, "/greedy/key").await.unwrap();
    let set = output(&cluster.members[2], "quota set /greedy/ 200KB").await;
    expect_line(&set, &["/greedy/", "10.0", "200.00 kB", "5%"]);
    // All at once, and always the same key: only its history grows.
    let replies = join_all((0..200).map(|_| put(&first, "/greedy/key"))).await;
    let written = replies.iter().flatten().count();
    // 24 versions fit into the quota and its reserve for overwrites.
    assert_eq!(written, 23);
    put(&second, "/modest/key").await.unwrap();

    cluster.members[1].kill();
    cluster.members[1].start();
    let second = JsonClient::new(&cluster.members[1].client_url());
    let rejected = put(&second, "/greedy/new").await.unwrap_err();
    expect_line(
        &rejected,
        &[
            "ResourceExhausted",
            "prefix \"/greedy/\"",
            ": 24",
            " bytes used, 200000 allowed",
        ],
    );
    let batch = json!({"puts": [key("/modest/new"), {"key": bytes("/greedy/new"), "value": bytes(&"v".repeat(10_000))}]});
    second.call("BatchPut", batch).await.unwrap_err();
    assert!(second.ok("Range", key("/modest/new")).await["count"].is_null());
    let metrics = get(cluster.members[1].client_address(), "/metrics").await.1;
    expect_line(
        &metrics,
        &["metastore_prefix_used_bytes{prefix=\"/greedy/\"} 24"],
    );

    let revision = second.ok("DeleteRange", key("/greedy/key")).await["header"]["revision"].take();
    second
        .ok("Compact", json!({"revision": revision, "physical": true}))
        .await;
    while put(&second, "/greedy/key").await.is_ok() {}
    assert_eq!(
        second.ok("Range", key("/greedy/key")).await["kvs"][0]["version"],
        "24"
    );
    expect_line(
        &error(&cluster.members[0], "quota remove /greedy").await,
        &["no such quota"],
    );
    expect_line(
        &output(&cluster.members[0], "quota remove /greedy/").await,
        &["There are no quotas."],
    );
    put(&second, "/greedy/key").await.unwrap();
}

#[tokio::test]
async fn a_user_is_held_to_its_rate_and_keeps_its_leases() {
    let (server, anonymous) = start(&[]);
    anonymous.add_user("app").await;
    anonymous.grant("app", "READ", "k", "").await;
    let (root, app) = (anonymous.enable_auth().await, anonymous.log_in("app").await);
    app.ok("LeaseGrant", json!({"ID": 1, "TTL": 600})).await;
    let quota =
        async |words| output(&server, &format!("quota {words} --user=root:secret-root")).await;
    expect_line(&quota("set-rate app 5").await, &["app", "5"]);
    quota("set /secret/ 1").await;
    assert_eq!(
        put(&app, "/secret/a").await.unwrap_err(),
        "PermissionDenied: etcdserver: permission denied"
    );

    let began = Instant::now();
    let replies = join_all((0..100).map(|_| app.call("Range", key("k")))).await;
    let allowed = replies.iter().flatten().count();
    assert!(
        allowed >= 4 && allowed as f64 <= 5.0 + 5.0 * began.elapsed().as_secs_f64(),
        "{allowed}"
    );
    let expected = "ResourceExhausted: etcdserver: too many requests: user \"app\" is allowed 5 calls a second";
    assert_eq!(
        replies.into_iter().find_map(Result::err).as_deref(),
        Some(expected)
    );
    for _ in 0..20 {
        assert_eq!(
            app.ok("LeaseKeepAlive", json!({"ID": 1})).await["TTL"],
            "600"
        );
        root.ok("Range", key("k")).await;
    }
    tokio::time::sleep(Duration::from_millis(200)).await;
    app.ok("Range", key("k")).await;

    // Root can lift its own limit.
    quota("set-rate root 1").await;
    quota("remove-rate root").await;
}
