//! Members and copies with old data, which must not displace those that have the acknowledged writes.

use metastore_proto::etcdserverpb::MemberRemoveRequest;

use super::*;

#[tokio::test]
async fn the_force_of_a_removed_member_does_not_fence_one_that_has_missed_the_removal() {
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
    force_alone(removed, "new");
    // The only peer has no leader, and may not have applied the removal again.
    a.spawn();
    late.spawn();
    sleep(Duration::from_secs(6)).await;
    assert!(has(late, "after").await);
}

#[tokio::test]
async fn the_old_volumes_of_removed_members_stop_serving_when_their_cluster_returns() {
    let mut cluster = Cluster::of(3, &["--strict-reconfig-check=false"]);
    cluster.start();
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let old = |it: &ServerProcess| it.data_dir().with_file_name("old");
    for member in &cluster.members[1..] {
        copy_directory(&member.data_dir(), &old(member));
    }
    cluster.start();
    let (kept, removed) = cluster.members.split_first_mut().unwrap();
    for member in &mut *removed {
        let id = identity_of(member).member_id;
        writes(kept, "before").await;
        let mut client = kept.connect().await.cluster;
        client
            .member_remove(MemberRemoveRequest { id })
            .await
            .unwrap();
        member.wait_for_exit();
        member.wipe();
        copy_directory(&old(member), &member.data_dir());
    }
    kept.stop();
    removed.iter_mut().for_each(ServerProcess::spawn);
    writes(&removed[0], "stale").await;
    kept.start();
    eventually("their leader is fenced", async || {
        let is_fenced = removed
            .iter()
            .any(|it| it.stderr().contains("has a later membership"));
        is_fenced.then_some(()).ok_or(String::new())
    })
    .await;
    writes(kept, "goes on").await;
}

/// The members cannot tell that removal from a real one. In etcd they exit, and a restart brings them back.
#[tokio::test]
async fn members_that_old_volumes_have_removed_serve_again_once_they_are_unfenced() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let [stale, b, c] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    let (current, list) = (
        b.data_dir().with_file_name("current"),
        [only(stale), only(b), only(c)].join(","),
    );
    copy_directory(&b.data_dir(), &current);
    let alone = only(stale);
    for member in [&mut *stale, b] {
        member.set_cluster(&alone, "auto");
        member.spawn();
    }
    logs(b, "giving up this member id").await;
    b.kill();
    b.wipe();
    copy_directory(&current, &b.data_dir());
    b.set_cluster(&list, "auto");
    b.spawn();
    logs(b, "giving up this member id").await;
    stale.kill();
    b.run_on_data("unfence", &[]);
    b.kill();
    b.spawn();
    c.spawn();
    writes(b, "again").await;
}

#[tokio::test]
async fn an_old_volume_that_is_forced_beside_the_rebuilt_cluster_reports_it() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    cluster.members.iter_mut().for_each(|it| _ = it.stop());
    let first = &mut cluster.members[0];
    let old = first.data_dir().with_file_name("old");
    copy_directory(&first.data_dir(), &old);
    first.run_on_data("force-new-cluster", &[]);
    cluster.members[1..]
        .iter_mut()
        .for_each(ServerProcess::wipe);
    cluster.start();
    let first = &mut cluster.members[0];
    has_voters(first, 3).await;
    first.stop();
    first.wipe();
    copy_directory(&old, &first.data_dir());
    force_alone(first, "new");
    logs(first, "has found a second cluster that acknowledges writes").await;
    assert!(!status(first, "").0);
    writes(&cluster.members[1], "goes on").await;
}

#[tokio::test]
async fn machines_that_have_bootstrapped_beside_a_growing_member_are_reported() {
    let mut cluster = Cluster::of(3, &[]);
    let list = cluster.initial_cluster();
    let (first, new) = cluster.members.split_first_mut().unwrap();
    first.set_cluster(&only(first), "auto");
    first.start();
    writes(first, "first").await;
    first.stop();
    new.iter_mut().for_each(ServerProcess::spawn);
    first.set_cluster(&list, "auto");
    first.start();
    for member in [&*first, &new[0]] {
        logs(
            member,
            "has found a second cluster that acknowledges writes",
        )
        .await;
    }
    writes(first, "second").await;
}

#[tokio::test]
async fn a_new_disk_does_not_join_a_drill_that_has_the_list_of_production() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    let all = cluster.initial_cluster();
    let [a, b, replaced] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    let mut drill = ServerProcess::metastore(&[]).named(a.name());
    a.stop();
    copy_directory(&a.data_dir(), &drill.data_dir());
    a.start();
    let url = format!("--initial-advertise-peer-urls={}", drill.peer_url());
    drill.run_on_data("force-new-cluster", &[&url]);
    drill.set_cluster(&only(&drill), "auto");
    drill.start();
    drill.stop();
    drill.set_cluster(&all, "auto");
    drill.start();
    writes(a, "after").await;
    // For a while, only the drill answers.
    [&mut *a, b, replaced]
        .into_iter()
        .for_each(ServerProcess::kill);
    replaced.wipe();
    replaced.spawn();
    sleep(Duration::from_secs(6)).await;
    assert!(!replaced.has_identity());
    a.spawn();
    b.spawn();
    assert!(has(replaced, "after").await);
    writes(a, "goes on").await;
}
