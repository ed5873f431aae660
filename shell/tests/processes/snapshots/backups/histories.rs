//! Backups of histories that fork, under wrong clocks, and with files that were never verified.

use super::*;

/// Expects a restore to ask, and follows each of its suggestions. Returns what they restore, sorted.
async fn choices(folder: &Folder) -> Vec<String> {
    let asked = run_to_exit(&mut folder.command(&program_under_test(), "snapshot restore b"));
    assert!(asked.stderr.contains("several histories"), "{asked:?}");
    let mut restored = Vec::new();
    for line in asked.stderr.lines().skip(1) {
        let argument: Vec<_> = line.split_whitespace().take(2).collect();
        let output = restore(folder, &argument.join(" ")).await;
        let (_, result) = output.split_once("restored ").unwrap();
        restored.push(result.split(" into").next().unwrap().to_owned());
    }
    restored.sort();
    restored
}

const OFTEN: &[&str] = &["--backup-interval=100ms", "--backup-retention=2"];

#[tokio::test]
async fn a_wiped_member_keeps_the_backups_of_its_earlier_life() {
    let folder = Folder::new();
    let mut server = member(&folder, OFTEN);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    server.kill();
    let before = files(&folder, "*.db").await;
    server.wipe();
    server.start();
    wait_for_snapshots(&folder, 3).await;
    server.kill();
    assert!(
        before.iter().all(|it| folder.path(it).exists()),
        "{before:?}"
    );
    assert_eq!(
        choices(&folder).await,
        [
            "revision 1 with 0 keys and 0 leases",
            "revision 2 with 1 keys and 0 leases"
        ]
    );
}

#[tokio::test]
async fn a_rolled_back_member_forks_even_if_its_keys_become_the_same() {
    let folder = Folder::new();
    let mut server = member(&folder, OFTEN);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    server.kill();
    let data = server.data_dir().display().to_string();
    folder.run("cp".as_ref(), &format!("-a {data} copy")).await;
    server.start();
    grant(&server, 7, 600).await;
    put_and_back_up(&folder, &server, "b").await;
    server.kill();
    server.wipe();
    folder.run("cp".as_ref(), &format!("-a copy {data}")).await;
    server.start();
    fill(&server, "b", 1, 1, 0).await;
    compact(&server, 3).await;
    wait_for_snapshots(&folder, 3).await;
    server.kill();
    assert_eq!(
        choices(&folder).await,
        [
            "revision 3 with 2 keys and 0 leases",
            "revision 3 with 2 keys and 1 leases"
        ]
    );
}

#[tokio::test]
async fn restarts_and_compactions_keep_the_series_and_a_forced_cluster_does_not() {
    let folder = Folder::new();
    let url = format!("--backup-url={}", folder.path("b").display());
    let mut server = member(&folder, OFTEN);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    server.kill();
    let before = files(&folder, "*.db").await;
    server.set_extra_flags(&["--snapshot-count=2"]);
    server.start();
    fill(&server, "b", 100, 1, 0).await;
    compact(&server, 102).await;
    server.stop();
    server.set_extra_flags(&[&url, OFTEN[0], OFTEN[1]]);
    server.start();
    wait_for_snapshots(&folder, 2).await;
    server.kill();
    assert!(
        !before.iter().any(|it| folder.path(it).exists()),
        "{before:?}"
    );
    assert!(
        restore(&folder, "")
            .await
            .contains("restored revision 102 ")
    );

    server.set_extra_flags(&[&url, OFTEN[0], OFTEN[1], "--force-new-cluster"]);
    server.start();
    put_and_back_up(&folder, &server, "c").await;
    server.kill();
    assert_eq!(choices(&folder).await.len(), 2);
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn a_restore_to_a_revision_has_the_last_users_of_that_revision() {
    let folder = Folder::new();
    let mut server = member(&folder, &[CHANGES, "--bcrypt-cost=4"]);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    assert!(
        restore(&folder, "--to-revision 2")
            .await
            .contains("auth is disabled")
    );
    folder
        .etcdctl(&server, "", "user add root:secret; auth enable")
        .await;
    eventually("a backup with auth", async || {
        let output = restore(&folder, "").await;
        output
            .contains("auth is enabled")
            .then_some(())
            .ok_or(output)
    })
    .await;
    folder.etcdctl(&server, "root:secret", "del a0").await;
    eventually("a backup of the delete", async || {
        let output = restore(&folder, "").await;
        output
            .contains("restored revision 3 ")
            .then_some(())
            .ok_or(output)
    })
    .await;
    let restored = folder.restored("b --to-revision 2").await;
    let denied = put(&restored.connect().await, "b".into(), 1, 0).await;
    assert_eq!(
        denied.unwrap_err().message(),
        "etcdserver: user name is empty"
    );
}

#[tokio::test]
async fn a_backup_from_the_future_delays_and_misdates_no_other() {
    let folder = Folder::new();
    let mut server = member(&folder, &[CHANGES]);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    server.kill();
    let early = chrono::Utc::now();
    // As if the clock had been ahead.
    for path in files(&folder, "*").await {
        let year = path.rfind('T').unwrap() - "YYYYMMDD".len();
        let later = format!("{}2400{}", &path[..year], &path[year + 4..]);
        fs::rename(folder.path(&path), folder.path(&later)).unwrap();
    }
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    let (_, metrics) = http_client::get(server.client_address(), "/metrics").await;
    let time = metrics
        .lines()
        .find_map(|it| it.strip_prefix("metastore_backup_last_success_timestamp_seconds "));
    assert!(time.unwrap().parse::<i64>().unwrap() <= chrono::Utc::now().timestamp());
    put_and_back_up(&folder, &server, "b").await;
    let restored = restore(&folder, &format!("--to-time {:?}", chrono::Utc::now())).await;
    assert!(restored.contains("restored revision 3 "), "{restored}");
    folder.fails(
        &format!("snapshot restore b --to-time {early:?}"),
        "in the future",
    );
}

#[tokio::test]
async fn a_snapshot_that_was_not_verified_does_not_count() {
    let folder = Folder::new();
    let mut server = member(&folder, &[]);
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    server.kill();
    // As if the process had died after a bad upload.
    for marker in files(&folder, "*.verified").await {
        fs::remove_file(folder.path(&marker)).unwrap();
    }
    fs::write(folder.path(&files(&folder, "*.db").await[0]), "damaged").unwrap();
    folder.fails("snapshot list b", "not a folder with backups");
    server.start();
    wait_for_metric(&server, "metastore_backup_last_success").await;
    folder.metastore("snapshot list b --verify").await;
}

#[tokio::test]
async fn only_the_owner_can_read_backups_and_snapshots() {
    let folder = Folder::new();
    let mut server = member(&folder, &[CHANGES]);
    server.start();
    put_and_back_up(&folder, &server, "a").await;
    folder.save(&server, "now.db").await;
    server.kill();
    let modes = folder
        .run("find".as_ref(), r"b now.db -printf %y%m\n")
        .await;
    assert_eq!(BTreeSet::from_iter(modes.lines()), ["d700", "f600"].into());
}
