//! Measures how long a cluster accepts no writes after its leader was killed.

use std::io;
use std::time::{Duration, Instant};

use super::failover_clients::{Ack, ClientConfig, FailoverClients};
use super::trials::{self, Names};
use super::{Cluster, Findings};
use crate::measurement::Metric;

/// Kills the leader `trials` times under light load. All members are in sync before each trial.
///
/// Writes have resumed with the first acknowledged put that was sent after the kill, to another member.
pub(crate) fn measure(cluster: &mut Cluster, trials: usize) -> io::Result<Findings> {
    let clients = FailoverClients::begin(&cluster.endpoints(), CLIENTS);
    let mut findings = Findings::default();
    let (mut gaps, mut rejoins) = (Vec::new(), Vec::new());
    let mut failed_at_survivors = 0;
    for trial in 1..=trials {
        std::thread::sleep(SETTLE_TIME);
        let leader = cluster.leader()?;
        let mut survivors = cluster.endpoints();
        survivors.remove(leader);
        let patient = Vec::from_iter(
            survivors
                .chunks(1)
                .map(|it| FailoverClients::begin(it, PATIENT_CLIENTS)),
        );
        std::thread::sleep(SETTLE_TIME / 10);
        let before = Instant::now();
        if clients
            .await_ack(before, TIMEOUT, |ack| ack.started >= before)
            .is_none()
        {
            return Err(io::Error::other(
                "the cluster takes no writes before the kill",
            ));
        }
        let killed = Instant::now();
        cluster.kill(leader)?;
        let resumed = clients.await_ack(killed, TIMEOUT, |ack| resumes(ack, leader, killed));
        let gap = resumed.map_or(TIMEOUT, |ack| ack.ended - killed);
        if resumed.is_none() {
            findings.failures.push(format!(
                "trial {trial}: no write within {TIMEOUT:?} after the kill"
            ));
        }
        gaps.push(gap);
        failed_at_survivors += patient
            .into_iter()
            .map(FailoverClients::count_failures)
            .sum::<u64>();
        // The member stays down for the same time, however long the failover took.
        std::thread::sleep(GOAL.saturating_sub(killed.elapsed()));
        let restarted = Instant::now();
        cluster.restart(leader)?;
        rejoins.push(cluster.await_in_sync(leader)? - restarted);
        eprintln!("  trial {trial}: writes resumed after {gap:?}");
    }
    let within = trials::within(&gaps, GOAL);
    findings.metrics = trials::metrics(gaps, &RESUMED);
    findings.metrics.extend([
        Metric::count("resumed within 2 s", "trials", within),
        Metric::count(
            "puts at a survivor that failed or took 2 s",
            "puts",
            failed_at_survivors,
        ),
        Metric::count("trials", "trials", trials as u64),
    ]);
    findings.metrics.extend(trials::metrics(rejoins, &REJOINED));
    findings.add(clients.check()?);
    Ok(findings)
}

fn resumes(ack: &Ack, killed_member: usize, killed: Instant) -> bool {
    ack.member != killed_member && ack.started >= killed
}

/// A light load: about 200 puts per second without failures.
const CLIENTS: ClientConfig = ClientConfig {
    first_key: 0,
    clients: 6,
    pace: Duration::from_millis(30),
    timeout: Duration::from_millis(300),
};
/// One client for each survivor, which waits for its put instead of moving on.
const PATIENT_CLIENTS: ClientConfig = ClientConfig {
    first_key: CLIENTS.clients,
    clients: 1,
    pace: Duration::from_millis(5),
    timeout: GOAL,
};
/// Time for the cluster to recover from the previous trial.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const GOAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);
const RESUMED: Names = Names {
    fastest: "writes resumed, fastest",
    median: "writes resumed, median",
    p95: "writes resumed, p95",
    slowest: "writes resumed, slowest",
};
const REJOINED: Names = Names {
    fastest: "killed member back in sync, fastest",
    median: "killed member back in sync, median",
    p95: "killed member back in sync, p95",
    slowest: "killed member back in sync, slowest",
};

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::resumes;
    use crate::compare::cluster::failover_clients::Ack;

    #[test]
    fn puts_of_the_killed_leader_do_not_count_as_resumed() {
        let killed = Instant::now();
        let ms = Duration::from_millis(1);
        let ack = |member, started| Ack {
            member,
            started,
            ended: killed + 10 * ms,
        };
        assert!(resumes(&ack(1, killed + ms), 0, killed));
        // Sent before the kill: it may have been replicated already.
        assert!(!resumes(&ack(1, killed - ms), 0, killed));
        // Sent to the killed member while its process was ending.
        assert!(!resumes(&ack(0, killed + ms), 0, killed));
    }
}
