//! `--access-log` and `metastore who`.

use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{JsonClient, bytes, key, start, watch};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};

use super::{error, expect_line, output};

/// The user app writes and reads through the second member. Root deletes and compacts through the first.
async fn make_calls(cluster: &Cluster, ca: &Authority) {
    let [first, second] = [0, 1]
        .map(|it| JsonClient::with_tls(&cluster.members[it].client_url(), ca.client("server")));
    first.add_user("app").await;
    first.grant("app", "READWRITE", "/app/", "/app0").await;
    let (root, app) = (first.enable_auth().await, second.log_in("app").await);
    let put = |name| json!({"request_put": {"key": bytes(name), "value": bytes("the value")}});
    let compare =
        json!({"key": bytes("/app/a"), "result": "GREATER", "target": "VERSION", "version": 0});
    app.ok("Txn", json!({"compare": [compare], "success": [put("/app/not")], "failure": [put("/app/a"), put("/app/b")]})).await;
    app.ok("Range", key("/app/a")).await;
    app.ok("Watch", watch("/app/a")).await;
    app.call("Put", key("/other")).await.unwrap_err();
    let all = json!({"key": bytes("/app/"), "range_end": bytes("/app0")});
    // The second deletes nothing, so it is no change.
    root.ok("DeleteRange", all.clone()).await;
    root.ok("DeleteRange", all).await;
    root.ok("Compact", json!({"revision": 3, "physical": true}))
        .await;
}

#[tokio::test]
async fn who_finds_the_changes_of_a_key_through_any_member_also_after_a_compaction_and_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let flag = format!("--access-log={}", folder.path().display());
    let mut cluster = Cluster::of(3, &[&flag, "--bcrypt-cost=4"]);
    let ca = Authority::new("ca");
    cluster.use_tls(&ca.flags());
    cluster.start();
    make_calls(&cluster, &ca).await;
    let [ca, cert, key] = ["ca.crt", "server.crt", "server.key"].map(|it| ca.path(it));
    let command = format!("who --cacert={ca} --cert={cert} --key={key}");
    cluster.members[1].stop();
    let names = [0, 1].map(|it| cluster.members[it].name().to_owned());
    let who = async |member: &ServerProcess, words| {
        output(
            member,
            &format!("{command} --user=root:secret-root {words}"),
        )
        .await
    };
    expect_line(
        &who(&cluster.members[2], "/app/a").await,
        &["are missing", &names[1]],
    );
    cluster.members[1].start();

    let member = &cluster.members[2];
    let changes = who(member, "/app/a").await;
    let deleted = [
        " 3 ",
        "root",
        &names[0],
        "DeleteRange",
        " 2 ",
        "delete /app/*",
    ];
    expect_line(&changes, &deleted);
    expect_line(
        &changes,
        &[" 2 ", "app", "127.0.0.1:", &names[1], "Txn", "put /app/a"],
    );
    expect_line(&changes, &["does not exist now"]);
    assert_eq!(changes.lines().count(), 4, "{changes}");
    assert!(!who(member, "--prefix /app/").await.contains("/app/not"));
    let reads = who(member, "--reads --prefix /").await;
    for what in [
        "read /app/a",
        "watch /app/a",
        "put /other: PermissionDenied",
    ] {
        expect_line(&reads, &["app", what]);
    }
    let newest: Value = serde_json::from_str(
        who(member, "--all --limit=1 -w json")
            .await
            .lines()
            .next()
            .unwrap(),
    )
    .unwrap();
    assert_eq!(
        (&newest["method"], &newest["user"]),
        (&json!("Compact"), &json!("root"))
    );
    expect_line(
        &error(member, &format!("{command} --user=app:secret-app /app/a")).await,
        &["permission denied", "role root"],
    );
    expect_no_secrets(folder.path());
}

fn expect_no_secrets(folder: &std::path::Path) {
    for file in std::fs::read_dir(folder).unwrap() {
        let text =
            String::from_utf8_lossy(&std::fs::read(file.unwrap().path()).unwrap()).into_owned();
        assert!(!text.contains("the value") && !text.contains("secret-"));
    }
}

#[tokio::test]
async fn who_explains_the_end_of_a_lease_and_a_key_of_a_large_batch() {
    let folder = tempfile::tempdir().unwrap();
    let (server, client) = start(&[&format!("--access-log={}", folder.path().display())]);
    for (name, id, ttl) in [("revoked", 10, 600), ("expired", 11, 2)] {
        client.ok("LeaseGrant", json!({"ID": id, "TTL": ttl})).await;
        client
            .ok("Put", json!({"key": bytes(name), "lease": id}))
            .await;
    }
    client.ok("LeaseRevoke", json!({"ID": 10})).await;
    let puts = Vec::from_iter((100..400).map(|it| key(&format!("batch{it}"))));
    client.ok("BatchPut", json!({"puts": puts})).await;
    eventually("the lease expires", async || {
        match client.ok("Range", key("expired")).await["count"] {
            Value::Null => Ok(()),
            _ => Err("the key is there".into()),
        }
    })
    .await;
    expect_line(
        &output(&server, "who --prefix revoked").await,
        &["LeaseRevoke", "revoke lease a"],
    );
    expect_line(&output(&server, "who revoked").await, &["revoke lease a"]);
    let expired = output(&server, "who expired").await;
    expect_line(
        &expired,
        &["no record of revision", "lease b has probably expired"],
    );
    assert!(!expired.contains("revoke"), "{expired}");
    expect_line(
        &output(&server, "who batch100").await,
        &["BatchPut", "put batch100"],
    );
    expect_line(
        &output(&server, "who batch399").await,
        &[" 172 ", "change some of batch228 .. batch399"],
    );
}

#[tokio::test]
async fn without_an_access_log_only_expensive_ranges_are_known() {
    let (server, client) = start(&["--warning-unary-request-duration=1h"]);
    client
        .ok(
            "Put",
            json!({"key": bytes("large/1"), "value": bytes(&"v".repeat(1 << 20))}),
        )
        .await;
    for prefix in ["large", "small"] {
        client.ok("Range", json!({"key": bytes(&format!("{prefix}/")), "range_end": bytes(&format!("{prefix}0"))})).await;
    }
    expect_line(
        &error(&server, "who large/1").await,
        &["without --access-log"],
    );
    let slow = output(&server, "who --slow").await;
    expect_line(&slow, &["Range", "1.00 MiB", "read large/*"]);
    assert_eq!(slow.lines().count(), 2, "{slow}");
}
