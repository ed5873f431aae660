//! Files that are deleted, moved or emptied under a running member.

use std::fs;
use std::path::PathBuf;

use metastore_test_support::json_client::bytes;
use metastore_test_support::server_process::{contents, copy_directory};

use super::*;
use crate::cluster::managed::{has_voters, managed};
use crate::identity_of;

const SEGMENT: &str = "member/wal/0000000000000001.wal";

/// A single member with a checkpoint. Without large values, its WAL stays in [`SEGMENT`].
async fn start(large_values: usize) -> (ServerProcess, JsonClient) {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    put_large(&server, 0..large_values).await.unwrap();
    let client = JsonClient::new(&server.client_url());
    client.ok("Defragment", json!({})).await;
    (server, client)
}

fn files(server: &ServerProcess, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(server.data_dir().join("member/snap")).unwrap();
    let paths = files.map(|it| it.unwrap().path());
    paths
        .filter(|it| it.extension() == Some(extension.as_ref()))
        .collect()
}

#[tokio::test]
async fn a_single_member_without_its_directory_refuses_writes_and_still_saves_a_snapshot() {
    let (server, client) = start(2).await;
    client.ok("LeaseGrant", json!({"ID": 7, "TTL": 60})).await;
    let root = client.enable_auth().await;
    fs::remove_dir_all(server.data_dir()).unwrap();
    eventually("writes are refused", async || {
        match root.call("Put", key("k")).await {
            Err(error) if error == NO_LEADER => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert!(server.stderr().contains("Do not stop it"));
    let root = client.log_in("root").await;
    root.ok("LeaseKeepAlive", json!({"ID": 7})).await;
    assert_eq!(
        root.ok("Range", key("k0")).await["kvs"][0]["key"],
        bytes("k0")
    );
    let (mut snapshot, mut received) = (root.open("Snapshot", json!({})), 0);
    while let Ok(chunk) = snapshot.next().await {
        received += chunk["blob"].as_str().map_or(0, str::len);
    }
    assert!(received > 2 * MIB, "{received}");
}

#[tokio::test]
async fn a_member_notices_each_file_that_is_moved_and_goes_on_when_it_is_back() {
    let (server, _) = start(0).await;
    let moved = server.data_dir().with_file_name("moved");
    for name in [
        "member/identity",
        "member/version",
        "member/snap",
        "member/wal",
        SEGMENT,
    ] {
        let path = server.data_dir().join(name);
        fs::rename(&path, &moved).unwrap();
        reports(&server, name).await;
        assert_eq!(put(&server, "k", "v").await, Err(NO_LEADER.into()));
        fs::rename(&moved, &path).unwrap();
        recovers(&server).await;
    }
}

#[tokio::test]
async fn a_copy_in_the_place_of_a_directory_is_left_alone_and_the_original_stays_whole() {
    for name in ["", "member", "member/snap", "member/wal"] {
        let (mut server, _) = start(1).await;
        let place = server.data_dir().join(name);
        let [copy, original] = ["copy", "original"].map(|it| server.data_dir().with_file_name(it));
        server.kill();
        copy_directory(&place, &copy);
        server.start();
        let before = contents(&copy);
        fs::rename(&place, &original).unwrap();
        fs::rename(&copy, &place).unwrap();
        // Until the member notices, these need new segments. The defragmentation needs a checkpoint.
        let mut written = 0;
        while written < 5 && put_large(&server, written + 1..written + 2).await.is_ok() {
            written += 1;
        }
        let client = JsonClient::new(&server.client_url());
        let _ = client.call("Defragment", json!({})).await;
        reports(&server, "another directory has its place").await;
        fs::rename(&place, &copy).unwrap();
        assert!(
            contents(&copy) == before,
            "the copy of {name:?} has changed"
        );
        fs::rename(&original, &place).unwrap();
        recovers(&server).await;
        server.kill();
        server.start();
        let last = get(&server, &format!("k{written}"), false).await;
        assert!(last.unwrap().is_some(), "{name:?}");
    }
}

#[tokio::test]
async fn a_separate_wal_directory_that_is_emptied_and_filled_again_is_left_alone() {
    let wal = tempfile::tempdir().unwrap();
    let mut server = ServerProcess::metastore(&[&format!("--wal-dir={}", wal.path().display())]);
    server.start();
    put(&server, "k", "v").await.unwrap();
    eventually("a spare segment", async || {
        fs::metadata(wal.path().join("spare.tmp")).map_err(|it| it.to_string())
    })
    .await;
    let copy = contents(wal.path());
    for (path, bytes) in copy.iter().rev() {
        fs::remove_file(path).unwrap();
        fs::write(path, bytes).unwrap();
    }
    let _ = put_large(&server, 0..5).await;
    assert!(contents(wal.path()) == copy);
    reports(&server, "were deleted or moved").await;
}

#[tokio::test]
async fn a_member_notices_files_that_are_emptied_or_replaced_by_a_copy() {
    for (name, problem) in [
        ("member/identity", "it is empty"),
        (SEGMENT, "is gone or empty"),
    ] {
        let (server, _) = start(0).await;
        fs::write(server.data_dir().join(name), "").unwrap();
        reports(&server, problem).await;
    }
    let (server, _) = start(0).await;
    let (segment, copy) = (
        server.data_dir().join(SEGMENT),
        server.data_dir().join("copy"),
    );
    fs::copy(&segment, &copy).unwrap();
    put(&server, "k", "v").await.unwrap();
    fs::rename(copy, segment).unwrap();
    reports(&server, "lacks its newest entries").await;
}

#[tokio::test]
async fn checkpoints_and_value_files_that_are_lost_are_written_again() {
    let (mut server, client) = start(2).await;
    let hash = client.ok("HashKV", json!({})).await["hash"].clone();
    // Value files twice, so that a pass of the scrub cannot be the reason.
    for (extension, length) in [
        ("checkpoint", None),
        ("checkpoint", Some(30)),
        ("values", None),
        ("values", None),
    ] {
        let (lost, lost_at) = (files(&server, extension), Instant::now());
        assert!(!lost.is_empty());
        for path in &lost {
            match length {
                None => fs::remove_file(path).unwrap(),
                Some(length) => fs::write(path, &fs::read(path).unwrap()[..length]).unwrap(),
            }
        }
        let is_whole = |it: &PathBuf| fs::metadata(it).is_ok_and(|it| it.len() > 30);
        while !files(&server, extension).iter().any(is_whole) {
            assert!(lost_at.elapsed() < Duration::from_secs(8), "{extension}");
            sleep(Duration::from_millis(100)).await;
        }
        client.ok("Defragment", json!({})).await;
    }
    server.kill();
    server.start();
    let client = JsonClient::new(&server.client_url());
    assert_eq!(client.ok("HashKV", json!({})).await["hash"], hash);
}

#[tokio::test]
async fn a_leader_without_its_files_hands_over_and_is_replaced_in_the_state_auto() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    lead(&cluster, 0).await;
    let (lost, other) = (&cluster.members[0], &cluster.members[1]);
    put(lost, "k", "v").await.unwrap();
    let before = identity_of(lost);
    fs::remove_dir_all(lost.data_dir()).unwrap();
    drops_out(lost).await;
    eventually("puts go on", async || put(other, "later", "v").await).await;
    reports(other, "were deleted or moved").await;
    sleep(Duration::from_secs(8)).await;
    has_voters(other, 3).await;
    recovers(lost).await;
    assert_ne!(identity_of(lost), before);
    assert_eq!(get(lost, "k", false).await, Ok(Some("v".into())));
}

#[tokio::test]
async fn members_that_all_lose_their_files_keep_what_they_have_in_memory() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    put(&cluster.members[0], "k", "v").await.unwrap();
    for member in &cluster.members {
        get(member, "k", false).await.unwrap();
    }
    cluster
        .members
        .iter()
        .for_each(|it| fs::remove_dir_all(it.data_dir()).unwrap());
    sleep(Duration::from_secs(15)).await;
    for member in &cluster.members {
        drops_out(member).await;
        assert_eq!(get(member, "k", true).await, Ok(Some("v".into())));
    }
}
