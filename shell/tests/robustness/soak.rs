//! `cargo x soak`: three self-managed members run for hours with TLS, backups and a fault in each period.
//!
//! A restart would hide a leak, so the first member never exits, and it leads between the faults.

mod ledger;
mod load;
mod usage;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, thread};

use age::secrecy::ExposeSecret;
use metastore_test_support::certificates::Authority;
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use metastore_test_support::server_process::{ServerProcess, program_under_test, run_to_exit};
use tokio::time::{Instant, sleep, sleep_until};

use self::ledger::Ledger;
use self::usage::Usage;
use crate::faults::Fault::{self, *};
use crate::members::Members;

#[rustfmt::skip]
const FAULTS: [Fault; 10] = [
    KillLeader, Pause, ReplaceDisk, Partition, KillFollower, Delay, GrowAndShrink, OneWayPartition, KillQuorum, Resets,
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
    let (duration, seed) = (Duration::from_secs(minutes * 60), seed_of_this_run());
    let period = PERIOD_MAX.min(duration / 60);
    let (folder, authority) = (tempfile::tempdir().unwrap(), Authority::new("soak"));
    let mut members = start(folder.path(), &authority, period).await;
    let mut usage = Usage::new(folder.path().join("backups"));
    println!("seed {seed}; the chart is {}", usage.chart.display());

    let rate = Arc::new(AtomicU32::new(RATES[0]));
    let endpoints = Vec::from_iter(members.cluster.members[..3].iter().map(|it| it.endpoint()));
    let load = load::Load::new(endpoints, Arc::clone(&rate), period);
    // Some faults block their thread.
    let load = thread::spawn(move || single_threaded_runtime().block_on(load.run(seed)));
    let (began, mut random) = (Instant::now(), Random::seeded(seed));
    let periods = (0..).take_while(|it| period * *it < duration && !load.is_finished());
    for (number, fault) in periods.zip(FAULTS.into_iter().cycle()) {
        let is_first_round = (number as usize) < FAULTS.len();
        rate.store(RATES[usize::from(!is_first_round)], Ordering::Relaxed);
        members.lead(0).await;
        for sample in 1..=SAMPLES_PER_PERIOD {
            sleep_until(began + period * number + period * sample / SAMPLES_PER_PERIOD).await;
            usage.sample(began.elapsed(), &members.cluster.members[..3]);
        }
        println!("after {} s: {fault:?}", began.elapsed().as_secs());
        let is_kill = matches!(fault, KillLeader | KillQuorum | ReplaceDisk);
        let leader = usize::from(is_kill);
        members.lead(leader).await;
        fault.inject(&mut members, leader, &mut random).await;
        members.wait_for_voters().await;
        if matches!(fault, KillLeader) && number > 0 {
            prune(folder.path(), &authority, &members.cluster.members[0]);
        }
    }
    rate.store(0, Ordering::Relaxed);
    let ledger = load.join().expect("the clients have found no fault");
    println!("{ledger}");
    // A store that refuses most writes would pass every other check.
    assert!(ledger.writes > u64::from(RATES[1]) * duration.as_secs() / 2);
    check_backup(folder.path(), &mut members, &ledger).await;
    assert_eq!(usage.growing(), [""; 0], "these keep growing");
}

async fn start(folder: &Path, authority: &Authority, period: Duration) -> Members {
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
    let mut members = Members::new(folder, &flags, Some(authority));
    members.resize(3).await;
    members
}

fn snapshot_command(folder: &Path, arguments: &str) {
    let output = run_to_exit(
        Command::new(program_under_test())
            .current_dir(folder)
            .args(format!("snapshot {arguments} --identity-file identity").split(' ')),
    );
    assert!(output.status.success(), "{output:?}");
}

/// Without this, the backups of each replaced member would stay.
fn prune(folder: &Path, authority: &Authority, member: &ServerProcess) {
    let [ca, cert, key] = ["ca.crt", "server.crt", "server.key"].map(|it| authority.path(it));
    let url = member.client_url();
    let cluster = format!("--endpoints {url} --cacert {ca} --cert {cert} --key {key}");
    let arguments = format!("prune backups --older-than 1s --yes {cluster}");
    snapshot_command(folder, &arguments);
}

/// Loses the whole cluster, and expects every write in its backups.
async fn check_backup(folder: &Path, members: &mut Members, ledger: &Ledger) {
    sleep(Duration::from_secs(20)).await;
    members.kill(0..3);
    let mut restored = ServerProcess::metastore(&[]);
    let data = restored.data_dir().display().to_string();
    snapshot_command(folder, &format!("restore backups --data-dir {data}"));
    restored.start();
    let listed = load::list(&mut restored.connect().await, ledger.revision()).await;
    assert!(listed.unwrap() == ledger.objects, "the backup differs");
    println!("restored {} keys from the backups", ledger.objects.len());
}
