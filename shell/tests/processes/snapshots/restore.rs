//! `metastore snapshot restore` and `metastore check`.

use std::fs;
use std::time::Instant;

use metastore_proto::etcdserverpb::{AuthUserListRequest, WatchCreateRequest};
use metastore_test_support::cluster::{self, Cluster};
use metastore_test_support::eventually::eventually;
use metastore_test_support::watch_stream::{self, WatchStream};

use super::*;

/// Has `snapshot`, `db` and `hash` of that release of etcd, see `data/make-etcd.sh`.
async fn files_of_etcd(version: &str) -> Folder {
    let folder = Folder::new();
    fs::copy(
        format!(
            "{}/../tests/data/etcd-{version}.tar.gz",
            env!("CARGO_MANIFEST_DIR")
        ),
        folder.path("archive"),
    )
    .unwrap();
    folder.run("tar".as_ref(), "-xzf archive").await;
    folder
}

#[tokio::test]
async fn files_of_older_releases_of_etcd_are_restored_unchanged_and_without_their_alarm() {
    for version in ["3.5.36", "3.6.17"] {
        let folder = files_of_etcd(version).await;
        let expected = fs::read_to_string(folder.path("hash"))
            .unwrap()
            .parse()
            .unwrap();
        for (file, flag) in [("snapshot", ""), ("db", "--skip-hash-check")] {
            let before = fs::read(folder.path(file)).unwrap();
            assert!(
                folder
                    .metastore(&format!("snapshot status {file} -w json"))
                    .await
                    .contains(r#""leases":1"#)
            );
            let mut server = folder.restored(&format!("{file} {flag}")).await;
            assert!(fs::read(folder.path(file)).unwrap() == before);
            cluster::put(&server, "new", "1").await.unwrap();
            server.kill();
            server.start();
            assert_eq!(
                (hash(&server, 63).await.1, hash(&server, 0).await.0),
                (expected, 64)
            );
            assert_eq!(
                server
                    .connect()
                    .await
                    .auth
                    .user_list(AuthUserListRequest {})
                    .await
                    .unwrap()
                    .into_inner()
                    .users,
                ["root"]
            );
        }
    }
}

#[tokio::test]
async fn a_refused_restore_leaves_nothing_behind() {
    let folder = files_of_etcd("3.6.17").await;
    let mut bytes = fs::read(folder.path("snapshot")).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(folder.path("changed"), &bytes).unwrap();
    fs::write(folder.path("cut"), &bytes[..20_000]).unwrap();
    let before = fs::read_dir(&folder.0).unwrap().count();
    for (arguments, expected) in [
        ("changed", "SHA-256 at its end does not match"),
        ("cut --skip-hash-check", "truncated"),
        ("db", "add --skip-hash-check"),
        ("hash", "not a snapshot of etcd"),
        ("snapshot --to-revision 5", "has revisions 62 to 63"),
        ("snapshot --bump-revision 5", "need each other"),
        ("snapshot --data-dir .", "is not empty"),
        ("snapshot --wal-dir /proc/none", "WAL directory"),
        (
            "snapshot --initial-cluster default=http://localhost:2380,b=http://b:1",
            "--initial-cluster-token",
        ),
    ] {
        folder.fails(&format!("snapshot restore {arguments}"), expected);
        assert_eq!(
            fs::read_dir(&folder.0).unwrap().count(),
            before,
            "{arguments}"
        );
    }
}

#[tokio::test]
async fn a_failed_restore_keeps_what_was_renamed_inside_the_folder_member() {
    let folder = files_of_etcd("3.6.17").await;
    let mut server = folder.restored("snapshot").await;
    server.stop();
    let member = server.data_dir().join("member");
    let identity = fs::read(member.join("identity")).unwrap();
    for name in ["snap", "wal"] {
        fs::rename(member.join(name), member.join(name).with_extension("old")).unwrap();
    }
    let command = super::restore_command(&server, "snapshot --wal-dir /proc/none");
    folder.fails(&command, "WAL directory");
    assert!(member.join("snap.old").exists() && member.join("wal.old").exists());
    let mut files = fs::read_dir(&member).unwrap().flatten();
    assert!(files.any(|it| fs::read(it.path()).is_ok_and(|it| it == identity)));
    folder
        .restore(&program_under_test(), "snapshot", server)
        .await;
}

#[tokio::test]
async fn after_a_bump_old_watchers_have_to_list_again() {
    let folder = files_of_etcd("3.6.17").await;
    let bumped = folder
        .restored("snapshot --bump-revision 1000 --mark-compacted")
        .await;
    folder.save(&bumped, "again").await;
    for server in [folder.restored("again").await, bumped] {
        let mut to = server.connect().await;
        assert_eq!(put(&to, "a".into(), 1, 0).await.unwrap(), 1064);
        for (start_revision, expected) in [(64, (1063, 0)), (1063, (0, 1))] {
            let all = WatchCreateRequest {
                key: vec![0],
                range_end: vec![0],
                start_revision,
                ..Default::default()
            };
            let mut stream = WatchStream::open(&mut to, watch_stream::create(all))
                .await
                .unwrap();
            let mut next = async || {
                stream
                    .next((Instant::now() + Duration::from_secs(20)).into())
                    .await
                    .unwrap()
                    .unwrap()
            };
            let (_created, response) = (next().await, next().await);
            assert_eq!((response.compact_revision, response.events.len()), expected);
        }
    }
}

#[tokio::test]
async fn restored_members_form_a_new_cluster_and_join_no_other() {
    let (folder, mut cluster) = (
        Folder::new(),
        Cluster::of(3, &["--initial-cluster-token=same"]),
    );
    cluster.start();
    let arguments = format!(
        "file --initial-cluster {} --initial-cluster-token same",
        cluster.initial_cluster()
    );
    let restore = async |member: &mut ServerProcess| {
        member.kill();
        member.wipe();
        folder.metastore(&restore_command(member, &arguments)).await;
    };
    let [first, second, last] = &mut cluster.members[..] else {
        unreachable!()
    };
    cluster::put(first, "kept", "1").await.unwrap();
    folder.save(first, "file").await;
    let expected = hash(first, 0).await;
    cluster::put(last, "lost", "1").await.unwrap();
    restore(first).await;
    restore(second).await;
    first.spawn();
    second.start();
    for member in [&first, &last] {
        let is_told = async || {
            member
                .stderr()
                .find("A restore makes a new cluster")
                .ok_or(member.stderr())
        };
        eventually("both sides say what to do", is_told).await;
    }
    assert_eq!(hash(second, 0).await, expected);

    restore(last).await;
    last.start();
    cluster::put(last, "new", "1").await.unwrap();
    assert_eq!(hash(last, expected.0).await, expected);
    restore(last).await;
    assert!(
        last.run_to_error()
            .stderr
            .contains("restored from this snapshot earlier")
    );
}

#[tokio::test]
async fn a_check_names_every_damaged_file_and_changes_none() {
    let folder = files_of_etcd("3.6.17").await;
    let mut server = folder.restored("snapshot").await;
    fill(&server, "more", 5, 1, 0).await;
    let (dir, (_, expected)) = (server.data_dir(), hash(&server, 0).await);
    let check = format!("check {}", dir.display());
    folder.fails(&check, "a member is writing");
    server.kill();
    let times = async || {
        folder
            .run("ls".as_ref(), &format!("-lR --full-time {}", dir.display()))
            .await
    };
    let (before, report) = (times().await, folder.metastore(&check).await);
    assert!(
        report.contains(&format!(
            "HashKV {expected}\nkeys        20\nleases      1\n"
        )),
        "{report}"
    );
    assert_eq!(times().await, before);
    for (part, extension) in [("snap", "checkpoint"), ("wal", "wal")] {
        let paths = fs::read_dir(dir.join("member").join(part))
            .unwrap()
            .map(|it| it.unwrap().path());
        let path = paths
            .filter(|it| it.extension().is_some_and(|it| it == extension))
            .min()
            .unwrap();
        let mut bytes = fs::read(&path).unwrap();
        bytes[20] ^= 1;
        fs::write(&path, bytes).unwrap();
        folder.fails(&check, &format!("DAMAGED: {}", path.display()));
    }
}

#[tokio::test]
async fn members_share_a_cluster_id_if_their_data_and_tokens_are_equal() {
    let folder = files_of_etcd("3.6.17").await;
    let id = async |arguments: &str| {
        let cluster = "--initial-cluster default=http://localhost:2380,b=http://b:1 --initial-cluster-token t";
        let output = folder
            .metastore(&format!("snapshot restore {cluster} {arguments}"))
            .await;
        fs::remove_dir_all(folder.path("default.etcd")).unwrap();
        output.split_once("new cluster").unwrap().1.to_owned()
    };
    let first = id("snapshot").await;
    assert_eq!(id("db --skip-hash-check").await, first);
    for other in [
        "--to-revision 62",
        "--bump-revision 1 --mark-compacted",
        "--initial-cluster-token u",
    ] {
        assert_ne!(id(&format!("snapshot {other}")).await, first);
    }
}

#[tokio::test]
async fn prefix_quotas_and_rate_limits_are_restored() {
    let (folder, source) = (Folder::new(), started(&program_under_test(), &[]));
    let quota = async |server: &ServerProcess, words| {
        folder
            .metastore(&format!(
                "quota {words} --endpoints {}",
                server.client_url()
            ))
            .await
    };
    quota(&source, "set /a/ 1MiB").await;
    quota(&source, "set-rate app 5").await;
    folder.save(&source, "file").await;
    assert_eq!(
        quota(&folder.restored("file").await, "list").await,
        quota(&source, "list").await
    );
}
