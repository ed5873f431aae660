//! `kill -9` at random moments under load: no acknowledged write is lost, and no write is half done.
//!
//! `METASTORE_TEST_CRASHES` sets the number of kills, and `METASTORE_TEST_SEED` their times. The same seed does not
//! give the same run.

mod acknowledged_writes;
mod damage;
mod load;

use std::{fs, thread, time::Duration};

use acknowledged_writes::AcknowledgedWrites;
use metastore_proto::etcdserverpb::CompactionRequest;
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    random::{Random, number_from_environment, seed_of_this_run},
    server_process::ServerProcess,
};

#[test]
fn a_killed_server_keeps_every_acknowledged_write() {
    let rounds = number_from_environment("METASTORE_TEST_CRASHES").unwrap_or(ROUNDS);
    let seed = seed_of_this_run();
    println!("a_killed_server_keeps_every_acknowledged_write: seed {seed}, {rounds} rounds");
    let mut random = Random::seeded(seed);
    let mut server = ServerProcess::metastore(&FLAGS);
    let mut writes = AcknowledgedWrites::default();
    let mut survived = 0;
    server.start();
    with_connection(&server, async |connection| {
        load::open_accounts(connection, &mut writes).await;
    });
    for round in 1..=rounds {
        let load_time = Duration::from_millis(random.below(390) + 10);
        load::run_until_killed(
            &mut server,
            &mut writes,
            &mut random,
            round,
            load_time,
            || (),
        );
        // Kills during recovery. There is no load, so nothing may change.
        while random.percent(30) {
            server.spawn();
            thread::sleep(Duration::from_micros(random.below(60_000)));
            server.kill();
        }
        server.start();
        with_connection(&server, async |connection| {
            writes.check_and_adopt(connection, &mut random).await;
        });
        survived += 1;
        println!(
            "round {round}: killed after {load_time:?}; {}",
            writes.summary()
        );
    }
    assert!(
        writes.acknowledged() > rounds * ACKNOWLEDGED_PER_ROUND_MIN,
        "hardly anything was acknowledged between the kills, so this run proves little"
    );
    let snapshots = server.data_dir().join("member/snap");
    let made = fs::read_dir(&snapshots).is_ok_and(|mut entries| entries.next().is_some());
    assert!(
        made || writes.bytes_acknowledged < LOG_BYTES_THAT_MAKE_A_SNAPSHOT,
        "no snapshot in {} after {}",
        snapshots.display(),
        writes.summary()
    );
    println!("{survived} kills survived");
}

#[test]
fn a_stopped_server_ends_by_the_signal_and_keeps_its_state() {
    let mut random = Random::seeded(1);
    let mut server = ServerProcess::metastore(&FLAGS);
    let mut writes = AcknowledgedWrites::default();
    server.start();
    with_connection(&server, async |connection| {
        load::open_accounts(connection, &mut writes).await;
    });
    let status = server.stop();
    assert_eq!(
        std::os::unix::process::ExitStatusExt::signal(&status),
        Some(libc::SIGTERM),
        "a graceful stop ends with the signal that stopped it, not with {status}"
    );
    server.start();
    with_connection(&server, async |connection| {
        writes.check_and_adopt(connection, &mut random).await;
    });
}

#[test]
fn the_first_possible_compactions_survive_a_kill() {
    let mut server = ServerProcess::metastore(&FLAGS);
    let (mut writes, mut random) = (AcknowledgedWrites::default(), Random::seeded(1));
    server.start();
    with_connection(&server, async |connection| {
        load::open_accounts(connection, &mut writes).await;
    });
    for revision in 1..=3 {
        with_connection(&server, async |connection| {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            connection.kv.compact(request).await.expect("a compaction");
        });
        (writes.compaction_tried, writes.compacted) = (revision, revision);
        server.kill();
        server.start();
        with_connection(&server, async |connection| {
            writes.check_and_adopt(connection, &mut random).await;
        });
    }
}

/// Runs `test` with a new connection to a ready server.
fn with_connection<T>(server: &ServerProcess, test: impl AsyncFnOnce(&mut Connection) -> T) -> T {
    single_threaded_runtime().block_on(async {
        let mut connection = server.connect().await;
        test(&mut connection).await
    })
}

/// Short elections make a round mostly load. Frequent snapshots make kills hit them.
const FLAGS: [&str; 3] = [
    "--snapshot-count=500",
    "--heartbeat-interval=20",
    "--election-timeout=200",
];
/// Well above the 64 MiB of log after which a checkpoint is due.
const LOG_BYTES_THAT_MAKE_A_SNAPSHOT: u64 = 4 * (64 << 20);
const ROUNDS: u64 = 5;
const ACKNOWLEDGED_PER_ROUND_MIN: u64 = 5;
