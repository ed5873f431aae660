//! Checks `metastore status` in both directions: it calls a cluster without faults healthy, and names a lasting fault.

use std::fs;
use std::time::Duration;

use metastore_test_support::eventually::within;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::harness::cluster::Cluster;
use crate::harness::{RECOVERY_LIMIT, metastore};

/// What a member logs for trouble that no fault of this test causes.
const FALSE_CAUSES: [&str; 4] = [
    "were deleted or moved",
    "cannot be written",
    "is full, apart",
    "has outgrown",
];

/// Moves the data directory of one member away and back, in a cluster whose other faults have ended.
pub(super) async fn check_status(cluster: &Cluster, index: usize) {
    for log in cluster.all().map(|it| cluster.member(it).stderr()) {
        let is_false = |line: &&str| FALSE_CAUSES.iter().any(|it| line.contains(it));
        assert_eq!(log.lines().find(is_false), None, "there was no such fault");
    }
    wait_for_status(cluster, None).await;
    let problem = format!(
        "Files of {} were deleted or moved",
        cluster.member(index).name()
    );
    let data = cluster.member(index).data_dir();
    let moved = data.with_file_name("moved");
    fs::rename(&data, &moved).unwrap();
    wait_for_status(cluster, Some(&problem)).await;
    fs::rename(&moved, &data).unwrap();
    wait_for_status(cluster, None).await;
}

/// Waits until the command names the problem and fails, or until it succeeds if there is none.
async fn wait_for_status(cluster: &Cluster, problem: Option<&str>) {
    let url = cluster.member(0).client_url();
    within(
        RECOVERY_LIMIT,
        problem.unwrap_or("no problem"),
        async || {
            let arguments = format!("status -w json --endpoints={url}");
            let output = spawn_blocking(move || metastore(&arguments)).await.unwrap();
            let is_named = problem.is_none_or(|it| output.stdout.contains(it));
            if is_named && output.status.success() == problem.is_none() {
                return Ok(());
            }
            sleep(Duration::from_millis(250)).await;
            Err(format!("{output:?}"))
        },
    )
    .await;
}
