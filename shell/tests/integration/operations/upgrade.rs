//! Data directories from every cluster version must still open. `data/make.sh` creates such an archive with the binary
//! of a release.

use std::process::Command;

use metastore_core::state::cluster::VERSION;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::{JsonClient, bytes, key};
use metastore_test_support::server_process::{ServerProcess, run_to_exit};
use serde_json::{Value, json};

use super::at_root;

fn with_data_of(version: u32) -> ServerProcess {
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
    for version in 0..=VERSION {
        let mut server = with_data_of(version);
        let hash = std::fs::read(server.data_dir().with_file_name("hash.json")).unwrap();
        server.spawn();
        server.wait_until_ready();
        let mut client = JsonClient::new(&server.client_url());
        if version >= 1 {
            client.call("Range", key("a")).await.unwrap_err();
            client = client.log_in("root").await;
            assert_eq!(
                client.ok("Alarm", json!({})).await["alarms"][0]["memberID"],
                "7"
            );
        }
        if version >= 2 {
            let quotas = client.ok("SetQuotas", json!({})).await;
            assert_eq!(quotas["prefixes"][0]["allowed_bytes"], "1000000");
            assert_eq!(quotas["users"][0]["user"], "app");
        }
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
        if version < VERSION {
            let message = format!("the cluster version is now {VERSION}");
            super::logged(&server, &[&message]).await;
        }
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
