//! One of three members runs out of disk space. It exits with an error while the others keep serving. Once space is
//! available, it restarts with all its data.

use std::time::Duration;

use metastore_test_support::{
    cluster::{Cluster, get, put},
    connection::single_threaded_runtime,
};

/// Enough for the smallest segments, to which the WAL falls back when it cannot prepare larger ones.
const FILE_SIZE_MAX: usize = 1 << 20;

/// These values fill several segments. One that fits into no file follows them.
const VALUES: usize = 40;
const VALUE_BYTES: usize = 100_000;

/// The member with the full disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Full {
    Leader,
    Follower,
}

#[test]
fn a_follower_with_a_full_disk_exits_and_the_others_go_on() {
    one_disk_is_full(Full::Follower);
}

#[test]
fn a_leader_with_a_full_disk_exits_and_another_one_leads() {
    one_disk_is_full(Full::Leader);
}

fn one_disk_is_full(which: Full) {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[0].limit_file_size(Some(FILE_SIZE_MAX as u64));
    cluster.start();
    single_threaded_runtime().block_on(async {
        lead(&cluster, which == Full::Leader).await;
        let healthy = [1, 2];
        let mut acknowledged = Vec::new();
        let sizes = [VALUE_BYTES; VALUES].into_iter().chain([FILE_SIZE_MAX]);
        for (number, bytes) in sizes.enumerate() {
            if !cluster.members[0].is_running() {
                break;
            }
            let key = format!("k{number}");
            // A put without a response may be committed or not, so it is not checked.
            if put(&cluster.members[1 + number % 2], &key, &"v".repeat(bytes))
                .await
                .is_ok()
            {
                acknowledged.push(key);
            }
        }
        let status = cluster.members[0].wait_for_exit();
        assert_eq!(status.code(), Some(1), "{}", cluster.members[0].stderr());
        let log = cluster.members[0].stderr();
        let error_line = log.lines().find(|line| line.starts_with("metastore: "));
        let error_line = error_line.unwrap_or_else(|| panic!("no error in {log}"));
        assert!(error_line.contains("ulimit -f"), "{error_line}");
        assert!(error_line.contains("/wal"), "{error_line}");

        cluster
            .write_through_any_of(&healthy, "after", Duration::from_secs(5))
            .await;
        acknowledged.push("after".to_owned());
        // The first segment has room for at least this many.
        assert!(acknowledged.len() >= 5, "{acknowledged:?}");

        cluster.members[0].limit_file_size(None);
        cluster.members[0].start();
        for key in &acknowledged {
            for member in &cluster.members {
                let found = get(member, key, false).await;
                assert!(matches!(found, Ok(Some(_))), "{key}: {found:?}");
            }
        }
    });
}

/// Makes the first member the leader, or another one.
async fn lead(cluster: &Cluster, first: bool) {
    let leader = cluster.leader().await;
    if (leader == 0) == first {
        return;
    }
    cluster.move_leader(leader, usize::from(!first)).await;
}
