//! etcd's runbooks, which delete, copy and replace the folder `member` and nothing else.

use std::fs;
use std::path::Path;
use std::process::Command;

use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::eventually;
use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, copy_directory, program_under_test, run_to_exit,
};

use crate::identity_of;

fn with_key(value: &str, flags: &[&str]) -> impl Future<Output = ServerProcess> {
    let mut server = ServerProcess::metastore(flags);
    server.start();
    async move {
        put(&server, "k", value).await.unwrap();
        let marker = server.data_dir().join("member/snap/db");
        eventually("the marker", async || {
            fs::metadata(&marker).map_err(|it| it.to_string())
        })
        .await;
        server.stop();
        server
    }
}

async fn value_after_start(server: &mut ServerProcess) -> Option<String> {
    server.start();
    let value = get(server, "k", false).await.unwrap();
    server.stop();
    value
}

fn run(words: &str, paths: &[&Path]) -> ProcessOutput {
    let mut command = Command::new(program_under_test());
    let output = run_to_exit(command.args(words.split(' ')).args(paths));
    assert!(output.status.success(), "{output:?}");
    output
}

#[tokio::test]
async fn a_member_that_is_removed_added_and_emptied_joins_again() {
    let mut cluster = Cluster::of(3, &["--strict-reconfig-check=false"]);
    cluster.start();
    let (list, members) = (cluster.initial_cluster(), &mut cluster.members);
    put(&members[0], "k", "v").await.unwrap();
    let (root, id) = (members[2].data_dir(), identity_of(&members[2]).member_id);
    members[2].stop();
    let (first, url) = (&members[0], members[2].peer_url());
    eventually("the removal", async || {
        first.connect().await.remove_member(id).await
    })
    .await;
    let add = async || first.connect().await.add_member(&url, false).await;
    let added = eventually("the addition", add).await;
    fs::remove_dir_all(root.join("member")).unwrap();
    members[2].set_cluster(&list, "existing");
    members[2].start();
    assert_eq!(identity_of(&members[2]).member_id, added.id);
    let value = get(&members[2], "k", false).await.unwrap();
    assert_eq!(value.as_deref(), Some("v"));
}

#[tokio::test]
async fn a_copy_of_the_folder_is_a_backup_and_a_restored_folder_can_be_moved_into_place() {
    let mut server = with_key("saved", &[]).await;
    let (root, member) = (server.data_dir(), server.data_dir().join("member"));
    let [copy, file, restored] = ["copy", "file", "restored"].map(|it| root.with_file_name(it));
    copy_directory(&member, &copy);
    assert!(run("check", &[&copy]).stdout.contains("nothing is damaged"));
    run("snapshot export", &[&copy, &file]);
    let mut status = Command::new(program_under_test());
    let refused = run_to_exit(
        status
            .args(["snapshot", "status"])
            .arg(copy.join("snap/db")),
    );
    assert!(refused.stderr.contains("has no data"), "{refused:?}");
    let mut too_deep = ServerProcess::metastore(&[&format!("--data-dir={}", copy.display())]);
    assert!(
        too_deep
            .run_to_error()
            .stderr
            .contains("the folder above it")
    );

    let restore = format!(
        "snapshot restore --name {0} --initial-cluster {0}={1} --initial-advertise-peer-urls {1} --data-dir",
        server.name(),
        server.peer_url()
    );
    run(&restore, &[&restored, &file]);
    for source in [restored.join("member"), copy] {
        fs::remove_dir_all(&member).unwrap();
        fs::rename(source, &member).unwrap();
        assert_eq!(value_after_start(&mut server).await.unwrap(), "saved");
    }
    fs::remove_dir_all(&member).unwrap();
    run(&restore, &[&root, &file]);
    assert_eq!(value_after_start(&mut server).await.unwrap(), "saved");
}

#[tokio::test]
async fn a_start_on_the_wrong_folder_leaves_the_separate_wal_alone() {
    let wal = tempfile::tempdir().unwrap();
    let mut server = with_key("own", &[&format!("--wal-dir={}", wal.path().display())]).await;
    let (root, other) = (server.data_dir(), with_key("other", &[]).await);
    let (member, away) = (root.join("member"), root.with_file_name("away"));
    fs::rename(&member, &away).unwrap();
    fs::rename(other.data_dir().join("member"), &member).unwrap();
    server.run_to_error();
    fs::remove_dir_all(&member).unwrap();
    fs::rename(away, member).unwrap();
    assert_eq!(value_after_start(&mut server).await.unwrap(), "own");
}

#[tokio::test]
async fn a_separate_wal_without_its_member_stops_every_start_until_the_folder_is_back() {
    let wal = tempfile::tempdir().unwrap();
    let mut server = with_key("v", &[&format!("--wal-dir={}", wal.path().display())]).await;
    let (member, away) = (
        server.data_dir().join("member"),
        server.data_dir().with_file_name("away"),
    );
    fs::rename(&member, &away).unwrap();
    for _ in 0..2 {
        let log = server.run_to_error().stderr;
        assert!(log.contains("there is already a WAL"), "{log}");
    }
    fs::remove_dir_all(&member).unwrap();
    fs::rename(away, member).unwrap();
    assert_eq!(value_after_start(&mut server).await.unwrap(), "v");
}

/// Two containers whose volume is mounted at `member` share that folder too, and each has a `LOCK` of its own.
#[test]
fn a_second_process_is_refused_even_without_the_lock_file_of_the_first() {
    let [mut first, mut second] = [(); 2].map(|()| ServerProcess::metastore(&[]));
    first.start();
    let (used, other) = (first.data_dir(), second.data_dir());
    fs::create_dir_all(&other).unwrap();
    std::os::unix::fs::symlink(used.join("member"), other.join("member")).unwrap();
    fs::remove_file(used.join("LOCK")).unwrap();
    for dir in [other, used] {
        second.set_extra_flags(&[&format!("--data-dir={}", dir.display())]);
        let log = second.run_to_error().stderr;
        assert!(log.contains("another process"), "{log}");
    }
}

/// etcd 3.7.5 locks its WAL files, so such a copy waits there, and leaves the original alone.
#[test]
fn a_copy_with_hard_links_is_refused_while_its_original_runs() {
    let [mut original, mut copy] = [(); 2].map(|()| ServerProcess::metastore(&[]));
    original.start();
    fs::create_dir_all(copy.data_dir()).unwrap();
    original.signal(libc::SIGSTOP);
    let folders = [original.data_dir().join("member"), copy.data_dir()];
    let linked = run_to_exit(Command::new("cp").arg("-al").args(folders));
    assert!(linked.status.success(), "{linked:?}");
    original.signal(libc::SIGCONT);
    copy.set_extra_flags(&["--force-new-cluster"]);
    let log = copy.run_to_error().stderr;
    assert!(log.contains("hard links"), "{log}");
}
