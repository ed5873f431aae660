//! Clusters with `--initial-cluster-state auto`, and `metastore status`.

use std::fs;
use std::process::Command;

use metastore_proto::etcdserverpb::DefragmentRequest;
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::{eventually, logs};
use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, copy_directory, program_under_test, run_to_exit,
};
use serde_json::Value;

use crate::identity_of;

pub(super) fn managed(count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(count, flags);
    cluster.set_initial_clusters("auto");
    cluster
}

pub(super) fn run(words: &str) -> ProcessOutput {
    run_to_exit(Command::new(program_under_test()).args(words.split(' ')))
}

pub(super) fn status(member: &ServerProcess, flags: &str) -> (bool, Value) {
    let output = run(&format!(
        "status -w json --endpoints {}{flags}",
        member.client_url()
    ));
    (
        output.status.success(),
        serde_json::from_str(&output.stdout).unwrap(),
    )
}

pub(super) async fn has_voters(member: &ServerProcess, count: usize) {
    eventually("the cluster has its desired members", async || {
        let (_, status) = status(member, "");
        let works = |it: &Value| it["role"] == "leader" || it["role"] == "follower";
        let has_all = ["members", "desired_members"]
            .iter()
            .all(|it| status[it].as_array().unwrap().len() == count);
        (has_all && status["members"].as_array().unwrap().iter().all(works))
            .then_some(())
            .ok_or(status.to_string())
    })
    .await;
}

#[tokio::test]
async fn all_disks_are_replaced_in_turn_and_damaged_files_are_kept() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    for (at, member) in cluster.members.iter_mut().enumerate() {
        has_voters(member, 3).await;
        put(member, &at.to_string(), "acknowledged").await.unwrap();
        let (before, peers) = (
            identity_of(member),
            member.data_dir().join("member/wal/peers"),
        );
        member.kill();
        match at {
            1 => fs::write(peers, "damaged").unwrap(),
            _ => member.wipe(),
        }
        member.start();
        assert_eq!(identity_of(member).cluster_id, before.cluster_id);
        assert_ne!(identity_of(member).member_id, before.member_id);
        for key in 0..=at {
            assert!(
                get(member, &key.to_string(), false)
                    .await
                    .unwrap()
                    .is_some()
            );
        }
    }
    let damaged = &cluster.members[1];
    assert_eq!(
        fs::read(damaged.data_dir().join("replaced-1/member/wal/peers")).unwrap(),
        b"damaged"
    );
    has_voters(damaged, 3).await;
    let events = status(damaged, "").1["membership_events"].to_string();
    assert!(
        ["was removed", "added as a learner", "promoted"]
            .iter()
            .all(|it| events.contains(it)),
        "{events}"
    );
    // A missing WAL may be a volume that is not mounted.
    let member = &mut cluster.members[0];
    member.kill();
    fs::remove_dir_all(member.data_dir().join("member/wal")).unwrap();
    assert!(member.run_to_error().stderr.contains("the WAL is missing"));
}

#[tokio::test]
async fn two_lost_disks_wait_until_the_survivor_is_forced() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    let [a, b, survivor] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    put(survivor, "k", "v").await.unwrap();
    a.stop();
    has_health(survivor, "degraded").await;
    assert!(!status(survivor, " --strict").0);
    b.kill();
    survivor.kill();
    for member in [&mut *a, &mut *b] {
        member.wipe();
        member.spawn();
    }
    logs(a, "only when every listed member answers").await;
    has_health(a, "unknown").await;
    survivor.spawn();
    logs(a, "metastore force-new-cluster").await;
    survivor.wait_until_ready();
    has_health(survivor, "unhealthy").await;
    survivor.kill();
    // The flag could be forgotten.
    survivor.set_extra_flags(&["--force-new-cluster"]);
    assert!(
        survivor
            .run_to_error()
            .stderr
            .contains("metastore force-new-cluster")
    );
    survivor.set_extra_flags(&[]);
    survivor.run_on_data("force-new-cluster", &[]);
    survivor.start();
    has_voters(survivor, 3).await;
    assert_eq!(get(a, "k", false).await.unwrap().as_deref(), Some("v"));
}

async fn has_health(member: &ServerProcess, health: &str) {
    eventually(health, async || match status(member, " --timeout 2s") {
        (succeeds, status) if status["health"] == health && succeeds == (health == "degraded") => {
            Ok(())
        }
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test]
async fn a_manual_cluster_is_converted_and_shrinks_and_a_stale_list_does_not_undo_that() {
    let mut cluster = Cluster::of(4, &[]);
    cluster.start();
    let four = cluster.initial_cluster();
    let (three, _) = four.rsplit_once(',').unwrap();
    let mut restart = |at: usize, list: &str| {
        let member = &mut cluster.members[at];
        member.stop();
        member.set_cluster(list, "auto");
        member.start();
    };
    restart(3, &four);
    (0..3).for_each(|at| restart(at, three));
    logs(&cluster.members[3], "it is not listed").await;
    for at in 0..2 {
        has_voters(&cluster.members[2], 3).await;
        assert!(!cluster.members[3].data_dir().join("replaced-1").exists());
        let member = &mut cluster.members[at];
        member.stop();
        member.set_cluster(&four, "auto");
        member.start();
    }
    has_voters(&cluster.members[2], 4).await;
    assert!(
        cluster.members[3]
            .data_dir()
            .join("replaced-1/member/identity")
            .exists()
    );
}

#[tokio::test]
async fn empty_members_with_backups_wait_for_a_restore_or_an_override() {
    let backups = tempfile::tempdir().unwrap();
    let (backups, flag) = (
        backups.path().display(),
        format!("--backup-url={}", backups.path().display()),
    );
    let mut cluster = managed(2, &[&flag, "--backup-changes-interval=1s"]);
    cluster.start();
    put(&cluster.members[0], "k", "v").await.unwrap();
    let restore = |member: &ServerProcess| {
        let (dir, url) = (member.data_dir(), member.peer_url());
        let output = run(&format!(
            "snapshot restore {backups} --to-revision 2 --name m2 --data-dir {} --initial-advertise-peer-urls {url}",
            dir.display()
        ));
        output.status.success().then_some(()).ok_or(output.stderr)
    };
    eventually("the put is backed up", async || {
        restore(&ServerProcess::metastore(&[]))
    })
    .await;
    let wipe = |it: &mut ServerProcess| {
        it.kill();
        it.wipe();
    };
    cluster.members.iter_mut().for_each(wipe);
    cluster.members.iter_mut().for_each(ServerProcess::spawn);
    logs(&cluster.members[1], "--bootstrap-despite-backups").await;
    cluster.members[1].stop();
    restore(&cluster.members[1]).unwrap();
    cluster.members[1].start();
    has_voters(&cluster.members[1], 2).await;
    assert!(
        get(&cluster.members[0], "k", false)
            .await
            .unwrap()
            .is_some()
    );
    for member in &mut cluster.members {
        wipe(member);
        member.set_extra_flags(&[&flag, "--bootstrap-despite-backups"]);
    }
    cluster.start();
    assert_eq!(get(&cluster.members[0], "k", false).await, Ok(None));
}

#[tokio::test]
async fn a_waiting_member_exits_when_its_directory_is_filled_or_replaced() {
    let mut source = ServerProcess::metastore(&[]);
    source.start();
    source.stop();
    let member = &mut managed(3, &[]).members[1];
    for is_replaced in [true, false] {
        if !is_replaced {
            member.wipe();
        }
        member.spawn();
        logs(member, "this member is waiting").await;
        if is_replaced {
            std::fs::remove_dir_all(member.data_dir()).unwrap();
        }
        copy_directory(&source.data_dir(), &member.data_dir());
        assert_eq!(member.wait_for_exit().code(), Some(1));
        assert!(member.stderr().contains("so start it again"));
    }
}

#[tokio::test]
async fn only_a_certificate_for_that_member_may_replace_it() {
    let (authority, mut cluster) = (Authority::new("ca"), Cluster::of(3, &[]));
    cluster.use_tls(&authority.flags());
    cluster.set_initial_clusters("auto");
    cluster.start();
    let member = &mut cluster.members[2];
    for (name, expected) in [
        ("m1", "the peer certificate is not valid for"),
        ("m3", "ready to serve"),
    ] {
        authority.issue_with(name, |it| it.subject_alt_names.clear());
        let mut flags = authority.flags();
        flags.push(format!(
            "--peer-client-cert-file={}",
            authority.path(&format!("{name}.crt"))
        ));
        flags.push(format!(
            "--peer-client-key-file={}",
            authority.path(&format!("{name}.key"))
        ));
        member.kill();
        member.wipe();
        member.set_extra_flags(&Vec::from_iter(flags.iter().map(String::as_str)));
        member.spawn();
        logs(member, expected).await;
    }
}

#[tokio::test]
async fn a_truncated_index_file_counts_as_damage() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    let member = &mut cluster.members[0];
    has_voters(member, 3).await;
    member
        .connect()
        .await
        .maintenance
        .defragment(DefragmentRequest {})
        .await
        .unwrap();
    member.stop();
    let paths = fs::read_dir(member.data_dir().join("member/snap"))
        .unwrap()
        .map(|it| it.unwrap().path());
    paths
        .filter(|it| it.extension() == Some("index".as_ref()))
        .for_each(|it| fs::write(it, "").unwrap());
    member.start();
    assert!(
        member
            .data_dir()
            .join("replaced-1/member/identity")
            .exists()
    );
}

#[test]
fn only_a_stopped_member_with_data_can_be_forced() {
    let mut member = ServerProcess::metastore(&[]);
    let force = format!("force-new-cluster {}", member.data_dir().display());
    let log = run(&force).stderr;
    assert!(log.contains("force a member that has data"), "{log}");
    assert!(!member.data_dir().exists());
    member.start();
    let log = run(&force).stderr;
    assert!(log.contains("another process"), "{log}");
}
