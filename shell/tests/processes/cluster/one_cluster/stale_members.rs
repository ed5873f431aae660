//! Members and copies with old data, which must not displace those that have the acknowledged writes.

use metastore_proto::etcdserverpb::MemberRemoveRequest;

use super::*;

fn list<'a>(members: impl IntoIterator<Item = &'a ServerProcess>) -> String {
    Vec::from_iter(members.into_iter().map(only)).join(",")
}

async fn remove(member: &ServerProcess, through: &ServerProcess) {
    let id = identity_of(member).member_id;
    eventually("a removal", async || {
        let mut client = through.connect().await.cluster;
        let result = client.member_remove(MemberRemoveRequest { id }).await;
        match result.map_err(status_text) {
            Err(error) if !error.contains("member not found") => Err(error),
            _ => Ok(()),
        }
    })
    .await;
    logs(member, "giving up this member id").await;
}

/// The first member keeps its old list and a forgotten flag, and is down while the next two are replaced. Those are then
/// either empty, or all that the first one can reach.
async fn a_member_that_has_missed_a_move_is_not_forced(are_wiped: bool) {
    let mut cluster = managed(5, &[]);
    let (old, all) = (list(&cluster.members[..3]), cluster.initial_cluster());
    let new = list([0, 3, 4].map(|at| &cluster.members[at]));
    let file = cluster.members[1].data_dir().with_file_name("list");
    let set_list = |list: &str| {
        fs::write(file.with_extension("new"), list.replace(',', "\n")).unwrap();
        fs::rename(file.with_extension("new"), &file).unwrap();
    };
    set_list(&old);
    cluster.members[1..]
        .iter_mut()
        .for_each(|it| it.set_cluster_file(&file));
    let [stale, b, c, d, e] = &mut cluster.members[..] else {
        unreachable!("there are five")
    };
    stale.set_cluster(&old, "auto");
    [&mut *stale, b, c]
        .into_iter()
        .for_each(ServerProcess::spawn);
    writes(stale, "before").await;
    stale.stop();
    set_list(&all);
    d.start();
    e.start();
    set_list(&new);
    // A member that is still listed would rejoin.
    eventually("the new list", async || {
        let desired = &status(d, "").1["desired_members"];
        (desired.as_array().map(Vec::len) == Some(3))
            .then_some(())
            .ok_or(desired.to_string())
    })
    .await;
    remove(b, d).await;
    remove(c, d).await;
    writes(d, "after").await;
    if are_wiped {
        for member in [b, c] {
            member.kill();
            member.wipe();
            member.set_cluster(&old, "auto");
            member.spawn();
            logs(member, "this member is waiting").await;
        }
    } else {
        d.stop();
        e.stop();
    }
    stale.set_extra_flags(FORCE);
    stale.spawn();
    logs(stale, "ignoring --force-new-cluster").await;
    if !are_wiped {
        d.spawn();
        e.spawn();
    }
    assert!(has(stale, "after").await);
    writes(d, "goes on").await;
}

#[tokio::test]
async fn removed_members_are_no_reason_to_force_one_that_has_missed_their_removal() {
    a_member_that_has_missed_a_move_is_not_forced(false).await;
}

#[tokio::test]
async fn a_member_is_not_forced_while_its_cluster_calls_from_new_machines() {
    a_member_that_has_missed_a_move_is_not_forced(true).await;
}

#[tokio::test]
async fn a_member_is_not_forced_beside_a_survivor_with_later_writes() {
    let mut cluster = managed(5, &[]);
    cluster.start();
    let [stale, survivor, lost @ ..] = &mut cluster.members[..] else {
        unreachable!("there are five")
    };
    writes(stale, "before").await;
    stale.stop();
    writes(survivor, "after").await;
    lost.iter_mut().for_each(ServerProcess::kill);
    lost.iter_mut().for_each(ServerProcess::wipe);
    lost.iter_mut().for_each(ServerProcess::spawn);
    logs(&lost[0], "--force-new-cluster").await;
    stale.set_extra_flags(FORCE);
    stale.spawn();
    logs(stale, "restart that member with the flag").await;
    survivor.stop();
    survivor.set_extra_flags(FORCE);
    survivor.start();
    assert!(has(&lost[0], "after").await);
}

#[tokio::test]
async fn a_new_disk_does_not_join_a_drill_that_has_the_list_of_production() {
    let mut cluster = managed(3, &[]);
    cluster.start();
    let all = cluster.initial_cluster();
    let [a, b, replaced] = &mut cluster.members[..] else {
        unreachable!("there are three")
    };
    let mut drill = ServerProcess::metastore(FORCE).named(a.name());
    a.stop();
    copy_directory(&a.data_dir(), &drill.data_dir());
    a.start();
    drill.set_cluster(&only(&drill), "auto");
    drill.start();
    drill.stop();
    drill.set_extra_flags(&[]);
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
