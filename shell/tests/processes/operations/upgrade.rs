//! Data directories from release 0.2.0 and later must still open. `data/make.sh` creates such an archive with the binary
//! of a release.

use std::process::Command;

use metastore_core::state::cluster::{OLDEST_VERSION, VERSION};
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use metastore_test_support::server_process::{ServerProcess, program_under_test, run_to_exit};
use serde_json::{Value, json};

use super::at_root;

/// `version` is the name of an archive.
fn with_data_of(version: impl std::fmt::Display) -> ServerProcess {
    let server = ServerProcess::metastore(&[]);
    let (archive, folder) = (
        at_root(&format!("shell/tests/data/version-{version}.tar.gz")),
        server.data_dir().with_file_name(""),
    );
    let unpacked = run_to_exit(
        Command::new("tar")
            .arg("-xzf")
            .arg(archive)
            .current_dir(&folder),
    );
    assert!(unpacked.status.success(), "{unpacked:?}");
    server
}

#[tokio::test]
async fn the_data_directory_of_each_version_opens_with_the_state_that_it_had() {
    // The log of the first archive still has entries of version 2, which follow other rules.
    let current = (OLDEST_VERSION..=VERSION).map(|it| it.to_string());
    for version in ["2-to-6".to_owned()].into_iter().chain(current) {
        let mut server = with_data_of(&version);
        let hash = std::fs::read(server.data_dir().with_file_name("hash.json")).unwrap();
        server.spawn();
        server.wait_until_ready();
        let mut client = JsonClient::new(&server.client_url());
        client.call("Range", key("a")).await.unwrap_err();
        client = client.log_in("root").await;
        assert_eq!(
            client.ok("Alarm", json!({})).await["alarms"][0]["memberID"],
            "7"
        );
        let quotas = client.ok("SetQuotas", json!({})).await;
        assert_eq!(quotas["prefixes"][0]["allowed_bytes"], "1000000");
        assert_eq!(quotas["users"][0]["user"], "app");
        let before: Value = serde_json::from_slice(&hash).unwrap();
        assert_eq!(
            client.ok("HashKV", json!({})).await["hash"]
                .as_u64()
                .unwrap(),
            before[0]["HashKV"]["hash"]
        );
        let lease = client.ok("Range", key("leased")).await["kvs"][0]["lease"].take();
        assert_eq!(
            client
                .ok("LeaseTimeToLive", json!({"ID": lease, "keys": true}))
                .await["keys"][0],
            bytes("leased")
        );
        client.ok("RoleAdd", json!({"name": "new"})).await;
        assert!(
            get(server.client_address(), "/metrics")
                .await
                .1
                .contains(&format!("metastore_cluster_version {VERSION}\n"))
        );
        if version != VERSION.to_string() {
            let message = format!("the cluster version is now {VERSION}");
            super::logged(&server, &[&message]).await;
        }
    }
}

#[test]
fn the_data_of_a_release_before_0_2_0_is_refused_unchanged() {
    for version in [0, 2, 5] {
        let mut server = with_data_of(version);
        let folder = server.data_dir().to_owned();
        let files = || {
            let mut find = Command::new("find");
            run_to_exit(find.arg(&folder).args(["-printf", "%p %s %T@\n"])).stdout
        };
        let before = files();
        let log = server.run_to_error().stderr;
        assert!(
            log.contains("Run release 0.2.0 on all members first"),
            "{log}"
        );
        let mut check = Command::new(program_under_test());
        let checked = run_to_exit(check.arg("check").arg(&folder));
        assert!(checked.stderr.contains("before 0.2.0"), "{checked:?}");
        assert_eq!(files(), before);
    }
}

/// The archive is of a build in which only `VERSION` was changed.
#[test]
fn the_data_of_a_newer_version_is_not_served() {
    let log = with_data_of(999).run_to_error().stderr;
    assert!(log.contains("the cluster has version 999"), "{log}");
    assert!(log.contains("upgrade this member"), "{log}");
    assert!(!log.contains("ready to serve"), "{log}");
}
