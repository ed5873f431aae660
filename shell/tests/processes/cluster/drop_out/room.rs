//! Members on small file systems that fill up, and with memory limits that change.

use std::fs;
use std::path::PathBuf;

use metastore_test_support::json_client::bytes;

use super::*;

/// Gives a member a data disk of its own, which lasts as long as its process.
fn mount_disk(member: &mut ServerProcess, mib: usize) {
    let data = member.data_dir().display().to_string();
    member.mount(&format!(
        "mkdir -p {data} && mount -t tmpfs -o size={mib}m,mode=700 disk {data}"
    ));
}

/// A file of another program on that disk.
struct Filler(PathBuf);

impl Filler {
    fn leaving(member: &ServerProcess, free_mib: usize) -> Self {
        let dir = format!("/proc/{}/root{}", member.pid(), member.data_dir().display());
        let stats = rustix::fs::statvfs(&dir).unwrap();
        let free = usize::try_from(stats.f_bavail * stats.f_frsize).unwrap();
        let path = PathBuf::from(dir).join("filler");
        fs::write(&path, vec![1; free - free_mib * MIB]).unwrap();
        Self(path)
    }

    fn remove(self) {
        fs::remove_file(self.0).unwrap();
    }
}

/// Three members, of which the first `small` have disks of 128 MiB.
fn start(small: usize) -> Cluster {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[..small]
        .iter_mut()
        .for_each(|it| mount_disk(it, 128));
    cluster.start();
    cluster
}

async fn empty_store(member: &ServerProcess) {
    let client = JsonClient::new(&member.client_url());
    let all = json!({"key": bytes("k"), "range_end": bytes("l")});
    client.ok("DeleteRange", all).await;
    compact(member).await;
}

async fn compact(member: &ServerProcess) {
    let client = JsonClient::new(&member.client_url());
    let revision = &client.ok("Range", json!({"key": bytes("k")})).await["header"]["revision"];
    client
        .ok("Compact", json!({"revision": revision, "physical": true}))
        .await;
}

#[tokio::test]
async fn a_leader_whose_disk_fills_drops_out_alone_and_acknowledges_when_it_is_needed() {
    let mut cluster = start(1);
    lead(&cluster, 0).await;
    let [short, other, third] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    put(short, "kept", "v").await.unwrap();
    let filler = Filler::leaving(short, 14);
    drops_out(short).await;
    put_large(other, 0..2).await.unwrap();
    reports(other, &format!("The data disk of {}", short.name())).await;
    assert_eq!(get(short, "kept", true).await, Err(NO_LEADER.into()));
    third.kill();
    only_deletes(other).await;
    let kept = eventually("it opens", async || get(short, "kept", true).await).await;
    assert_eq!(kept, Some("v".into()));
    third.start();
    eventually("puts go on", async || put(other, "again", "v").await).await;
    filler.remove();
    recovers(short).await;
}

#[tokio::test]
async fn disks_that_fill_together_keep_their_members_and_deletes_free_them() {
    let cluster = start(3);
    assert_eq!(
        put_large(&cluster.members[0], 0..128).await,
        Err(NO_SPACE.into())
    );
    for member in &cluster.members {
        assert!(!member.stderr().contains("has dropped out"));
    }
    empty_store(&cluster.members[1]).await;
    recovers(&cluster.members[2]).await;
    eventually("the space is free", async || {
        put_large(&cluster.members[0], 0..20).await
    })
    .await;
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn a_member_whose_disk_the_store_has_filled_returns_when_the_store_is_emptied() {
    let cluster = start(1);
    let (short, other) = (&cluster.members[0], &cluster.members[1]);
    put_large(other, 0..140).await.unwrap();
    drops_out(short).await;
    empty_store(other).await;
    recovers(short).await;
    assert_eq!(get(short, "k0", true).await, Ok(None));
}

#[tokio::test]
async fn a_member_waits_with_a_snapshot_until_it_fits_beside_its_old_files() {
    let mut cluster = Cluster::of(3, &[]);
    // On a small disk, a leader keeps few entries.
    for (member, mib) in cluster.members.iter_mut().zip([128, 256, 256]) {
        mount_disk(member, mib);
    }
    cluster.start();
    lead(&cluster, 1).await;
    let (short, other) = (&cluster.members[0], &cluster.members[1]);
    put_large(other, 0..40).await.unwrap();
    get(short, "k39", false).await.unwrap();
    // The member must measure its disk before the pause, because the snapshot may arrive before it does so again.
    sleep(Duration::from_secs(2)).await;
    let filler = Filler::leaving(short, 38);
    sleep(Duration::from_secs(3)).await;
    short.signal(libc::SIGSTOP);
    // The leader drops the entries that a silent member lacks.
    sleep(Duration::from_secs(3)).await;
    // The store keeps its size, so no snapshot fits, whenever the leader takes it.
    for first in (0..40).step_by(4) {
        put_large(other, first..first + 4).await.unwrap();
        compact(other).await;
    }
    short.signal(libc::SIGCONT);
    reports(other, "no room for the leader's snapshot").await;
    for _ in 0..20 {
        put(other, "steady", "v").await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    filler.remove();
    recovers(short).await;
}

#[tokio::test]
async fn a_single_member_with_a_full_disk_refuses_puts_until_it_has_room() {
    let mut server = ServerProcess::metastore(&[]);
    mount_disk(&mut server, 128);
    server.start();
    let filler = Filler::leaving(&server, 8);
    only_deletes(&server).await;
    reports(&server, "is full").await;
    filler.remove();
    recovers(&server).await;
}

#[tokio::test]
async fn a_learner_that_has_dropped_out_is_not_promoted() {
    let (mut cluster, id) = with_added_member(&[], 0, true).await;
    let [voter, learner] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    let client = JsonClient::new(&voter.client_url());
    // The learner then has nearly all entries.
    for _ in 0..100 {
        put(voter, "k", "v").await.unwrap();
    }
    mount_disk(learner, 128);
    learner.start();
    let filler = Filler::leaving(learner, 8);
    reports(voter, "It has dropped out").await;
    let promote = json!({"ID": id});
    let error = client
        .call("MemberPromote", promote.clone())
        .await
        .unwrap_err();
    assert!(error.contains("in sync with leader"), "{error}");
    filler.remove();
    eventually("a promotion", async || {
        client.call("MemberPromote", promote.clone()).await
    })
    .await;
}

/// A cluster of one, and a second member that has dropped out before its first snapshot.
async fn add_member_without_room(is_learner: bool) -> Cluster {
    let (mut cluster, _) = with_added_member(SHORT_LOG, 60, is_learner).await;
    let added = &mut cluster.members[1];
    mount_disk(added, 48);
    added.spawn();
    logs(added, "has dropped out").await;
    cluster
}

#[tokio::test]
async fn a_new_voter_without_room_for_the_store_does_not_stop_the_puts() {
    keeps_taking_puts(&add_member_without_room(false).await.members[0]).await;
}

#[tokio::test]
async fn an_empty_new_member_without_its_files_does_not_ask_for_a_restore_of_its_snapshot() {
    let cluster = add_member_without_room(true).await;
    let added = &cluster.members[1];
    let dir = format!("/proc/{}/root{}", added.pid(), added.data_dir().display());
    fs::remove_dir_all(PathBuf::from(dir).join("member")).unwrap();
    logs(added, "if most members still have their files").await;
}

#[tokio::test]
async fn a_new_member_without_room_learns_from_the_next_leader_that_the_store_has_shrunk() {
    let mut cluster = add_member_without_room(true).await;
    let [first, added] = &mut cluster.members[..] else {
        unreachable!("there are two")
    };
    // A new leader sends no snapshot, and so no outlook of its own accord, until it has found the end of the member's log.
    first.kill();
    first.set_extra_flags(&[]);
    first.start();
    empty_store(first).await;
    put(first, "later", "v").await.unwrap();
    added.wait_until_ready();
    eventually("the new member catches up", async || {
        get(added, "later", true).await?.ok_or(added.stderr())
    })
    .await;
}

#[tokio::test]
async fn a_member_follows_a_memory_limit_that_changes_under_it() {
    let mut cluster = Cluster::of(3, &[]);
    let resize = cluster.members[0].on_machine_with(1024 * MIB);
    cluster.start();
    let (resized, other) = (&cluster.members[0], &cluster.members[1]);
    // Keys always stay in memory.
    put(other, &"k".repeat(100_000), "v").await.unwrap();
    resize(64 * MIB);
    drops_out(resized).await;
    reports(other, "has outgrown the memory limit").await;
    put(other, "k", "v").await.unwrap();
    resize(1024 * MIB);
    recovers(resized).await;
}
