//! `metastore snapshot prune`.

use metastore_proto::etcdserverpb::MemberRemoveRequest;
use metastore_test_support::cluster::{Cluster, status};
use metastore_test_support::server_process::copy_directory;

use super::encryption::{KEYS_A, make_keys};
use super::*;

/// Three members with encrypted backups. Returns the id of the last one, which takes only a single snapshot.
async fn cluster(folder: &Folder) -> (Cluster, u64) {
    let url = format!("--backup-url={}", folder.path("b").display());
    let [recipients, hmac] = &make_keys(folder, "a");
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[0].set_extra_flags(&[
        &url,
        recipients,
        hmac,
        "--backup-interval=100ms",
        "--backup-retention=1000",
    ]);
    cluster.members[2].set_extra_flags(&[&url, recipients, hmac, CHANGES]);
    cluster.start();
    let id = status(&cluster.members[2])
        .await
        .unwrap()
        .header
        .unwrap()
        .member_id;
    (cluster, id)
}

async fn files_of(folder: &Folder, id: u64) -> Vec<String> {
    let mut all = files(folder, "*").await;
    all.retain(|it| it.contains(&format!("/{id:x}/")));
    all
}

/// Kills the last member once it has backed up one more write.
async fn write_and_kill(folder: &Folder, cluster: &mut Cluster, id: u64) {
    cluster.leader().await;
    let revision = put(&cluster.members[2].connect().await, "k".into(), 1, 0)
        .await
        .unwrap();
    eventually("its backup", async || {
        let last = files_of(folder, id).await.pop().unwrap_or_default();
        (last.contains(&format!("Z-{revision}-")) && last.ends_with(".verified"))
            .then_some(())
            .ok_or(last)
    })
    .await;
    cluster.members[2].kill();
}

/// Removes a member, and lets the others write and compact beyond its backups.
async fn remove(folder: &Folder, server: &ServerProcess, id: u64) {
    eventually("the removal", async || {
        let removed = server
            .connect()
            .await
            .cluster
            .member_remove(MemberRemoveRequest { id })
            .await;
        removed.map_err(|it| it.to_string())
    })
    .await;
    for _ in 0..20 {
        put(&server.connect().await, "k".into(), 1, 0)
            .await
            .unwrap();
    }
    compact(server, 20).await;
    wait_for_snapshots(folder, 2).await;
}

fn prune(server: &ServerProcess, more: &str) -> String {
    format!(
        "snapshot prune b --endpoints {} --older-than 1ms {more}",
        server.client_url()
    )
}

#[tokio::test]
async fn the_series_of_a_former_member_goes_only_if_every_condition_holds() {
    let folder = Folder::new();
    let (mut cluster, id) = cluster(&folder).await;
    write_and_kill(&folder, &mut cluster, id).await;
    let (server, before) = (&cluster.members[0], files_of(&folder, id).await);
    let prints = async |more: &str, expected: &str| {
        let output = folder
            .metastore(&prune(server, &format!("{KEYS_A} {more}")))
            .await;
        assert!(output.contains(expected), "{output}");
    };
    wait_for_snapshots(&folder, 2).await;
    prints("--yes", "deleted 0 series").await;
    remove(&folder, server, id).await;
    assert!(
        folder
            .metastore("snapshot list b")
            .await
            .contains("in 1 series")
    );
    prints("", "would delete 1 series").await;
    prints("--yes --older-than 1h", "not old enough").await;
    folder.fails(&prune(server, "--yes"), "it is encrypted");
    let other = started(&program_under_test(), &[]);
    folder.fails(&prune(&other, "--yes"), "no backups of the current members");
    let marker = folder.path(before.last().unwrap());
    fs::rename(&marker, folder.path("aside")).unwrap();
    prints("--yes", "has no .verified file").await;
    fs::rename(folder.path("aside"), &marker).unwrap();
    assert_eq!(files_of(&folder, id).await, before);

    prints("--yes", "deleted 1 series").await;
    assert!(!marker.ancestors().nth(2).unwrap().exists());

    // A member that left during its first snapshot has only a file that no listing shows.
    let current = status(&cluster.members[1]).await.unwrap().header.unwrap();
    let unfinished = [id, current.member_id].map(|member| {
        let name = before[0].replace(&format!("/{id:x}/"), &format!("/{member:x}/"));
        let path = folder.path(&(name + "#1"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "half").unwrap();
        path
    });
    prints("--yes --older-than 1h", "deleted 0 series").await;
    prints("", "would delete 1 series").await;
    prints("--yes", "never finished a file").await;
    assert_eq!(unfinished.map(|it| it.exists()), [false, true]);
    assert!(
        restore(&folder, KEYS_A)
            .await
            .contains("restored revision 22 ")
    );
}

#[tokio::test]
async fn a_series_with_a_write_that_a_rollback_has_lost_stays() {
    let folder = Folder::new();
    let (mut cluster, id) = cluster(&folder).await;
    write_and_kill(&folder, &mut cluster, id).await;
    for member in &mut cluster.members[..2] {
        member.kill();
        copy_directory(&member.data_dir(), &folder.path(member.name()));
    }
    cluster.start();
    write_and_kill(&folder, &mut cluster, id).await;
    // A series that the first member is about to abandon does continue it.
    wait_for_snapshots(&folder, 2).await;
    cluster.members[..2]
        .iter_mut()
        .for_each(ServerProcess::kill);
    let before = files_of(&folder, id).await;
    for member in &mut cluster.members[..2] {
        member.wipe();
        copy_directory(&folder.path(member.name()), &member.data_dir());
        member.spawn();
    }
    cluster.members[0].wait_until_healthy();
    remove(&folder, &cluster.members[0], id).await;
    let output = folder
        .metastore(&prune(&cluster.members[0], &format!("{KEYS_A} --yes")))
        .await;
    assert!(
        output.contains("writes that the cluster has lost"),
        "{output}"
    );
    assert_eq!(files_of(&folder, id).await, before);
}
