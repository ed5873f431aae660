//! Values that are not in memory: every way to read them, their disk space, and their damage.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use metastore_test_support::server_process::{ServerProcess, program_under_test, run_to_exit};
use metastore_test_support::watch_stream::{WatchStream, create};
use prost::Message;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;

const NO_BUDGET: &str = "--value-memory-bytes=0";

fn name(number: usize) -> String {
    format!("k{number:04}")
}

/// A value of 8,000 bytes that no other key has.
fn value(number: usize) -> String {
    format!("<{number:06}>").repeat(1000)
}

fn all_keys() -> Value {
    json!({"key": bytes("k"), "range_end": bytes("l")})
}

async fn fill(server: &ServerProcess, numbers: std::ops::Range<usize>) {
    let client = JsonClient::new(&server.client_url());
    for number in numbers {
        client
            .ok(
                "Put",
                json!({"key": bytes(&name(number)), "value": bytes(&value(number))}),
            )
            .await;
    }
}

async fn metric(server: &ServerProcess, name: &str) -> u64 {
    let (_, text) = http_client::get(server.client_address(), "/metrics").await;
    text.lines()
        .find_map(|it| it.strip_prefix(name)?.trim().parse().ok())
        .expect(name)
}

async fn wait_for_metric(server: &ServerProcess, name: &str, expected: u64) {
    eventually(name, async || match metric(server, name).await {
        found if found == expected => Ok(()),
        found => Err(found.to_string()),
    })
    .await;
}

/// Waits until all values are only in files, and no file is about to be rewritten.
async fn settle(server: &ServerProcess) {
    let client = JsonClient::new(&server.client_url());
    client.ok("Range", key("none")).await;
    client.ok("Defragment", json!({})).await;
    wait_for_metric(server, "metastore_values_in_memory_bytes", 0).await;
}

fn value_files(server: &ServerProcess) -> Vec<PathBuf> {
    let paths = fs::read_dir(server.data_dir().join("member/snap"))
        .unwrap()
        .map(|it| it.unwrap().path());
    paths
        .filter(|it| it.extension() == Some("values".as_ref()))
        .collect()
}

fn value_file_bytes(server: &ServerProcess) -> u64 {
    value_files(server)
        .iter()
        .flat_map(fs::metadata)
        .map(|it| it.len())
        .sum()
}

/// Overwrites a byte of a value, and returns its file.
fn damage(server: &ServerProcess, number: usize) -> String {
    let value = value(number);
    let find = |path: PathBuf| {
        Some((
            fs::read(&path)
                .ok()?
                .windows(8)
                .position(|it| *it == value.as_bytes()[..8])?,
            path,
        ))
    };
    let (offset, path) = value_files(server)
        .into_iter()
        .filter_map(find)
        .max_by_key(|it| it.1.clone())
        .expect("a file has it");
    fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .write_all_at(b"!", offset as u64 + 100)
        .unwrap();
    path.display().to_string()
}

fn assert_values(kvs: &Value, numbers: impl IntoIterator<Item = usize>) {
    let found = kvs
        .as_array()
        .expect("a list")
        .iter()
        .map(|it| it["value"].clone());
    assert!(found.eq(numbers.into_iter().map(|it| bytes(&value(it)))));
}

fn compare_with(number: usize) -> Value {
    json!({
        "compare": [{"key": bytes(&name(number)), "target": "VALUE", "result": "EQUAL", "value": bytes(&value(number))}],
        "success": [{"request_put": key("matched")}],
    })
}

async fn check_watch_and_prev_kv(client: &JsonClient) {
    let mut create = all_keys();
    (create["start_revision"], create["prev_kv"]) = (2.into(), true.into());
    let (mut watch, mut events) = (
        client.open("Watch", json!({"create_request": create})),
        Vec::new(),
    );
    let again = client
        .ok(
            "Put",
            json!({"key": bytes("k0005"), "ignore_value": true, "prev_kv": true}),
        )
        .await;
    while events.len() < 101 {
        events.extend(
            watch.next().await.unwrap()["events"]
                .as_array()
                .cloned()
                .unwrap_or_default(),
        );
    }
    assert_values(
        &events[..100].iter().map(|it| it["kv"].clone()).collect(),
        0..100,
    );
    assert_values(
        &json!([again["prev_kv"], events[100]["kv"], events[100]["prev_kv"]]),
        [5; 3],
    );
}

#[tokio::test]
async fn evicted_values_are_served_on_every_path_before_and_after_a_restart() {
    let mut server = ServerProcess::metastore(&[NO_BUDGET]);
    server.start();
    fill(&server, 0..100).await;
    for _ in 0..2 {
        settle(&server).await;
        let client = JsonClient::new(&server.client_url());
        assert_values(&client.ok("Range", key("k0007")).await["kvs"], [7]);
        assert_values(&client.ok("Range", all_keys()).await["kvs"], 0..100);
        let mut sorted = all_keys();
        (sorted["sort_target"], sorted["sort_order"]) = ("VALUE".into(), "DESCEND".into());
        for failure in [json!([]), json!([{"request_put": key("x")}])] {
            let txn = client
                .ok(
                    "Txn",
                    json!({"success": [{"request_range": sorted}], "failure": failure}),
                )
                .await;
            assert_values(
                &txn["responses"][0]["response_range"]["kvs"],
                (0..100).rev(),
            );
        }
        let mut listed = http_client::send(
            server.client_address(),
            "POST /v3/kv/range",
            &[],
            &all_keys().to_string(),
        )
        .await;
        assert_values(
            &serde_json::from_str::<Value>(&listed.read(false).await).unwrap()["kvs"],
            0..100,
        );
        assert_values(
            &client.open("RangeStream", all_keys()).next().await.unwrap()["range_response"]["kvs"],
            0..9,
        );
        assert_eq!(client.ok("Txn", compare_with(3)).await["succeeded"], true);

        check_watch_and_prev_kv(&client).await;
        server.kill();
        server.start();
    }
}

#[tokio::test]
async fn the_disk_follows_a_compaction_by_itself_and_a_defragmentation_leaves_no_garbage() {
    let mut server = ServerProcess::metastore(&["--value-memory-bytes=8000000"]);
    server.start();
    let client = JsonClient::new(&server.client_url());
    for number in 0..60 {
        put(&server, &name(number), &value(number).repeat(100))
            .await
            .unwrap();
    }
    let delete_below = async |number| {
        let deleted = client
            .ok(
                "DeleteRange",
                json!({"key": bytes("k"), "range_end": bytes(&name(number))}),
            )
            .await;
        client
            .ok(
                "Compact",
                json!({"revision": deleted["header"]["revision"]}),
            )
            .await;
    };
    assert!(value_file_bytes(&server) > 20_000_000);
    delete_below(52).await;
    eventually(
        "the garbage is collected",
        async || match value_file_bytes(&server) {
            ..13_000_000 => Ok(()),
            bytes => Err(bytes.to_string()),
        },
    )
    .await;
    delete_below(53).await;
    client.ok("Defragment", json!({})).await;
    assert_eq!(
        metric(&server, "metastore_store_files_bytes").await / 10_000,
        560
    );
}

#[tokio::test]
async fn a_single_member_names_the_file_of_a_damaged_value_and_serves_the_rest() {
    let mut server = ServerProcess::metastore(&[NO_BUDGET]);
    server.start();
    fill(&server, 0..50).await;
    settle(&server).await;
    server.stop();
    let file = damage(&server, 40);
    let checked = run_to_exit(
        Command::new(program_under_test())
            .arg("check")
            .arg(server.data_dir()),
    );
    assert!(
        !checked.status.success() && checked.stdout.contains(&file),
        "{}",
        checked.stdout
    );
    server.start();
    wait_for_metric(&server, "metastore_values_damaged_total", 1).await;

    let client = JsonClient::new(&server.client_url());
    let rewrite = json!({"key": bytes("k0040"), "ignore_value": true});
    let requests = [
        ("Range", key("k0040")),
        ("Range", all_keys()),
        ("HashKV", json!({})),
        ("Txn", compare_with(40)),
        ("Put", rewrite),
    ];
    for (method, request) in requests {
        let error = client.call(method, request).await.unwrap_err();
        assert!(
            error.contains("DataLoss") && error.contains(&file),
            "{method}: {error}"
        );
    }
    let mut snapshot = client.open("Snapshot", json!({}));
    let error = loop {
        if let Err(error) = snapshot.next().await {
            break error;
        }
    };
    assert!(error.contains(&file), "{error}");
    assert_values(&client.ok("Range", key("k0041")).await["kvs"], [41]);

    let error = client
        .call(
            "DeleteRange",
            json!({"key": bytes("k0040"), "prev_kv": true}),
        )
        .await
        .unwrap_err();
    assert!(error.contains("was executed"), "{error}");
    assert_values(
        &client.ok("Range", all_keys()).await["kvs"],
        (0..40).chain(41..50),
    );
}

#[tokio::test]
async fn a_cluster_repairs_the_damage_that_a_read_an_entry_or_the_scrub_finds() {
    let mut cluster = Cluster::of(3, &[NO_BUDGET]);
    cluster.start();
    fill(&cluster.members[0], 0..20).await;
    let (damaged, other) = (
        &cluster.members[1],
        JsonClient::new(&cluster.members[0].client_url()),
    );
    for number in 1..=2 {
        settle(damaged).await;
        damage(damaged, number);
        match number {
            1 => assert_eq!(get(damaged, &name(1), false).await.unwrap(), Some(value(1))),
            _ => assert_eq!(other.ok("Txn", compare_with(2)).await["succeeded"], true),
        }
        wait_for_metric(damaged, "metastore_values_repaired_total", number as u64).await;
    }
    // The pause after a scrub grows with the load of the machine, but the first one begins just after a start.
    let damaged = &mut cluster.members[1];
    settle(damaged).await;
    damaged.stop();
    damage(damaged, 3);
    damaged.start();
    wait_for_metric(damaged, "metastore_values_repaired_total", 1).await;
    settle(damaged).await;
    cluster.members[1].stop();
    let checked = run_to_exit(
        Command::new(program_under_test())
            .arg("check")
            .arg(cluster.members[1].data_dir()),
    );
    assert!(checked.status.success(), "{}", checked.stdout);
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn value_files_that_are_truncated_during_a_scrub_are_repaired_without_its_long_pause() {
    let mut cluster = Cluster::of(3, &[NO_BUDGET]);
    cluster.start();
    let member = &mut cluster.members[0];
    for number in 0..30 {
        put(member, &name(number), &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    settle(member).await;
    member.stop();
    member.start();
    // The scrub begins after a second, and then reads ten values in a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    value_files(member)
        .iter()
        .for_each(|it| fs::write(it, "").unwrap());
    for passes in 1..=2 {
        wait_for_metric(member, "metastore_scrubs_total", passes).await;
    }
    wait_for_metric(member, "metastore_values_repaired_total", 30).await;
}

#[tokio::test]
async fn two_followers_that_both_need_a_compacted_value_get_snapshots() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let healthy = &cluster.members[0];
    fill(healthy, 0..1).await;
    for member in &cluster.members {
        let client = JsonClient::new(&member.client_url());
        client.ok("Range", key("none")).await;
        client.ok("Defragment", json!({})).await;
    }
    let client = JsonClient::new(&healthy.client_url());
    client.ok("Txn", compare_with(0)).await;
    put(healthy, &name(0), "new").await.unwrap();
    let compaction = json!({"revision": 4, "physical": true});
    client.ok("Compact", compaction).await;
    // After a restart, they apply the compare again.
    for member in &mut cluster.members[1..] {
        member.stop();
        damage(member, 0);
    }
    cluster.members[1..].iter_mut().for_each(|it| it.spawn());
    for member in &mut cluster.members[1..] {
        member.wait_until_healthy();
        let found = eventually("a read", async || get(member, &name(0), false).await).await;
        assert_eq!(found.as_deref(), Some("new"));
        assert!(member.stderr().contains("applies nothing until"));
    }
}

/// Go's client reports `DATA_LOSS`, but takes an error in the middle of a message for a broken connection. It would
/// resume the watch at once, for ever, and without a word to its user.
#[tokio::test]
async fn a_large_watch_response_with_known_damage_fails_before_its_first_byte() {
    let mut server = ServerProcess::metastore(&[NO_BUDGET]);
    server.start();
    fill(&server, 0..30).await;
    settle(&server).await;
    server.stop();
    damage(&server, 20);
    server.start();
    wait_for_metric(&server, "metastore_values_damaged_total", 1).await;

    let request = WatchCreateRequest {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        start_revision: 1,
        ..WatchCreateRequest::default()
    };
    let sent = async || metric(&server, "etcd_network_client_grpc_sent_bytes_total").await;
    let (mut connection, before) = (server.connect().await, sent().await);
    let mut stream = WatchStream::open(&mut connection, create(request))
        .await
        .unwrap();
    let (deadline, mut received) = (Instant::now() + Duration::from_secs(20), 0);
    let error = loop {
        match stream.next(deadline).await {
            Ok(response) => received += response.expect("a response in time").encoded_len(),
            Err(error) => break error,
        }
    };
    assert_eq!(error.code(), Code::DataLoss, "{error}");
    let unfinished = (sent().await - before).saturating_sub(received as u64);
    assert!(unfinished < 1000, "{unfinished} bytes of a broken message");
}

#[tokio::test]
async fn a_follower_that_has_missed_more_than_the_log_in_memory_gets_no_snapshot() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.members[follower].stop();
    // The leader keeps entries in memory for a follower that has answered within two election timeouts.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for number in 0..100 {
        put(
            &cluster.members[leader],
            &name(number),
            &value(number).repeat(12),
        )
        .await
        .unwrap();
    }
    cluster.members[follower].start();
    let follower = &cluster.members[follower];
    assert_eq!(
        get(follower, &name(0), false).await.unwrap(),
        Some(value(0).repeat(12))
    );
    assert!(
        !follower.stderr().contains("wrote a checkpoint"),
        "{}",
        follower.stderr()
    );
}

#[tokio::test]
async fn the_scrub_replaces_files_that_would_stop_the_next_start() {
    let mut server = ServerProcess::metastore(&["--value-memory-bytes=1000000"]);
    server.start();
    let client = JsonClient::new(&server.client_url());
    for numbers in [0..10, 10..20] {
        fill(&server, numbers).await;
        client.ok("Defragment", json!({})).await;
    }
    fs::remove_file(&value_files(&server)[0]).unwrap();
    let paths = fs::read_dir(server.data_dir().join("member/snap"))
        .unwrap()
        .map(|it| it.unwrap().path());
    let broken =
        Vec::from_iter(paths.filter(|it| it.extension().is_some_and(|it| it != "checkpoint")));
    for file in broken
        .iter()
        .flat_map(|it| fs::File::options().write(true).open(it))
    {
        file.write_all_at(b"rot!", file.metadata().unwrap().len() - 20)
            .unwrap();
    }
    // The scrub pauses for ten seconds between two passes.
    tokio::time::sleep(Duration::from_secs(10)).await;
    eventually("they are replaced", async || {
        broken
            .iter()
            .find(|it| it.exists())
            .map_or(Ok(()), |it| Err(it.display().to_string()))
    })
    .await;
    server.kill();
    server.start();
    assert_values(
        &JsonClient::new(&server.client_url())
            .ok("Range", all_keys())
            .await["kvs"],
        0..20,
    );
}
