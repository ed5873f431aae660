//! Periodic backups, and restores from them.

mod encryption;
mod histories;
mod old_releases;
mod pruning;
mod s3;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;

use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::server_process::{free_addresses, kill_with_parent_thread, spawn};

use super::*;

const CHANGES: &str = "--backup-changes-interval=100ms";

/// Waits until the backups have the newest revision of the server. Returns their list.
async fn wait_for_backup(mut list: Command, server: &ServerProcess) -> String {
    let (revision, _) = hash(server, 0).await;
    eventually("a backup", async || match run_to_exit(&mut list) {
        output if output.stdout.contains(&format!("to {revision} ")) => Ok(output.stdout),
        output => Err(format!("{output:?}")),
    })
    .await
}

async fn wait_for_metric(server: &ServerProcess, name: &str) {
    eventually(name, async || {
        let (_, text) = http_client::get(server.client_address(), "/metrics").await;
        text.lines()
            .find(|it| it.starts_with(name) && !it.ends_with(" 0"))
            .map(drop)
            .ok_or("0".into())
    })
    .await;
}

/// A member with `--backup-url b` and these flags, not yet started.
fn member(folder: &Folder, flags: &[&str]) -> ServerProcess {
    let url = format!("--backup-url={}", folder.path("b").display());
    ServerProcess::metastore(&[&[url.as_str()], flags].concat())
}

/// The paths of the files in `b` whose names match, sorted.
async fn files(folder: &Folder, pattern: &str) -> Vec<String> {
    let arguments = format!("b -ignore_readdir_race -type f -name {pattern}");
    let found = folder.run("find".as_ref(), &arguments).await;
    let mut paths: Vec<_> = found.lines().map(String::from).collect();
    paths.sort();
    paths
}

/// Waits until the member has completed this many more snapshots.
async fn wait_for_snapshots(folder: &Folder, count: usize) {
    // The next backup is begun when the one before it is verified and the expired ones are deleted.
    let mut seen = BTreeSet::from_iter(files(folder, "*.db").await);
    let wanted = seen.len() + count + 1;
    eventually("more backups", async || {
        seen.extend(files(folder, "*.db").await);
        (seen.len() >= wanted)
            .then_some(())
            .ok_or(format!("{seen:?}"))
    })
    .await;
}

async fn put_and_back_up(folder: &Folder, server: &ServerProcess, key: &str) {
    fill(server, key, 1, 1, 0).await;
    wait_for_backup(
        folder.command(&program_under_test(), "snapshot list b"),
        server,
    )
    .await;
}

/// The output of a restore into a new directory.
async fn restore(folder: &Folder, arguments: &str) -> String {
    let target = tempfile::tempdir().unwrap();
    let command = format!(
        "snapshot restore b {arguments} --data-dir {}",
        target.path().display()
    );
    folder.metastore(&command).await
}

#[tokio::test]
async fn changes_lead_to_any_revision_across_compactions_and_restarts() {
    let folder = Folder::new();
    let list = || folder.command(&program_under_test(), "snapshot list b");
    let mut server = started(
        &program_under_test(),
        &[
            &format!("--backup-url={}", folder.path("b").display()),
            CHANGES,
        ],
    );
    wait_for_backup(list(), &server).await;
    grant(&server, 7, 600).await;
    fill(&server, "a", 120, 10, 7).await;
    // A file ends here. Otherwise the one that is deleted below might be the first with revision 100.
    wait_for_backup(list(), &server).await;
    fill(&server, "aa", 80, 10, 7).await;
    let middle = hash(&server, 100).await;
    compact(&server, 201).await;
    fill(&server, "b", 1, 10, 0).await;
    wait_for_backup(list(), &server).await;
    let (time, at_time) = (chrono::Utc::now(), hash(&server, 0).await);
    server.kill();
    server.start();
    delete_prefix(&server.connect().await, "a").await.unwrap();
    let listed = wait_for_backup(list(), &server).await;
    assert_eq!(listed.lines().count(), 1, "{listed}");

    let points = [
        ("--to-revision 100".into(), middle, 99),
        (format!("--to-time {time:?}"), at_time, 200),
        (String::new(), hash(&server, 0).await, 0),
    ];
    for (point, expected, leased) in points {
        let restored = folder.restored(&format!("b {point}")).await;
        assert_eq!(
            (hash(&restored, 0).await, lease(&restored, 7).await),
            (expected, (600, leased)),
            "{point}"
        );
    }
    folder.fails("snapshot restore b --to-revision 999", "no backup reaches");
    folder
        .run("find".as_ref(), "b -name *Z-202-* -delete")
        .await;
    folder.fails(
        "snapshot restore b",
        "a --to-revision that earlier files reach",
    );
    folder.restored("b --to-revision 100").await;
    folder.fails("snapshot list b --verify", "changes are missing");

    fs::remove_dir_all(folder.path("b")).unwrap();
    fill(&server, "c", 1, 1, 0).await;
    wait_for_backup(list(), &server).await;
    assert_eq!(folder.run("stat".as_ref(), "-c %a b").await, "700\n");
}

#[tokio::test]
async fn old_backups_go_and_failures_are_counted() {
    let folder = Folder::new();
    let list = || folder.command(&program_under_test(), "snapshot list b");
    let url = format!("--backup-url={}", folder.path("b").display());
    let server = started(
        &program_under_test(),
        &[&url, "--backup-interval=200ms", "--backup-retention=2"],
    );
    wait_for_metric(&server, "metastore_backup_last_success").await;
    for _ in 0..5 {
        fill(&server, "a", 1, 1, 0).await;
        // The oldest goes after the newest is checked.
        assert!(wait_for_backup(list(), &server).await.lines().count() <= 3);
    }
    server.signal(libc::SIGSTOP);
    assert!(folder.metastore("snapshot list b").await.lines().count() >= 2);
    fs::remove_dir_all(folder.path("b")).unwrap();
    fs::write(folder.path("b"), "in the way").unwrap();
    server.signal(libc::SIGCONT);
    wait_for_metric(&server, "metastore_backup_failures_total").await;
    fs::remove_file(folder.path("b")).unwrap();
    wait_for_backup(list(), &server).await;
}
