//! Forces that come too late: of a member that has yielded, of an old volume, and of a member that was removed.

use metastore_proto::etcdserverpb::MemberRemoveRequest;
use metastore_test_support::json_client::{JsonClient, bytes};
use serde_json::json;

use super::*;

#[tokio::test]
async fn a_flag_that_was_left_in_place_does_not_force_a_member_that_has_yielded() {
    let mut cluster = after_force("auto").await;
    let [forced, late, empty] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    late.set_cluster(&only(late), "auto");
    late.set_extra_flags(FORCE);
    late.start();
    writes(late, "late").await;
    late.stop();
    empty.wipe();
    empty.spawn();
    forced.start();
    writes(empty, "forced").await;
    for _ in 0..3 {
        late.spawn();
        yields(late, "without the flag").await;
        late.kill();
    }
    writes(forced, "later").await;
    // The operator follows that advice.
    forced.stop();
    empty.stop();
    late.set_extra_flags(&[]);
    late.spawn();
    yields(late, "the other cluster, and restart this member once").await;
    late.stop();
    late.set_extra_flags(FORCE);
    late.start();
    writes(late, "again").await;
}

#[tokio::test]
async fn an_old_volume_that_is_forced_beside_the_rebuilt_cluster_reports_it() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let first = &mut cluster.members[0];
    let old = first.data_dir().with_file_name("old");
    copy_directory(&first.data_dir(), &old);
    first.set_extra_flags(FORCE);
    cluster.members[1..]
        .iter_mut()
        .for_each(ServerProcess::wipe);
    cluster.start();
    let first = &mut cluster.members[0];
    has_voters(first, 3).await;
    first.stop();
    first.wipe();
    copy_directory(&old, &first.data_dir());
    first.set_cluster(&only(first), "new");
    first.start();
    logs(first, "has found a second cluster that acknowledges writes").await;
    assert!(!status(first, "").0);
    writes(&cluster.members[1], "goes on").await;
}

#[tokio::test]
async fn the_force_of_a_removed_member_does_not_stop_one_that_has_missed_the_removal() {
    let mut cluster = Cluster::of(4, &["--strict-reconfig-check=false"]);
    cluster.start();
    let [removed, late, a, b] = &mut cluster.members[..] else {
        unreachable!("there are four")
    };
    let id = identity_of(removed).member_id;
    late.stop();
    writes(a, "before").await;
    let mut client = a.connect().await.cluster;
    client
        .member_remove(MemberRemoveRequest { id })
        .await
        .unwrap();
    writes(a, "after").await;
    [&mut *removed, a, b]
        .into_iter()
        .for_each(ServerProcess::kill);
    removed.set_cluster(&only(removed), "new");
    removed.set_extra_flags(FORCE);
    removed.start();
    late.spawn();
    yields(late, "started with --force-new-cluster").await;
    a.spawn();
    assert!(has(late, "after").await);
    assert_eq!(
        late.stderr().matches("restarting to serve again").count(),
        1
    );
}

/// A start applies nothing from a compare of values on disk onwards, until there is a leader.
#[tokio::test]
async fn a_removal_counts_before_a_restarted_member_has_applied_it_again() {
    let mut cluster = Cluster::of(
        4,
        &[
            "--strict-reconfig-check=false",
            "--value-memory-bytes=500000",
        ],
    );
    cluster.start();
    let [removed, late, a, b] = &mut cluster.members[..] else {
        unreachable!("there are four")
    };
    late.stop();
    writes(a, "before").await;
    for number in 0..12 {
        put(a, &format!("v{number}"), &"x".repeat(100_000))
            .await
            .unwrap();
    }
    let client = JsonClient::new(&a.client_url());
    client.ok("Defragment", json!({})).await;
    let compare = json!({"key": bytes("v"), "range_end": bytes("w"), "target": "VALUE"});
    let write = json!({"request_put": {"key": bytes("k")}});
    client
        .ok("Txn", json!({"compare": [compare], "failure": [write]}))
        .await;
    client
        .ok(
            "MemberRemove",
            json!({"ID": identity_of(removed).member_id.to_string()}),
        )
        .await;
    writes(a, "after").await;
    [&mut *removed, a, b]
        .into_iter()
        .for_each(ServerProcess::kill);
    removed.set_cluster(&only(removed), "new");
    removed.set_extra_flags(FORCE);
    removed.start();
    for member in [&mut *a, late] {
        member.spawn();
        sleep(Duration::from_secs(3)).await;
    }
    assert!(has(a, "after").await);
    assert!(!a.stderr().contains("restarting to serve again"));
}
