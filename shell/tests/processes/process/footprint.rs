//! The memory and the wake-ups of members that have nothing to do.

#![cfg(target_os = "linux")]

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use metastore_test_support::cluster::{Cluster, put};
use metastore_test_support::eventually::eventually;
use metastore_test_support::json_client::{key, start};
use metastore_test_support::server_process::ServerProcess;
use serde_json::json;

const EMPTY_KIB_MAX: u64 = 10 << 10;
const WAKEUPS_PER_SECOND_MAX: u64 = 170;

fn status(task: &Path, field: &str) -> Option<u64> {
    let text = fs::read_to_string(task.join("status")).ok()?;
    text.lines().find_map(|it| {
        it.strip_prefix(field)?
            .split_whitespace()
            .next()?
            .parse()
            .ok()
    })
}

fn anonymous_kib(member: &ServerProcess) -> u64 {
    status(format!("/proc/{}", member.pid()).as_ref(), "RssAnon:").unwrap()
}

#[test]
fn three_idle_members_are_small_and_mostly_asleep() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let wakeups_of = |name: &str| -> u64 {
        let threads = cluster
            .members
            .iter()
            .flat_map(|it| fs::read_dir(format!("/proc/{}/task", it.pid())).unwrap());
        let has_name = |it: &fs::DirEntry| {
            fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it.starts_with(name))
        };
        threads
            .flatten()
            .filter(has_name)
            .filter_map(|it| status(&it.path(), "voluntary_ctxt_switches:"))
            .sum()
    };
    let wakeups = || wakeups_of("");
    // A member is not idle until it has prepared its next WAL segment, which takes longer on a busy disk.
    let (began, mut before) = (Instant::now(), None);
    while before.replace(wakeups_of("wal-segments")) != before {
        assert!(began.elapsed() < Duration::from_secs(120));
        std::thread::sleep(Duration::from_secs(2));
    }
    let (began, before) = (Instant::now(), wakeups());
    std::thread::sleep(Duration::from_secs(4));
    let rate = (wakeups() - before) / began.elapsed().as_secs();
    let kib = cluster.members.iter().map(anonymous_kib).max().unwrap();
    println!("{rate} wake-ups a second, and {kib} KiB in one member");
    assert!((1..=WAKEUPS_PER_SECOND_MAX).contains(&rate) && kib <= EMPTY_KIB_MAX);
}

#[tokio::test]
async fn memory_is_returned_after_a_burst() {
    let (server, client) = start(&["--snapshot-count=10", "--snapshot-catchup-entries=1"]);
    for _ in 0..100 {
        put(&server, "k", &"v".repeat(1 << 20)).await.unwrap();
    }
    let peak = anonymous_kib(&server);
    client.ok("DeleteRange", key("k")).await;
    client
        .ok("Compact", json!({"revision": 102, "physical": true}))
        .await;
    eventually("less memory", async || {
        let kib = anonymous_kib(&server);
        (kib < peak / 2)
            .then_some(())
            .ok_or(format!("{kib} of {peak} KiB"))
    })
    .await;
}
