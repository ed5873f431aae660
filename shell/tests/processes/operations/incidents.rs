//! Stages incidents. Each must show the signs that the troubleshooting page names, and end when its advice is followed.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{Cluster, put};
use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::{get, send};
use metastore_test_support::json_client::{JsonClient, key, start};
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::{
    ServerProcess, free_addresses, kill_with_parent_thread, program_under_test, run_to_exit, spawn,
};
use serde_json::{Value, json};

use super::{at_root, logged, metric, output};
use crate::cluster::hung_disk::Disk;

/// Fails unless an operator who searches the troubleshooting page for this text finds it.
fn documented(sign: &str) -> &str {
    let page = std::fs::read_to_string(at_root("docs/operating/troubleshooting.md")).unwrap();
    assert!(page.contains(sign), "the page lacks {sign:?}");
    sign
}

/// Waits until the console does, or does not, report a problem. Returns the remedy.
async fn reports(client: &JsonClient, what: &str, is_expected: bool) -> String {
    eventually(what, async || {
        let problems = client.call("Overview", json!({})).await?["problems"].take();
        let found = problems
            .as_array()
            .into_iter()
            .flatten()
            .find(|it| it["what"].to_string().contains(what));
        let remedy = found
            .and_then(|it| it["remedy"].as_str())
            .unwrap_or_default();
        (found.is_some() == is_expected)
            .then(|| remedy.into())
            .ok_or(problems.to_string())
    })
    .await
}

/// Runs the first command in a remedy.
fn follow(member: &ServerProcess, remedy: &str) {
    let command = remedy
        .split('`')
        .find(|it| it.starts_with("etcdctl ") || it.starts_with("metastore drain"))
        .expect(remedy);
    let [ours, theirs] =
        [program_under_test(), etcdctl()].map(|it| it.with_file_name("").display().to_string());
    let variables = [
        ("PATH", format!("{ours}:{theirs}:/usr/bin:/bin")),
        ("ETCDCTL_ENDPOINTS", member.client_url()),
    ];
    let ended = run_to_exit(Command::new("sh").args(["-c", command]).envs(variables));
    assert!(ended.status.success(), "{command}: {ended:?}");
}

#[tokio::test]
async fn a_slow_disk_shows_in_the_line_of_a_slow_request() {
    let mut server = ServerProcess::metastore(&["--election-timeout=10000"]);
    let disk = Disk::of(&mut server);
    server.start();
    let client = JsonClient::new(&server.client_url());
    disk.hang();
    tokio::join!(client.ok("Put", key("slow")), async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        disk.resume();
    });
    let line = logged(&server, &[documented("request stats"), "KV/Put"]).await;
    let is_seconds = |stage: &str| {
        line[documented(stage)]
            .as_str()
            .is_some_and(|it| it.trim_end_matches('s').parse::<f64>().is_ok())
    };
    assert!(
        line["key"] == "slow" && line["request size"] == 6 && line["remote"].is_string(),
        "{line}"
    );
    assert!(
        is_seconds("fsync") && !is_seconds("apply") && !is_seconds("send"),
        "{line}"
    );
    reports(&client, documented("an fsync takes"), true).await;
}

#[tokio::test]
async fn a_greedy_client_is_named_but_cannot_flood_the_log() {
    let (server, greedy) = start(&["--warning-unary-request-duration=1ns"]);
    let operator = JsonClient::new(&server.client_url());
    operator.ok("Status", json!({})).await;
    for _ in 0..300 {
        greedy.ok("Range", key("wanted")).await;
    }
    let line = logged(&server, &["request stats", "wanted"]).await;
    let load = operator.ok("Load", json!({"with_clients": true})).await;
    assert_eq!(
        load["clients"][0]["client"]["address"],
        line[documented("remote")],
        "{load}"
    );
    assert!(server.stderr().matches("wanted").count() < 5);
}

#[tokio::test]
async fn a_lagging_follower_is_named_until_it_has_caught_up() {
    let mut cluster = Cluster::of(3, &["--unsafe-no-fsync"]);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    let client = JsonClient::new(&cluster.members[1].client_url());
    disk.hang();
    eventually("a write", async || client.call("Put", key("k")).await).await;
    let hangs = format!("{} {}", cluster.members[0].name(), documented("hangs"));
    reports(&client, &hangs, true).await;
    let applied = async |at: usize| {
        metric(
            cluster.members[at].client_address(),
            documented("etcd_server_proposals_applied_total"),
        )
        .await
    };
    eventually("a lag", async || {
        client.call("Put", key("k")).await?;
        (applied(0).await + 10.0 < applied(1).await)
            .then_some(())
            .ok_or("none".into())
    })
    .await;
    disk.resume();
    reports(&client, &hangs, false).await;
    eventually("no lag", async || {
        (applied(0).await >= applied(1).await)
            .then_some(())
            .ok_or("some".into())
    })
    .await;
}

#[tokio::test]
async fn an_expiring_certificate_is_reported_until_its_file_is_replaced() {
    let (authority, metrics) = (Authority::new("ca"), free_addresses(1)[0]);
    authority.issue("root");
    authority.issue_with("server", |it| {
        it.not_after = (SystemTime::now() + Duration::from_secs(600)).into()
    });
    let mut server = ServerProcess::metastore(&[]);
    server.use_tls(
        &[
            authority.flags(),
            vec![format!("--listen-metrics-urls=http://{metrics}")],
        ]
        .concat(),
    );
    server.spawn();
    server.wait_until_ready();
    let client = JsonClient::with_tls(&server.client_url(), authority.client("root"));
    logged(
        &server,
        &[documented("a certificate expires in"), "--cert-file"],
    )
    .await;
    reports(&client, "expires in", true).await;
    assert!(metric(metrics, documented("metastore_certificates_expiring")).await >= 2.0);
    assert!(
        overview_through_console(&server, &authority).await["problems"]
            .to_string()
            .contains("expires in")
    );
    authority.issue("server");
    reports(&client, "expires in", false).await;
    assert!(metric(metrics, "metastore_certificates_expiring").await < 1.0);
}

/// Also checks that `metastore console` lends its certificate only to its own page, and only for reading.
async fn overview_through_console(server: &ServerProcess, authority: &Authority) -> Value {
    let (mut command, address) = (Command::new(program_under_test()), free_addresses(1)[0]);
    command
        .args(["console", "--port", &address.port().to_string()])
        .env("ETCDCTL_ENDPOINTS", server.client_url());
    command.envs(
        [
            ("ETCDCTL_CACERT", "ca.crt"),
            ("ETCDCTL_CERT", "root.crt"),
            ("ETCDCTL_KEY", "root.key"),
        ]
        .map(|it| (it.0, authority.path(it.1))),
    );
    kill_with_parent_thread(command.stdout(Stdio::piped()));
    let mut child = spawn(&mut command).unwrap();
    BufReader::new(child.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    assert!(get(address, "/").await.1.contains("<script"));
    for (path, header, status) in [
        ("admin/overview", ("origin", "http://other.example"), 403),
        ("admin/overview", ("host", "other.example"), 403),
        ("kv/deleterange", ("host", "localhost"), 502),
    ] {
        assert_eq!(
            send(
                address,
                &format!("POST /v3/{path}"),
                &[header],
                &key("k").to_string()
            )
            .await
            .status,
            status,
            "{header:?}"
        );
    }
    let overview = send(address, "POST /v3/admin/overview", &[], "{}")
        .await
        .read(false)
        .await;
    let _ = (child.kill(), child.wait());
    serde_json::from_str(&overview).expect(&overview)
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn the_advice_on_space_and_alarms_works() {
    let (server, client) = start(&["--quota-backend-bytes=2000000"]);
    output(&server, "quota set /tenant/ 1MB").await;
    for (name, what) in [
        (
            "/tenant/k",
            format!("{} of 1.00 MB", documented("of its quota")),
        ),
        ("k", "The store is".into()),
    ] {
        while put(&server, name, &"v".repeat(50_000)).await.is_ok() {}
        // The advice is read before the deletes that it asks for.
        let remedy = reports(&client, &what, true).await;
        client.ok("DeleteRange", key(name)).await;
        follow(&server, &remedy);
        reports(&client, &what, false).await;
        put(&server, name, "v").await.unwrap();
    }
    client
        .ok(
            "Alarm",
            json!({"action": "ACTIVATE", "memberID": 7, "alarm": "NOSPACE"}),
        )
        .await;
    follow(&server, &reports(&client, "by hand", true).await);
    reports(&client, "by hand", false).await;
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn the_advice_on_members_works() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let client = JsonClient::new(&cluster.members[0].client_url());
    output(&cluster.members[2], "drain").await;
    follow(
        &cluster.members[0],
        &reports(&client, "is draining", true).await,
    );
    reports(&client, "is draining", false).await;

    cluster.members[2].kill();
    // A removal needs a quorum that has been connected for five seconds.
    tokio::time::sleep(Duration::from_secs(7)).await;
    follow(
        &cluster.members[0],
        &reports(&client, "does not answer", true).await,
    );
    reports(&client, "does not answer", false).await;

    cluster.members[1].kill();
    assert!(
        !reports(&client, "does not answer", true)
            .await
            .contains("member remove")
    );
    let remedy = reports(&client, "a quorum needs", true).await;
    let survivor = &mut cluster.members[0];
    survivor.kill();
    let command = remedy.split('`').nth(1).unwrap();
    survivor.run_on_data(command.strip_prefix("metastore ").unwrap(), &[]);
    survivor.start();
    reports(&client, "a quorum needs", false).await;
    put(survivor, "k", "v").await.unwrap();
}

#[tokio::test]
async fn a_client_whose_calls_are_rejected_is_named() {
    let (server, operator) = start(&["--max-inflight-calls=16"]);
    let mut greedy = RawClient::connect(server.client_address());
    greedy.start_all(&RawCall::without_body("KV/Range"), 200);
    greedy.run_until(|it| it.rejected > 100);
    drop(greedy);
    assert!(
        logged(&server, &[documented("a client sends too many requests")]).await["remote"]
            .is_string()
    );
    reports(&operator, "calls for overload", true).await;
}
