//! `kill -9` at random moments under load: no acknowledged write is lost, and no write is half done.
//!
//! `METASTORE_TEST_CRASHES` sets the number of kills.

mod damage;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_test_support::random::number_from_environment;
use metastore_test_support::server_process::{ServerProcess, copy_directory};
use tokio::time::sleep;

use crate::harness::history::History;
use crate::harness::{load, random};

/// Short elections make a round mostly load. Frequent snapshots make kills hit them.
const FLAGS: [&str; 3] = [
    "--snapshot-count=500",
    "--heartbeat-interval=20",
    "--election-timeout=200",
];
/// This is well above the 64 MiB of WAL after which a checkpoint is due.
const BYTES_THAT_MAKE_A_SNAPSHOT: usize = 4 * (64 << 20);

/// A running server with a few writes.
async fn server_with_writes(flags: &[&str]) -> (ServerProcess, History) {
    let mut server = ServerProcess::metastore(flags);
    server.start();
    let history = load::first_writes(&server, &mut random()).await;
    (server, history)
}

#[tokio::test]
async fn a_killed_server_keeps_every_acknowledged_write() {
    let rounds = number_from_environment("METASTORE_TEST_CRASHES").unwrap_or(5);
    let ((mut server, mut history), mut random) = (server_with_writes(&FLAGS).await, random());
    for round in 1..=rounds {
        let time = Duration::from_millis(10 + random.below(390));
        load::until_killed(&history, &mut server, (round, time), || {}).await;
        // These kills hit the recovery. There is no load, so nothing may change.
        while random.percent(30) {
            server.spawn();
            sleep(Duration::from_micros(random.below(60_000))).await;
            server.kill();
        }
        server.start();
        history.check_after_restart().await;
        println!("round {round}, after {time:?}: {}", history.summary());
    }
    assert!(
        history.acknowledged.get() > 5 * rounds,
        "this proves little"
    );
    let snapshots = fs::read_dir(server.data_dir().join("member/snap"));
    let has_snapshot = snapshots.is_ok_and(|mut it| it.next().is_some());
    assert!(has_snapshot || history.acknowledged_bytes.get() < BYTES_THAT_MAKE_A_SNAPSHOT);
    println!("{rounds} kills survived");
}

#[tokio::test]
async fn a_stopped_server_ends_by_the_signal_and_keeps_its_state() {
    let (mut server, mut history) = server_with_writes(&FLAGS).await;
    assert_eq!(server.stop().signal(), Some(libc::SIGTERM));
    server.start();
    history.check_after_restart().await;
}

#[tokio::test]
async fn the_first_possible_compactions_survive_a_kill() {
    let (mut server, mut history) = server_with_writes(&FLAGS).await;
    for revision in 1..=3 {
        let physical = false;
        let ending = history
            .probe()
            .expect(Op::Compact { revision, physical })
            .await;
        assert!(matches!(ending, Ending::Wrote(_)), "{ending}");
        server.kill();
        server.start();
        history.check_after_restart().await;
    }
}

/// The server gets an older copy of its directory, which lacks exactly one write.
#[tokio::test]
async fn the_checkers_find_a_lost_write() {
    let (mut server, mut history) = server_with_writes(&FLAGS).await;
    let copy = tempfile::tempdir().unwrap();
    server.kill();
    copy_directory(&server.data_dir(), copy.path());
    server.start();
    let put = Op::put(b"lost".to_vec(), b"value".to_vec());
    history.probe().expect(put).await;
    server.kill();
    server.wipe();
    copy_directory(copy.path(), &server.data_dir());
    server.start();
    let check = AssertUnwindSafe(history.check_after_restart()).catch_unwind();
    let message = check.await.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains("`durable` failed"), "{message}");
}
