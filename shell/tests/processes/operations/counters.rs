//! Each of etcd's metrics moves when it should.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use metastore_test_support::cluster::Cluster;
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{JsonClient, key, start, watch};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

use super::{logged, metric};

async fn is_positive(member: &ServerProcess, names: &str) {
    for name in names.split_whitespace() {
        eventually(name, async || {
            (metric(member.client_address(), name).await > 0.0)
                .then_some(())
                .ok_or("it is 0".into())
        })
        .await;
    }
}

#[tokio::test]
async fn operations_are_counted() {
    let (server, client) = start(&["--warning-apply-duration=1ns"]);
    let mut stream = client.open("Watch", watch("k"));
    stream.next().await.unwrap();
    let txn = json!({"success": [{"request_put": key("a")}, {"request_put": key("b")}, {"request_range": key("k")}]});
    #[rustfmt::skip]
    let steps = [
        ("Put", key("k"), "mvcc_put_total=1 mvcc_txn_total=0 debugging_mvcc_total_put_size_in_bytes=1 debugging_mvcc_events_total=1"),
        ("Range", key("k"), "mvcc_range_total=1 server_range_duration_seconds_count=1 server_request_duration_seconds_count=1"),
        ("Txn", txn, "mvcc_txn_total=1 mvcc_put_total=2 mvcc_range_total=1 server_client_requests_total=1"),
        ("DeleteRange", key("k"), "mvcc_delete_total=1 mvcc_put_total=0 server_slow_apply_total=1"),
        ("Compact", json!({"revision": 4}), "debugging_mvcc_db_compaction_keys_total=1 debugging_mvcc_db_compaction_total_duration_milliseconds_count=1"),
        ("LeaseGrant", json!({"ID": 1, "TTL": 90}), "debugging_lease_granted_total=1 debugging_lease_ttl_total_sum=90"),
        ("LeaseKeepAlive", json!({"ID": 1}), "debugging_lease_renewed_total=1"),
        ("LeaseRevoke", json!({"ID": 1}), "debugging_lease_revoked_total=1 debugging_server_lease_expired_total=0"),
        ("LeaseGrant", json!({"TTL": 2}), "debugging_server_lease_expired_total=1 debugging_lease_revoked_total=1"),
        ("Hash", json!({}), "mvcc_hash_duration_seconds_count=1"),
        ("HashKV", json!({}), "mvcc_hash_rev_duration_seconds_count=1"),
        ("Defragment", json!({}), "disk_backend_defrag_duration_seconds_count=1 disk_defrag_inflight=0"),
        ("Snapshot", json!({}), "disk_backend_snapshot_duration_seconds_count=1"),
    ];
    let read = async |name| metric(server.client_address(), &format!("etcd_{name}")).await;
    for (method, request, changes) in steps {
        let mut expected = Vec::new();
        for (name, change) in changes.split(' ').filter_map(|it| it.split_once('=')) {
            expected.push((name, read(name).await + change.parse::<f64>().unwrap()));
        }
        client.ok(method, request).await;
        for (name, value) in expected {
            eventually(name, async || {
                let now = read(name).await;
                ((now - value).abs() < 0.5)
                    .then_some(())
                    .ok_or(format!("{now} after {method}, but expected {value}"))
            })
            .await;
        }
    }
    client
        .call("MemberPromote", json!({"ID": 1}))
        .await
        .unwrap_err();
    is_positive(&server, "os_fd_used os_fd_limit etcd_server_learner_promote_failures etcd_debugging_mvcc_db_compaction_last").await;
    is_positive(
        &server,
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds_count",
    )
    .await;
    logged(&server, &["apply request took too long"]).await;
}

/// The collector of prometheus 0.14.0 counts whole seconds, in which a nearly idle member seems to use no CPU time.
#[tokio::test]
async fn the_metrics_of_the_process_agree_with_the_kernel() {
    let unix_seconds = || UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let began = unix_seconds().floor();
    let (server, _client) = start(&[]);
    let read = async |name: &str| metric(server.client_address(), name).await;
    // The fields of proc_pid_stat(5) from the third on.
    let stat = |field: usize| -> f64 {
        let text = fs::read_to_string(format!("/proc/{}/stat", server.pid())).unwrap();
        let mut fields = text.rsplit_once(") ").unwrap().1.split(' ');
        fields.nth(field - 3).unwrap().parse().unwrap()
    };
    // The kernel rounds each of the two times down to a hundredth of a second.
    let cpu_seconds = || (stat(14) + stat(15)) / 100.0;
    let mut previous = 0.0;
    for _ in 0..5 {
        let least = cpu_seconds();
        let seconds = read("process_cpu_seconds_total").await;
        let most = cpu_seconds() + 0.03;
        assert!(seconds > previous, "a scrape takes CPU time: {seconds}");
        assert!(
            (least..=most).contains(&seconds),
            "{least} {seconds} {most}"
        );
        previous = seconds;
    }
    let started = read("process_start_time_seconds").await;
    assert!((began..=unix_seconds()).contains(&started), "{started}");

    let mappings = fs::read_to_string(format!("/proc/{}/smaps_rollup", server.pid())).unwrap();
    let mut words = mappings.split_whitespace().skip_while(|it| *it != "Rss:");
    let resident_kib: f64 = words.nth(1).unwrap().parse().unwrap();
    let files = fs::read_dir(format!("/proc/{}/fd", server.pid())).unwrap();
    for (name, expected) in [
        ("process_open_fds", files.count() as f64),
        ("process_max_fds", read("os_fd_limit").await),
        ("process_threads", stat(20)),
        ("process_virtual_memory_bytes", stat(23)),
        ("process_resident_memory_bytes", resident_kib * 1024.0),
    ] {
        // The process keeps running between the two readings.
        let ratio = read(name).await / expected;
        assert!((0.5..2.0).contains(&ratio), "{name}: {ratio} × {expected}");
    }
}

#[tokio::test]
async fn snapshots_and_failures_of_peers_are_counted_and_logged_by_name() {
    let mut cluster = Cluster::of(
        3,
        &[
            "--snapshot-count=100",
            "--snapshot-catchup-entries=1",
            "--election-timeout=2000",
        ],
    );
    cluster.start();
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.members[behind].kill();
    // A leader keeps its log for a follower that it has heard within two election timeouts.
    let client = JsonClient::new(&cluster.members[leader].client_url());
    for _ in 0..100 {
        futures_util::future::join_all((0..25).map(|_| client.ok("Put", key("k")))).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.members[behind].start();
    let (leader, behind) = (&cluster.members[leader], &cluster.members[behind]);
    assert_eq!(
        logged(leader, &["finished sending database snapshot"]).await["remote-peer-name"],
        behind.name()
    );
    assert_eq!(
        logged(behind, &["finished receiving database snapshot"]).await["remote-peer-name"],
        leader.name()
    );
    is_positive(
        leader,
        "etcd_network_snapshot_send_success etcd_network_snapshot_send_total_duration_seconds_sum",
    )
    .await;
    is_positive(behind, "etcd_network_snapshot_receive_success etcd_network_snapshot_receive_total_duration_seconds_sum").await;

    leader.signal(libc::SIGSTOP);
    // On a busy machine, the other threads go on until the main thread has had its turn to take the signal.
    eventually("the leader has stopped", async || {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", leader.pid())).unwrap();
        stat.contains(") T ").then_some(()).ok_or(stat)
    })
    .await;
    let reader = JsonClient::new(&behind.client_url());
    tokio::join!(reader.ok("Range", key("k")), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        leader.signal(libc::SIGCONT);
    });
    is_positive(behind, "etcd_server_slow_read_indexes_total").await;
    is_positive(
        leader,
        "etcd_server_heartbeat_send_failures_total etcd_network_disconnected_peers_total",
    )
    .await;
}
