//! `cargo x robustness`: etcd's traffic, models and validators judge a cluster of real processes under faults.
//!
//! The number of a run chooses its fault and its traffic. `METASTORE_TEST_SEED` is the first number, and
//! `METASTORE_TEST_RUNS` their count. With `MUTANT` set, the test instead passes once a validator reports a violation.

mod faults;
mod members;
mod raft_log;
mod soak;

use std::fs::File;
use std::time::Duration;

use metastore_test_support::line_process::LineProcess;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use tokio::time::sleep;

use self::faults::{FAULTS, Fault};
use self::members::Members;
use self::raft_log::Segments;

/// Their number shares no factor with that of the faults, so consecutive runs try every pair.
const TRAFFIC: [&str; 5] = [
    "kubernetes",
    "leases",
    "long-values",
    "puts",
    "kubernetes-deletes",
];

#[tokio::test]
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
    let mut members = Members::new(folder.path(), &flags, None);
    let segments = Segments::collect(members.cluster.members.iter().map(|it| it.data_dir()));
    let voters = fault.prepare(&mut members);
    members.resize(voters).await;
    let mut judge = LineProcess::start("judge", |command| {
        command
            .arg(traffic)
            .arg(folder.path())
            .args(
                members.cluster.members[..voters]
                    .iter()
                    .map(|it| it.client_url()),
            )
            .stderr(File::create(folder.path().join("judge.log")).unwrap())
    });
    assert_eq!(judge.receive(), "started");
    sleep(Duration::from_millis(1000 + random.below(500))).await;
    let leader = members.cluster.leader().await;
    fault.inject(&mut members, leader, random).await;
    members.wait_for_voters().await;
    // The clients wait for a second before they reconnect.
    sleep(Duration::from_secs(2)).await;
    assert_eq!(judge.ask("stop"), "stopped");
    members.kill(0..voters);
    let mut verdict = match segments.committed_requests() {
        Ok(requests) => {
            requests.iter().for_each(|it| judge.send(it));
            judge.finish()
        }
        // This fails the test. But a mutant gets another run, because only etcd's validators may find it.
        Err(conflict) => format!("not judged: {conflict}"),
    };
    if keeps_files && !verdict.starts_with("clean") {
        let kept = Vec::from_iter(members.cluster.members.iter_mut().map(|it| it.keep()));
        verdict += &format!(
            "; the history is in {:?}, and the members in {kept:?}",
            folder.keep()
        );
    }
    verdict
}
