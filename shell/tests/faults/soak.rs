//! `cargo x soak`: three self-managed members run for hours with TLS, backups and a fault in each period.
//!
//! A restart would hide a leak, so the first member never exits, and it leads between the faults. Hours of history
//! would not fit in memory, so the load pauses after each period while its history is checked and discarded.

mod load;
mod usage;

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::time::Duration;

use age::secrecy::ExposeSecret;
use futures_util::future::join_all;
use metastore_checkers::model::OPEN;
use metastore_test_support::certificates::Authority;
use metastore_test_support::eventually::eventually;
use metastore_test_support::random::{Random, number_from_environment};
use metastore_test_support::server_process::ServerProcess;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

use self::load::{Load, OUTAGE_MAX};
use self::usage::Usage;
use crate::harness::cluster::Cluster;
use crate::harness::fault::Fault::{self, *};
use crate::harness::history::{History, read_at};
use crate::harness::{random, snapshot, watchers};

#[rustfmt::skip]
const FAULTS: [Fault; 10] = [
    KillLeader, Pause, ReplaceDisk, Partition, KillFollower, Delay, GrowAndShrink, DropIncoming, KillQuorum, Resets,
];

/// A run of less than two hours has shorter periods, so that it still has 60.
const PERIOD_MAX: Duration = Duration::from_secs(120);
const SAMPLES_PER_PERIOD: u32 = 6;

/// Writes per second during the first round of the faults, and afterwards.
const RATES: [u32; 2] = [50, 150];

#[tokio::test]
#[ignore = "takes two hours; `cargo x soak` runs it"]
async fn nothing_is_lost_and_nothing_keeps_growing() {
    let minutes = number_from_environment("METASTORE_TEST_MINUTES").unwrap_or(120);
    assert!(minutes >= 10, "the faults need at least ten minutes");
    let (duration, mut random) = (Duration::from_secs(minutes * 60), random());
    let period = PERIOD_MAX.min(duration / 60);
    let (folder, authority) = (tempfile::tempdir().unwrap(), Authority::new("soak"));
    let cluster = start(folder.path(), &authority, period).await;
    let mut usage = Usage::new(folder.path().join("backups"));
    println!("the chart is {}", usage.chart.display());

    let history = &History::new(cluster.endpoints(), &mut random);
    let (load, received) = (Load::new(period * 5 / 2), [1; 3].map(Cell::new));
    let watching = (0..3).map(|it| watchers::follow_member(history, it, &received[it], OUTAGE_MAX));
    let (began, numbers) = (
        Instant::now(),
        (0..).take_while(|it| period * *it < duration),
    );
    let periods = async {
        for (number, fault) in numbers.zip(FAULTS.into_iter().cycle()) {
            let rate = RATES[usize::from(number as usize >= FAULTS.len())];
            let faults = async {
                inject(fault, &cluster, &mut random).await;
                if fault == KillLeader && number > 0 {
                    prune(folder.path(), &authority, &cluster).await;
                }
                for sample in 1..=SAMPLES_PER_PERIOD {
                    sleep_until(began + period * number + period * sample / SAMPLES_PER_PERIOD)
                        .await;
                    usage.sample(began.elapsed(), &cluster);
                }
            };
            // The future is too large for the stack of a debug build.
            load.run(history, rate, Box::pin(faults)).await;
            check_period(history, &received).await;
            println!(
                "{:.0?}, after {fault:?}: {}",
                began.elapsed(),
                history.summary()
            );
        }
    };
    tokio::select! {
        () = Box::pin(periods) => {}
        _ = join_all(watching) => {}
    }
    // A store that refuses most writes would pass every other check.
    let writes = history.last_revision().cast_unsigned();
    assert!(writes > u64::from(RATES[1]) * duration.as_secs() / 2);
    check_backup(folder.path(), &cluster, history).await;
    assert_eq!(usage.growing(), [""; 0], "these keep growing");
}

async fn check_period(history: &History, received: &[Cell<i64>]) {
    history.catch_up().await;
    eventually("every member's watcher has every write", async || {
        let is_complete = received
            .iter()
            .all(|it| it.get() == history.last_revision());
        is_complete.then_some(()).ok_or(format!("{received:?}"))
    })
    .await;
    history.check();
    history.forget();
}

/// Just after a fault, an election may come in between, so the transfer is repeated.
async fn make_leader(cluster: &Cluster, index: usize) {
    eventually("a transfer", async || cluster.transfer_to(index).await).await;
}

/// Injects a fault so that the first member is never killed, and leads afterwards.
async fn inject(fault: Fault, cluster: &Cluster, random: &mut Random) {
    let leader = usize::from(matches!(fault, KillLeader | KillQuorum | ReplaceDisk));
    make_leader(cluster, leader).await;
    let time = Duration::from_millis(500 + random.below(2000));
    fault
        .inject(cluster, [leader, leader + 1], time, random)
        .await;
    cluster.wait_for_voters().await;
    make_leader(cluster, 0).await;
}

async fn start(folder: &Path, authority: &Authority, period: Duration) -> Cluster {
    let identity = age::pq::Identity::generate();
    fs::write(
        folder.join("identity"),
        identity.to_string().expose_secret(),
    )
    .unwrap();
    fs::write(folder.join("recipients"), identity.to_public().to_string()).unwrap();
    let flags = [
        &format!("--backup-url={}/backups", folder.display()),
        &format!("--backup-recipients-file={}/recipients", folder.display()),
        &format!("--backup-interval={}s", period.as_secs() * 5),
        "--backup-changes-interval=1s",
        "--backup-retention=2",
    ];
    let cluster = Cluster::self_managed(&flags, Some(authority));
    cluster.resize(3).await;
    cluster
}

/// Runs a `metastore snapshot` command on the backups.
async fn on_backups(folder: &Path, command: &str, flags: &str) {
    let folder = folder.display();
    let arguments = format!("{command} {folder}/backups --identity-file {folder}/identity {flags}");
    let output = spawn_blocking(move || snapshot(&arguments)).await;
    output.unwrap().unwrap();
}

/// Without this, the backups of each replaced member would stay.
async fn prune(folder: &Path, authority: &Authority, cluster: &Cluster) {
    let [ca, cert, key] = ["ca.crt", "server.crt", "server.key"].map(|it| authority.path(it));
    let url = cluster.member(0).client_url();
    let access = format!("--endpoints {url} --cacert {ca} --cert {cert} --key {key}");
    on_backups(folder, "prune", &format!("--older-than 1s --yes {access}")).await;
}

/// Loses the whole cluster, and expects every write in its backups.
async fn check_backup(folder: &Path, cluster: &Cluster, history: &History) {
    sleep(Duration::from_secs(20)).await;
    cluster.kill(cluster.all());
    let mut restored = ServerProcess::metastore(&[]);
    let target = format!("--data-dir {}", restored.data_dir().display());
    on_backups(folder, "restore", &target).await;
    restored.start();
    let revision = history.last_revision();
    let all = read_at(vec![0], OPEN.to_vec(), revision).range().unwrap();
    let found = restored
        .connect()
        .await
        .kv
        .range(all)
        .await
        .unwrap()
        .into_inner()
        .kvs;
    let expected = history.revisions.borrow().keys(revision).unwrap();
    assert!(
        found.iter().eq(expected.values().map(|it| &**it)),
        "the backup differs"
    );
    println!("restored {} keys from the backups", found.len());
}
