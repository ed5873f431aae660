//! `cargo x robustness`: etcd's traffic, models and validators judge a cluster of real processes under faults.
//!
//! The number of a run chooses its fault and its traffic. `METASTORE_TEST_SEED` is the first number, and
//! `METASTORE_TEST_RUNS` their count. With `MUTANT` set, the test instead passes once a validator reports a violation.

mod raft_log;

use std::fs::File;
use std::time::Duration;

use metastore_proto::etcdserverpb::StatusRequest;
use metastore_test_support::cluster::status_text;
use metastore_test_support::eventually::{eventually, within};
use metastore_test_support::line_process::LineProcess;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use tokio::time::sleep;

use self::raft_log::Segments;
use crate::harness::cluster::Cluster;
use crate::harness::fault::Fault::{self, *};

#[rustfmt::skip]
const FAULTS: [Fault; 14] = [
    KillSoleMember, KillAll, KillLeader, KillFollower, Pause, Partition, DropIncoming, Delay, Resets, ReplaceDisk,
    GrowAndShrink, FullDisk, KillQuorum, Upgrade,
];

/// Their number shares no factor with that of the faults, so consecutive runs try every pair.
const TRAFFIC: [&str; 5] = [
    "kubernetes",
    "leases",
    "long-values",
    "puts",
    "kubernetes-deletes",
];

#[tokio::test]
#[ignore = "needs etcd's validators; `cargo x robustness` runs it"]
async fn etcds_validators_accept_every_history() {
    let runs = number_from_environment("METASTORE_TEST_RUNS").unwrap_or(FAULTS.len() as u64);
    let (first, mutant) = (seed_of_this_run() % (1 << 32), std::env::var("MUTANT").ok());
    let mut others = Vec::new();
    for seed in first..first + runs {
        let number = usize::try_from(seed).unwrap();
        let (fault, traffic) = (
            FAULTS[number % FAULTS.len()],
            TRAFFIC[number % TRAFFIC.len()],
        );
        print!("run {seed}, {fault:?}, {traffic}: ");
        let verdict = run(fault, traffic, &mut Random::seeded(seed), mutant.is_none()).await;
        println!("{verdict}");
        if let Some(mutant) = mutant.as_ref().filter(|_| verdict.starts_with("violation")) {
            return println!("found the mutant {mutant}");
        }
        others.extend((!verdict.starts_with("clean")).then_some(seed));
    }
    assert_eq!(mutant, None, "no validator has found the mutant");
    println!(
        "{} runs judged clean, of {runs}",
        runs - others.len() as u64
    );
    assert!(
        others.is_empty(),
        "these runs have a violation, or were not judged: {others:?}"
    );
}

async fn run(fault: Fault, traffic: &str, random: &mut Random, keeps_files: bool) -> String {
    let folder = tempfile::tempdir().unwrap();
    let mut flags = vec![
        "--heartbeat-interval=50",
        "--election-timeout=500",
        "--snapshot-count=50",
        "--snapshot-catchup-entries=20",
        "--watch-progress-notify-interval=100ms",
    ];
    flags.extend((traffic == "long-values").then_some("--value-memory-bytes=0"));
    let cluster = Cluster::self_managed(&flags, None);
    let segments = Segments::collect((0..5).map(|it| cluster.member(it).data_dir()));
    cluster.resize(fault.prepare(&cluster)).await;
    let mut judge = LineProcess::start("judge", |command| {
        let urls = cluster.all().map(|it| cluster.member(it).client_url());
        let log = File::create(folder.path().join("judge.log")).unwrap();
        command
            .arg(traffic)
            .arg(folder.path())
            .args(urls)
            .stderr(log)
    });
    assert_eq!(judge.receive(), "started");
    sleep(Duration::from_millis(1000 + random.below(500))).await;
    let leader = eventually("a leader", async || cluster.leader().await).await;
    let roles = [leader, (leader + 1) % cluster.all().len()];
    let time = Duration::from_millis(500 + random.below(2000));
    fault.inject(&cluster, roles, time, random).await;
    cluster.wait_for_voters().await;
    // The clients wait for a second before they reconnect.
    sleep(Duration::from_secs(2)).await;
    wait_for_enough_traffic(&cluster).await;
    assert_eq!(judge.ask("stop"), "stopped");
    cluster.kill(cluster.all());
    let mut verdict = match segments.committed_requests() {
        Ok(requests) => {
            requests.iter().for_each(|it| judge.send(it));
            judge.finish()
        }
        // This fails the test. But a mutant gets another run, because only etcd's validators may find it.
        Err(conflict) => format!("not judged: {conflict}"),
    };
    if keeps_files && !verdict.starts_with("clean") {
        let kept = Vec::from_iter((0..5).map(|it| cluster.member(it).keep().to_owned()));
        verdict += &format!(
            "; the history is in {:?}, and the members in {kept:?}",
            folder.keep()
        );
    }
    verdict
}

/// The judge refuses a history with fewer than 200 operations or events, and a busy machine needs longer for them.
async fn wait_for_enough_traffic(cluster: &Cluster) {
    within(Duration::from_secs(60), "200 revisions", async || {
        let mut maintenance = cluster.connect(0).await?.maintenance;
        let status = maintenance.status(StatusRequest {}).await;
        let header = status.map_err(status_text)?.into_inner().header.unwrap();
        (header.revision > 200)
            .then_some(())
            .ok_or(format!("{header:?}"))
    })
    .await;
}
