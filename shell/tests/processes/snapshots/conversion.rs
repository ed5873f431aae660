//! Starts on the data directories of real etcd members, and returns to etcd.

mod histories;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use metastore_proto::etcdserverpb::compare::TargetUnion;
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{Compare, RangeRequest, RequestOp, TxnRequest};
use metastore_test_support::cluster::{self, Cluster};
use metastore_test_support::etcd_programs::{etcd, etcdutl};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::json_client::{JsonClient, key};
use metastore_test_support::random::{Random, seed_of_this_run};
use metastore_test_support::server_process::copy_directory;
use serde_json::json;

use super::*;

/// With these, etcd keeps most writes only in its WAL.
const LAZY: &[&str] = &["--backend-batch-interval=1h", "--bcrypt-cost=4"];

fn swap(members: &mut [ServerProcess], program: &Path) {
    for member in members {
        member.set_program(program.into());
        member.spawn();
    }
}

fn start_with(members: &mut [ServerProcess], program: &Path) {
    swap(members, program);
    members
        .iter_mut()
        .for_each(ServerProcess::wait_until_healthy);
}

/// The checksum of each file in a folder.
fn contents(folder: &Path) -> BTreeMap<PathBuf, u32> {
    let files = fs::read_dir(folder).unwrap().map(|it| it.unwrap());
    files
        .map(|it| {
            (
                it.file_name().into(),
                crc32c::crc32c(&fs::read(it.path()).unwrap()),
            )
        })
        .collect()
}

fn random_txn(random: &mut Random, revision: i64) -> TxnRequest {
    let key = |random: &mut Random| format!("k{}", random.below(90)).into_bytes();
    let operation = |random: &mut Random| {
        let (key, ignore_value, lease) = (
            key(random),
            random.percent(15),
            random.between(-6, 6).max(0),
        );
        let (range_end, value) = (
            [&key[..], b"3"].concat(),
            vec![b'v'; if ignore_value { 0 } else { random.index(3) }],
        );
        RequestOp {
            request: Some(match random.below(10) {
                0 => Request::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: true,
                }),
                1 => Request::RequestRange(RangeRequest {
                    key,
                    revision: random.between(1, revision + 5),
                    ..Default::default()
                }),
                _ => Request::RequestPut(PutRequest {
                    key,
                    value,
                    lease,
                    ignore_value,
                    ..Default::default()
                }),
            }),
        }
    };
    let targets = [
        (0, TargetUnion::Version(2)),
        (2, TargetUnion::ModRevision(revision / 2)),
        (3, TargetUnion::Value(b"v".into())),
    ];
    let (target, wanted) = random.pick(&targets).clone();
    let compare = Compare {
        key: key(random),
        result: *random.pick(&[0, 1, 2, 3]),
        target,
        target_union: Some(wanted),
        range_end: Vec::new(),
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![operation(random), operation(random)],
        failure: vec![operation(random)],
    }
}

/// Many of these requests fail, and must fail again in the replay.
async fn write_at_random(server: &ServerProcess, random: &mut Random, count: u32) {
    let (mut to, mut revision) = (server.connect().await, hash(server, 0).await.0.max(1));
    for _ in 0..count {
        let id = random.between(1, 6);
        match random.below(30) {
            0..3 => drop(
                to.lease
                    .lease_grant(LeaseGrantRequest {
                        id,
                        ttl: 600 + revision,
                    })
                    .await,
            ),
            3 => drop(to.lease.lease_revoke(LeaseRevokeRequest { id }).await),
            4 => drop(
                to.kv
                    .compact(CompactionRequest {
                        revision: revision / 4 + 1,
                        physical: true,
                    })
                    .await,
            ),
            _ => {
                revision = to
                    .kv
                    .txn(random_txn(random, revision))
                    .await
                    .map_or(revision, |it| it.into_inner().header.unwrap().revision)
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn requests_that_are_only_in_the_wal_have_the_effect_that_they_had_in_etcd() {
    let (folder, mut random, mut server) = (
        Folder::new(),
        Random::seeded(seed_of_this_run()),
        started(&etcd(), LAZY),
    );
    let database = server.data_dir().join("member/snap/db");
    write_at_random(&server, &mut random, 400).await;
    server.kill();
    fs::copy(&database, folder.path("db")).unwrap();
    server.start();
    write_at_random(&server, &mut random, 100).await;
    let client = JsonClient::new(&server.client_url());
    client
        .ok("Alarm", json!({"action": 1, "memberID": 1, "alarm": 1}))
        .await;
    client.call("Put", key("refused")).await.unwrap_err();
    client
        .ok("Alarm", json!({"action": 2, "memberID": 1, "alarm": 1}))
        .await;
    client.add_user("app").await;
    client.grant("app", "WRITE", "allowed", "").await;
    let root = client.enable_auth().await;
    let app = client.log_in("app").await;
    app.ok("Put", key("allowed")).await;
    app.call("Put", key("denied")).await.unwrap_err();
    app.call("RoleAdd", json!({"name": "denied"}))
        .await
        .unwrap_err();
    let describe = async |root: JsonClient| {
        let mut found = vec![
            root.ok("HashKV", json!({})).await["hash"].take(),
            root.ok("RoleList", json!({})).await["roles"].take(),
        ];
        found.push(root.ok("AuthStatus", json!({})).await["authRevision"].take());
        for id in 1..=6 {
            found.push(root.ok("LeaseTimeToLive", json!({"ID": id})).await["grantedTTL"].take());
        }
        found
    };
    let expected = describe(root).await;
    server.kill();
    // etcd commits its database after a delete, so an older one is needed for a long replay.
    fs::copy(folder.path("db"), &database).unwrap();
    start_with(std::slice::from_mut(&mut server), &program_under_test());
    assert_eq!(
        describe(JsonClient::new(&server.client_url()).log_in("root").await).await,
        expected
    );
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_stopped_member_keeps_its_files_and_etcd_cannot_return_to_them() {
    let (folder, mut members) = (Folder::new(), [ServerProcess::of(&etcd(), &[])]);
    let (root, wal_flag) = (
        members[0].data_dir(),
        format!("--wal-dir={}", folder.path("wal").display()),
    );
    members[0].set_extra_flags(&[&wal_flag]);
    members[0].start();
    fill(&members[0], "k", 100, 5000, 0).await;
    let expected = hash(&members[0], 0).await.1;
    members[0].stop();
    let before = [
        contents(&root.join("member/snap")),
        contents(&folder.path("wal")),
    ];
    members[0].set_program(program_under_test());
    members[0].set_extra_flags(&[]);
    assert!(
        members[0]
            .run_to_error()
            .stderr
            .contains("the same --wal-dir")
    );
    members[0].set_extra_flags(&[
        &wal_flag,
        "--experimental-initial-corrupt-check=true",
        "--experimental-max-learners=2",
    ]);
    members[0].start();
    members[0].stop();
    members[0].set_extra_flags(&[&wal_flag]);
    swap(&mut members, &etcd());
    assert!(!members[0].wait_for_exit().success());
    start_with(&mut members, &program_under_test());
    assert_eq!(hash(&members[0], 0).await.1, expected);
    assert_eq!(
        [
            contents(&root.join("etcd-1/member/snap")),
            contents(&folder.path("wal/etcd-1"))
        ],
        before
    );
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_cluster_that_was_killed_under_load_converts_returns_to_etcd_and_is_restored() {
    let (folder, mut cluster) = (Folder::new(), Cluster::of(3, LAZY));
    let (list, members) = (cluster.initial_cluster(), &mut cluster.members);
    start_with(members, &etcd());
    // A rolling update stalls at its first member, and is undone.
    members[2].stop();
    swap(&mut members[2..], &program_under_test());
    logs(&members[2], "this peer is etcd").await;
    members[2].kill();
    start_with(&mut members[2..], &etcd());
    members[2].stop();
    members[0].wait_until_healthy();
    let (to, acknowledged) = (members[0].connect().await, Cell::new(0));
    let writer = async |n| {
        while let Ok(revision) = put(&to, format!("k{n}"), 300, 0).await {
            acknowledged.set(acknowledged.get().max(revision));
        }
    };
    let (_, expected) = tokio::join!(join_all((0..8).map(writer)), async {
        eventually("writes", async || {
            (acknowledged.get() > 500)
                .then_some(())
                .ok_or(String::new())
        })
        .await;
        let expected = hash(&members[0], 500).await.1;
        members[..2].iter_mut().for_each(ServerProcess::kill);
        expected
    });
    swap(&mut members[..2], &program_under_test());
    logs(&members[0], "needs all members").await;
    assert!(!members[0].data_dir().join("etcd-1").exists());
    start_with(&mut members[2..], &program_under_test());
    assert!(
        put(&members[2].connect().await, "since".into(), 1, 0)
            .await
            .unwrap()
            > acknowledged.get()
    );
    assert_eq!(hash(&members[2], 500).await.1, expected);
    let expected = hash(&members[2], 0).await.1;
    members.iter_mut().for_each(ServerProcess::kill);
    folder
        .metastore(&format!(
            "snapshot export {} back.db",
            members[2].data_dir().display()
        ))
        .await;
    for program in [etcd(), program_under_test()] {
        for member in members.iter_mut() {
            member.wipe();
            folder
                .run(
                    &etcdutl(),
                    &restore_command(member, &format!("back.db --initial-cluster {list}")),
                )
                .await;
        }
        start_with(members, &program);
        for member in members.iter() {
            assert_eq!(hash(member, 0).await.1, expected);
        }
        members.iter_mut().for_each(ServerProcess::kill);
    }
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_forced_conversion_refuses_to_start_beside_etcd_and_reports_one_that_returns() {
    let mut cluster = Cluster::of(3, &[]);
    start_with(&mut cluster.members, &etcd());
    // The others then answer during an election.
    let leader = cluster.leader().await;
    cluster.members.swap(0, leader);
    let (forced, others) = cluster.members.split_first_mut().unwrap();
    forced.kill();
    forced.set_program(program_under_test());
    forced.set_extra_flags(&["--force-new-cluster"]);
    let log = forced.run_to_error().stderr;
    assert!(log.contains("still has a quorum"), "{log}");
    others.iter_mut().for_each(ServerProcess::kill);
    forced.start();
    start_with(others, &etcd());
    logs(
        forced,
        "has found a second cluster that acknowledges writes: etcd at",
    )
    .await;
    others[0].kill();
    logs(forced, "which does not serve").await;
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_forced_conversion_refuses_to_start_beside_the_converted_cluster() {
    let mut cluster = Cluster::of(3, &[]);
    start_with(&mut cluster.members, &etcd());
    cluster.members.iter_mut().for_each(ServerProcess::kill);
    let old = cluster.members[0].data_dir().with_file_name("old");
    copy_directory(&cluster.members[0].data_dir(), &old);
    start_with(&mut cluster.members, &program_under_test());
    let forced = &mut cluster.members[0];
    forced.stop();
    forced.wipe();
    copy_directory(&old, &forced.data_dir());
    forced.set_extra_flags(&["--force-new-cluster"]);
    let log = forced.run_to_error().stderr;
    assert!(log.contains("still has a quorum"), "{log}");
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_quorum_serves_after_a_restore_with_etcdutl_and_the_last_member_follows() {
    let (folder, mut cluster) = (Folder::new(), Cluster::of(3, &[]));
    let (list, members) = (cluster.initial_cluster(), &mut cluster.members);
    let source = started(&program_under_test(), &[]);
    cluster::put(&source, "k", "v").await.unwrap();
    let save = format!("snapshot save file --endpoints {}", source.client_url());
    folder.metastore(&save).await;
    for member in members.iter() {
        let restore = restore_command(member, &format!("file --initial-cluster {list}"));
        folder.run(&etcdutl(), &restore).await;
    }
    start_with(&mut members[..2], &program_under_test());
    cluster::put(&members[0], "later", "v").await.unwrap();
    start_with(&mut members[2..], &program_under_test());
    for key in ["k", "later"] {
        let value = cluster::get(&members[2], key, false).await.unwrap();
        assert_eq!(value.as_deref(), Some("v"));
    }
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_conversion_that_waits_leaves_a_directory_in_the_place_of_its_own_alone() {
    let mut cluster = Cluster::of(2, &[]);
    let members = &mut cluster.members;
    start_with(members, &etcd());
    members.iter_mut().for_each(ServerProcess::kill);
    swap(&mut members[..1], &program_under_test());
    logs(&members[0], "remote-peer-name").await;
    let (place, other) = (members[0].data_dir(), members[1].data_dir());
    let before = Vec::from_iter(contents(&other.join("member/snap")).into_values());
    fs::rename(&place, place.with_file_name("moved")).unwrap();
    fs::rename(other, &place).unwrap();
    assert_eq!(members[0].wait_for_exit().code(), Some(1));
    logs(&members[0], "so start it again").await;
    assert_eq!(
        Vec::from_iter(contents(&place.join("member/snap")).into_values()),
        before
    );
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn etcdutl_can_restore_into_the_directory_of_a_member() {
    let (folder, mut server) = (Folder::new(), started(&program_under_test(), &[]));
    let member = server.data_dir().join("member");
    eventually("the marker", async || {
        fs::metadata(member.join("snap/db")).map_err(|it| it.to_string())
    })
    .await;
    cluster::put(&server, "k", "saved").await.unwrap();
    let expected = hash(&server, 0).await;
    folder.save(&server, "file").await;
    cluster::put(&server, "k", "later").await.unwrap();
    server.stop();
    folder
        .run(&etcdutl(), "snapshot restore file --data-dir restored")
        .await;
    fs::remove_dir_all(&member).unwrap();
    fs::rename(folder.path("restored/member"), member).unwrap();
    server.start();
    assert_eq!(hash(&server, 0).await, expected);
}

#[test]
#[ignore = "needs etcd and its tools"]
fn a_new_member_names_its_peer_as_etcd() {
    let (old, mut new) = (
        started(&etcd(), &[]),
        ServerProcess::metastore(&[]).named("new"),
    );
    new.set_cluster(
        &format!("old={},new={}", old.peer_url(), new.peer_url()),
        "existing",
    );
    let error = new.run_to_error().stderr;
    assert!(
        error.contains("this peer is etcd") && error.contains("metastore migrate"),
        "{error}"
    );
}
