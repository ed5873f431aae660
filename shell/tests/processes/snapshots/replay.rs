//! `--flight-recorder` and `metastore replay`.

use std::fs;
use std::path::PathBuf;

use metastore_core::flight_recorder::record_input;
use metastore_core::member::Input;
use metastore_test_support::cluster::{Cluster, get, status};
use metastore_test_support::eventually::eventually;

use super::*;

fn flag(folder: &Folder, name: &str) -> String {
    format!("--flight-recorder={}", folder.path(name).display())
}

/// The paths in a directory, sorted.
fn listed(dir: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|it| it.unwrap().path())
        .collect();
    paths.sort();
    paths
}

/// Waits until the newest recording has the present state of the server. Returns what the replay prints.
async fn replayed(folder: &Folder, ring: &str, server: &ServerProcess) -> String {
    eventually("the replay", async || {
        let (revision, hash) = hash(server, 0).await;
        let output =
            run_to_exit(&mut folder.command(&program_under_test(), &format!("replay {ring}")));
        assert!(!format!("{output:?}").contains("differs"), "{output:?}");
        let expected = [
            format!("revision    {revision}\n"),
            format!("HashKV {hash}\n"),
        ];
        match expected.iter().all(|it| output.stdout.contains(it)) {
            true => Ok(output.stdout),
            false => Err(format!("{output:?}")),
        }
    })
    .await
}

#[tokio::test]
async fn a_replay_stops_at_an_index_or_a_time_with_the_state_of_that_moment() {
    let folder = Folder::new();
    let mut server = started(&program_under_test(), &[&flag(&folder, "r")]);
    grant(&server, 7, 600).await;
    fill(&server, "a", 50, 10, 7).await;
    let index = status(&server).await.unwrap().raft_applied_index;
    // The times of a recording are exact to about a millisecond.
    let pause = || tokio::time::sleep(Duration::from_millis(100));
    pause().await;
    let (time, then) = (chrono::Utc::now(), hash(&server, 0).await);
    pause().await;
    delete_prefix(&server.connect().await, "a1").await.unwrap();
    compact(&server, 52).await;
    assert!(
        replayed(&folder, "r", &server)
            .await
            .contains("recorded results")
    );

    for (name, stop) in [
        ("i", format!("--to-index {index}")),
        ("t", format!("--to-time {time:?}")),
    ] {
        folder
            .metastore(&format!("replay r {stop} --save {name}"))
            .await;
        let restored = folder.restored(name).await;
        assert_eq!(
            (hash(&restored, 0).await, lease(&restored, 7).await),
            (then, (600, 50))
        );
    }
    folder.fails("replay r --to-index 9999", "the recording ends at entry");
    folder.fails("replay r --to-time 2020-01-01T00:00:00Z", "not recorded");
    folder.fails("replay r --save i", "name a new file");
    folder.fails(
        "replay r --to-time 2100-01-01T00:00:00Z",
        "the recording ends at entry",
    );
    folder.fails("replay .", "has no recording");
    let timeline = folder.metastore("replay r --timeline").await;
    assert!(timeline.contains("requests: 1 delete_range"), "{timeline}");

    server.kill();
    server.start();
    fill(&server, "b", 5, 10, 0).await;
    let output = replayed(&folder, "r", &server).await;
    assert!(output.contains("an earlier process") && output.contains("recorded results"));
    assert_eq!(folder.run("stat".as_ref(), "-c %a r").await, "700\n");
}

#[tokio::test]
async fn a_ring_that_has_turned_keeps_two_segments_and_gives_the_state() {
    let folder = Folder::new();
    let flags = [&flag(&folder, "r"), "--flight-recorder-bytes=1048576"];
    let server = started(&program_under_test(), &flags);
    let recording = listed(&folder.path("r")).remove(0);
    eventually("a third segment", async || {
        fill(&server, "a", 10, 10_000, 0).await;
        compact(&server, hash(&server, 0).await.0).await;
        let files = listed(&recording);
        let has_turned = files.len() == 5 && !files[0].ends_with("00000001.base");
        has_turned.then_some(()).ok_or(format!("{files:?}"))
    })
    .await;
    assert!(
        replayed(&folder, "r", &server)
            .await
            .contains("does not reach back")
    );
    folder.fails("replay r --to-index 2", "the state is known from entry");
}

#[tokio::test]
async fn every_member_is_replayed_through_elections_and_a_snapshot() {
    let (folder, mut cluster) = (Folder::new(), Cluster::of(3, &[]));
    for (number, member) in cluster.members.iter_mut().enumerate() {
        let ring = flag(&folder, &format!("r{number}"));
        member.set_extra_flags(&[&ring, "--snapshot-count=20", "--snapshot-catchup-entries=5"]);
    }
    cluster.start();
    let first = cluster.leader().await;
    cluster.members[first].kill();
    cluster
        .write_through_any("elected", Duration::from_secs(60))
        .await;
    let other = &cluster.members[(first + 1) % 3];
    // The log in memory is compacted by its size, so the killed member needs a snapshot.
    for round in 0..12 {
        fill(other, &format!("k{round}/"), 60, 10_000, 0).await;
    }
    cluster.members[first].start();
    cluster
        .write_through_any("joined", Duration::from_secs(60))
        .await;
    for (number, member) in cluster.members.iter().enumerate() {
        eventually("a linearizable read", || get(member, "joined", false)).await;
        let output = replayed(&folder, &format!("r{number}"), member).await;
        assert!(output.contains("recorded results"), "{output}");
        assert!(
            number != first || output.contains("from a checkpoint"),
            "{output}"
        );
    }
}

#[tokio::test]
async fn a_replay_ends_at_a_broken_assertion_and_before_a_torn_frame() {
    let folder = Folder::new();
    let mut server = started(&program_under_test(), &[&flag(&folder, "r")]);
    replayed(&folder, "r", &server).await;
    server.stop();
    let events = listed(&folder.path("r"))[0].join("00000001.events");
    let mut bytes = fs::read(&events).unwrap();
    record_input(&mut bytes, Duration::ZERO, &Input::Tick);
    fs::write(&events, &bytes).unwrap();
    folder.fails("replay r", "time never goes backwards");
    folder.fails("replay r", "timeout\\nan assertion failed");
    fs::write(&events, &bytes[..bytes.len() - 1]).unwrap();
    fs::rename(events.parent().unwrap(), folder.path("copy")).unwrap();
    assert!(folder.metastore("replay copy").await.contains("torn"));
}
