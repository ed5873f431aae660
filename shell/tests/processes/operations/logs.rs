//! The first and the last line of the log, and the line of a slow request.

use metastore_test_support::cluster::Cluster;
use metastore_test_support::json_client::{JsonClient, key, start};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};

#[tokio::test]
async fn the_first_line_says_what_is_starting() {
    let (server, client) = start(&["--max-txn-ops=77"]);
    let first: Value = serde_json::from_str(server.stderr().lines().next().unwrap()).unwrap();
    client.ok("Status", json!({})).await;
    let header = metastore_test_support::cluster::status(&server)
        .await
        .unwrap()
        .header
        .unwrap();
    let expected = json!({
        "product": "MetaStore", "version": env!("CARGO_PKG_VERSION"), "max-txn-ops": 77,
        "local-member-id": format!("{:x}", header.member_id), "cluster-id": format!("{:x}", header.cluster_id),
        "listen-client-urls": server.client_url(),
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(first[name], *value, "{first}");
    }
}

#[test]
fn the_reason_for_a_failed_start_is_a_fatal_line_in_every_output() {
    for (flag, reason) in [
        ("--election-timeout=1", "election-timeout"),
        ("--wal-dir=/dev/null/wal", "/dev/null"),
    ] {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = format!("--log-outputs=stdout,{}", file.path().display());
        let ended = ServerProcess::metastore(&[&outputs, "--log-level=fatal", flag]).run_to_error();
        for log in [ended.stdout, std::fs::read_to_string(file).unwrap()] {
            let line: Value = serde_json::from_str(&log).expect(&log);
            assert!(
                line["level"] == "fatal" && line["error"].to_string().contains(reason),
                "{line}"
            );
        }
    }
}

#[tokio::test]
async fn a_cancelled_request_is_logged_with_the_time_that_its_client_has_waited() {
    let mut cluster = Cluster::of(2, &["--warning-unary-request-duration=0"]);
    cluster.start();
    cluster.members[1].kill();
    let client = JsonClient::new(&cluster.members[0].client_url());
    tokio::time::timeout(
        std::time::Duration::from_secs(2),
        client.call("Range", key("given-up")),
    )
    .await
    .unwrap_err();
    let line = super::logged(&cluster.members[0], &["request stats", "given-up"]).await;
    let seconds: f64 = line["time spent"]
        .as_str()
        .unwrap()
        .trim_end_matches('s')
        .parse()
        .unwrap();
    assert!(seconds < 4.0 && line["code"] == "Canceled", "{line}");
}
