//! Upgrades and rollbacks, between this release and the imaginary next one that a debug build can act as.

use std::process::Command;

use metastore_core::state::cluster::{TEST_VERSION, TEST_VERSION_USER, VERSION};
use metastore_test_support::cluster::{Cluster, get, put};
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;
use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, program_under_test, run_to_exit,
};

const NEXT_VERSION: &str = "METASTORE_TEST_NEXT_VERSION";

fn install(member: &mut ServerProcess, version: u32) {
    member.set_variable(NEXT_VERSION, if version == VERSION { "0" } else { "1" });
}

/// Starts a stopped member with the release that has this version, and writes the key `step` through it.
async fn start_as(member: &mut ServerProcess, version: u32, step: &str) {
    install(member, version);
    member.start();
    eventually("a write", async || put(member, step, "written").await).await;
}

/// Asks for the one feature of the next release.
fn use_new_feature(member: &ServerProcess) -> ProcessOutput {
    let mut command = Command::new(program_under_test());
    command.args(["quota", "set-rate", TEST_VERSION_USER, "5", "--endpoints"]);
    run_to_exit(command.arg(member.client_url()))
}

async fn has_version(member: &ServerProcess, version: u32) -> Result<(), String> {
    let (_, metrics) = http_client::get(member.client_address(), "/metrics").await;
    let mut lines = metrics.lines();
    match lines.find_map(|it| it.strip_prefix("metastore_cluster_version ")) {
        Some(found) if found == version.to_string() => Ok(()),
        found => Err(format!("{} has the version {found:?}", member.name())),
    }
}

async fn assert_not_upgraded(members: &[ServerProcess]) {
    for member in members {
        let refused = use_new_feature(member);
        assert!(
            refused.stderr.contains("upgrade all members first"),
            "{refused:?}"
        );
        has_version(member, VERSION).await.unwrap();
    }
}

#[tokio::test]
#[cfg_attr(
    not(debug_assertions),
    ignore = "a release build cannot act as the next release"
)]
async fn a_rolling_upgrade_can_be_rolled_back_until_all_members_run_the_new_release() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    let members = &mut cluster.members;
    for (at, step) in [(0, "first"), (1, "second")] {
        members[at].stop();
        start_as(&mut members[at], TEST_VERSION, step).await;
    }
    assert_not_upgraded(members).await;

    // The last member is upgraded while the first is down for its rollback, so each has run the new release at some time.
    members[0].stop();
    members[2].stop();
    start_as(&mut members[2], TEST_VERSION, "third").await;
    assert_not_upgraded(&members[1..]).await;
    start_as(&mut members[0], VERSION, "rollback").await;
    assert_not_upgraded(members).await;

    members[0].stop();
    start_as(&mut members[0], TEST_VERSION, "last").await;
    for member in &*members {
        eventually("the new version", async || {
            has_version(member, TEST_VERSION).await
        })
        .await;
        super::logged(
            member,
            &[&format!("the cluster version is now {TEST_VERSION}")],
        )
        .await;
        let used = use_new_feature(member);
        assert!(used.status.success(), "{used:?}");
        for step in ["first", "second", "third", "rollback", "last"] {
            assert_eq!(
                get(member, step, false).await.unwrap().as_deref(),
                Some("written")
            );
        }
    }

    members[0].stop();
    install(&mut members[0], VERSION);
    let log = members[0].run_to_error().stderr;
    assert!(
        log.contains(&format!("the cluster has version {TEST_VERSION}")),
        "{log}"
    );
    assert!(log.contains("upgrade this member"), "{log}");
    assert!(!log.contains("ready to serve"), "{log}");
    start_as(&mut members[0], TEST_VERSION, "again").await;
}
