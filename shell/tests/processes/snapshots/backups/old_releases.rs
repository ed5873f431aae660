//! What releases before 0.4 have left behind: their snapshots and backups are restored, and their data directories are refused.
//! `data/make.sh` creates the archives.

use metastore_test_support::json_client::JsonClient;
use serde_json::json;

use super::*;

const RELEASES: [&str; 2] = ["0.2.0", "0.3.0"];

async fn files_of(release: &str) -> Folder {
    let folder = Folder::new();
    let archive = format!(
        "{}/../tests/data/release-{release}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    folder.run("tar".as_ref(), &format!("-xf {archive}")).await;
    folder
}

/// The name, size and times of every file and folder in `data`. Any write changes them.
async fn listing(folder: &Folder) -> String {
    folder
        .run("find".as_ref(), "data -printf %p,%s,%T@,%C@\\n")
        .await
}

#[tokio::test]
async fn an_old_data_directory_is_refused_unchanged_by_members_and_commands() {
    const ADVICE: &str = "run the old release on all members, stop the clients that write";
    for release in RELEASES {
        let folder = files_of(release).await;
        let before = listing(&folder).await;
        let data_dir = format!("--data-dir={}", folder.path("data").display());
        for state in ["new", "existing", "auto"] {
            for flag in [
                "--force-new-cluster=false",
                "--force-new-cluster",
                "--peer-auto-tls",
                "--check-config",
            ] {
                // That pair is refused with the other flags, before any file is read.
                if (state, flag) == ("auto", "--force-new-cluster") {
                    continue;
                }
                let mut server = ServerProcess::metastore(&[&data_dir, flag]);
                server.set_cluster(&format!("{}={}", server.name(), server.peer_url()), state);
                let log = server.run_to_error().stderr;
                assert!(log.contains(ADVICE), "{release}, {state}, {flag}: {log}");
            }
        }
        for command in [
            "check data",
            "snapshot export data file",
            "snapshot restore b --data-dir data",
        ] {
            folder.fails(command, ADVICE);
        }
        if release == "0.3.0" {
            folder.fails("check data/member", ADVICE);
        }
        assert_eq!(listing(&folder).await, before, "{release}");
    }
}

#[tokio::test]
async fn an_old_series_is_restored_with_its_changes_or_not_at_all() {
    for release in RELEASES {
        let folder = files_of(release).await;
        let restored = restore(&folder, "").await;
        assert!(restored.contains("revision 4 with 3 keys"), "{restored}");
        let restored = restore(&folder, "--to-revision 3").await;
        assert!(restored.contains("revision 3 with 2 keys"), "{restored}");

        let changes = files(&folder, "*.changes").await.pop().unwrap();
        let mut bytes = fs::read(folder.path(&changes)).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(folder.path(&changes), bytes).unwrap();
        folder.fails(
            "snapshot restore b --data-dir new",
            "which loses the later writes",
        );
        assert!(!folder.path("new/member").exists());
    }
}

#[tokio::test]
async fn old_snapshots_are_restored() {
    let folder = files_of("0.2.0").await;
    let server = folder.restored(&files(&folder, "*.db").await[0]).await;
    assert_eq!(hash(&server, 0).await.0, 1);

    let folder = files_of("0.3.0").await;
    let full_backup = &files(&folder, "*.db").await[0];
    for (file, revision) in [(full_backup.as_str(), 3), ("snapshot", 4)] {
        let server = folder.restored(file).await;
        assert_eq!(hash(&server, 0).await.0, revision);
        let value = metastore_test_support::cluster::get(&server, "a", false).await;
        assert_eq!(value.unwrap(), Some(format!("{:01000}", 7)));
        let client = JsonClient::new(&server.client_url());
        let lease = client
            .ok("LeaseTimeToLive", json!({"ID": 7, "keys": true}))
            .await;
        assert_eq!(lease["keys"], json!(["Yg=="]));
        assert_eq!(
            client.ok("UserList", json!({})).await["users"],
            json!(["app"])
        );
        let quotas = client.ok("SetQuotas", json!({})).await;
        assert_eq!(quotas["prefixes"][0]["allowed_bytes"], "1000000");
    }
}
