//! The trouble of one member's disks or memory stays with that member, and `metastore status` names it.

mod files;
mod room;

use std::ops::Range;
use std::time::{Duration, Instant};

use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::http_client;
use metastore_test_support::json_client::{JsonClient, key};
use metastore_test_support::server_process::ServerProcess;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::hung_disk::{DATA_FILES, Disk};
use super::managed::status;

const MIB: usize = 1 << 20;
pub(super) const NO_LEADER: &str = "Unavailable: etcdserver: no leader";
const NO_SPACE: &str = "ResourceExhausted: etcdserver: mvcc: database space exceeded";
/// With these flags, an added member needs a snapshot.
const SHORT_LOG: &[&str] = &["--snapshot-count=10", "--snapshot-catchup-entries=10"];

/// Puts values of 1 MiB under these numbers.
pub(super) async fn put_large(member: &ServerProcess, numbers: Range<usize>) -> Result<(), String> {
    let value = "v".repeat(MIB);
    for number in numbers {
        // A handover may cost the request that is under way.
        match put(member, &format!("k{number}"), &value).await {
            Err(error) if error.starts_with("Unavailable") => {
                put(member, &format!("k{number}"), &value).await?
            }
            result => result?,
        }
    }
    Ok(())
}

/// Waits until the status fails with a problem that has this text.
async fn reports(member: &ServerProcess, text: &str) {
    eventually(text, async || {
        let (is_healthy, status) = status(member, "");
        let is_named = status["problems"].to_string().contains(text);
        (is_named && !is_healthy)
            .then_some(())
            .ok_or(status.to_string())
    })
    .await;
}

/// Waits until the cluster is healthy, and this member serves puts.
async fn recovers(member: &ServerProcess) {
    eventually("the member recovers", async || {
        put(member, "recovered", "v").await?;
        let (is_healthy, status) = status(member, "");
        is_healthy.then_some(()).ok_or(status.to_string())
    })
    .await;
}

async fn metric(member: &ServerProcess, name: &str) -> f64 {
    let (_, text) = http_client::get(member.client_address(), "/metrics").await;
    let value = text
        .lines()
        .find_map(|it| it.strip_prefix(name)?.strip_prefix(' '));
    value.expect("the metric").parse().expect("a number")
}

/// Waits until a member refuses writes, and fails its readiness but not its liveness.
async fn drops_out(member: &ServerProcess) {
    eventually("the member drops out", async || {
        let value = metric(member, "metastore_has_dropped_out").await;
        (value > 0.0).then_some(()).ok_or(member.stderr())
    })
    .await;
    assert_eq!(put(member, "refused", "v").await, Err(NO_LEADER.into()));
    for (path, code) in [("/readyz", 503), ("/livez", 200)] {
        assert_eq!(
            http_client::get(member.client_address(), path).await.0,
            code
        );
    }
}

/// Waits until puts are refused for lack of space. A delete must then succeed.
async fn only_deletes(member: &ServerProcess) {
    eventually("puts are refused", async || {
        match put(member, "refused", &"v".repeat(1000)).await {
            Err(error) if error == NO_SPACE => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    JsonClient::new(&member.client_url())
        .ok("DeleteRange", key("refused"))
        .await;
}

async fn lead(cluster: &Cluster, index: usize) {
    let leader = cluster.leader().await;
    if leader != index {
        cluster.move_leader(leader, index).await;
    }
}

/// A cluster of one with so many large values, and the id of a second member, which has been added but not started.
async fn with_added_member(flags: &[&str], values: usize, is_learner: bool) -> (Cluster, Value) {
    let mut cluster = Cluster::of(2, flags);
    let list = cluster.initial_cluster();
    let [first, added] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    first.set_cluster(&format!("{}={}", first.name(), first.peer_url()), "new");
    first.start();
    put_large(first, 0..values).await.unwrap();
    let request = json!({"peerURLs": [added.peer_url()], "isLearner": is_learner});
    let client = JsonClient::new(&first.client_url());
    let id = client.ok("MemberAdd", request).await["member"]["ID"].take();
    added.set_cluster(&list, "existing");
    (cluster, id)
}

async fn keeps_taking_puts(member: &ServerProcess) {
    for _ in 0..20 {
        put_large(member, 0..1).await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn a_new_voter_whose_disk_fails_at_its_first_snapshot_drops_out_and_joins_later() {
    let (mut cluster, _) = with_added_member(SHORT_LOG, 30, false).await;
    let [first, added] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    let disk = Disk::of(added);
    disk.fail_at(&format!("{DATA_FILES}/"));
    added.spawn();
    logs(added, "has dropped out").await;
    keeps_taking_puts(first).await;
    disk.resume();
    added.wait_until_ready();
    recovers(added).await;
}

#[tokio::test]
async fn a_learner_whose_disk_fails_from_its_start_is_promoted_only_once_it_works() {
    let (mut cluster, _) = with_added_member(&["--auto-promote-learners"], 0, true).await;
    let [first, added] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    let disk = Disk::of(added);
    disk.fail_at(&format!("{DATA_FILES}/"));
    added.spawn();
    logs(added, "cannot be written").await;
    sleep(Duration::from_secs(2)).await;
    assert!(!first.stderr().contains("promoted"), "{}", first.stderr());
    disk.resume();
    logs(first, "promoted").await;
}

#[tokio::test]
async fn a_member_whose_checkpoints_fail_drops_out_and_stops_the_puts_only_if_it_is_needed() {
    let mut cluster = Cluster::of(3, &["--value-memory-bytes=4194304"]);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    lead(&cluster, 0).await;
    let [failing, other, third] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    disk.fail_at(DATA_FILES);
    put_large(other, 0..30).await.unwrap();
    drops_out(failing).await;
    reports(other, "Read-only file system").await;
    assert!(metric(failing, "metastore_checkpoint_failures_total").await > 0.0);
    third.kill();
    only_deletes(other).await;
    disk.resume();
    third.start();
    recovers(failing).await;
    assert!(get(failing, "k29", false).await.unwrap().is_some());
}

#[tokio::test]
async fn a_leader_whose_data_disk_hangs_hands_over_although_its_wal_works() {
    let mut cluster = Cluster::of(3, &["--value-memory-bytes=4194304"]);
    let disk = Disk::of(&mut cluster.members[0]);
    cluster.start();
    lead(&cluster, 0).await;
    let (hung, other) = (&cluster.members[0], &cluster.members[1]);
    disk.hang_at(DATA_FILES);
    put_large(other, 0..30).await.unwrap();
    // Only a leader that applies entries renews a lease, and lets it expire.
    let client = JsonClient::new(&other.client_url());
    client.ok("LeaseGrant", json!({"ID": 7, "TTL": 2})).await;
    client
        .ok("Put", json!({"key": key("leased")["key"], "lease": 7}))
        .await;
    eventually("the lease expires", async || {
        get(other, "leased", false).await?.map_or(Ok(()), Err)
    })
    .await;
    reports(other, "hangs").await;
    drops_out(hung).await;
    disk.resume();
    recovers(hung).await;
}

#[tokio::test]
async fn an_idle_member_reports_a_disk_that_hangs_or_fails() {
    let mut server = ServerProcess::metastore(&[]);
    let disk = Disk::of(&mut server);
    server.start();
    disk.fail_at(DATA_FILES);
    reports(&server, "cannot be written").await;
    disk.hang_at(DATA_FILES);
    reports(&server, "hangs").await;
    disk.resume();
    recovers(&server).await;
}
