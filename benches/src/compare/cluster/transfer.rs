//! Measures how long writes pause during a leader transfer.

use std::io;
use std::time::{Duration, Instant};

use super::failover_clients::{Ack, ClientConfig, FailoverClients};
use super::trials::{self, Names};
use super::{Cluster, Findings, member_status};
use crate::measurement::Metric;

/// Transfers the leadership `trials` times under load.
///
/// The pause is the longest time between two acknowledged puts, from the start of the transfer. The same is measured
/// without a transfer, since any machine causes some pauses.
pub(crate) fn measure(cluster: &mut Cluster, trials: usize) -> io::Result<Findings> {
    let endpoints = cluster.endpoints();
    let clients = FailoverClients::begin(&endpoints, CLIENTS);
    std::thread::sleep(WINDOW);
    let mut findings = Findings::default();
    let (mut pauses, mut baseline, mut calls, mut slowest) = (vec![], vec![], vec![], vec![]);
    for trial in 1..=trials {
        let leader = cluster.leader()?;
        let target = (leader + 1) % endpoints.len();
        let before = Instant::now();
        std::thread::sleep(WINDOW);
        let started = Instant::now();
        baseline.push(pause(&clients.acks_around(before), before, started));
        let result = member_status::move_leader(endpoints[leader], endpoints[target], TIMEOUT);
        let responded = Instant::now();
        calls.push(responded - started);
        std::thread::sleep(WINDOW);
        let resumed = clients.await_ack(responded, TIMEOUT, |ack| ack.started >= responded);
        let end = Instant::now();
        let acks = clients.acks_around(started);
        pauses.push(pause(&acks, started, end));
        slowest.extend(acks.iter().map(|ack| ack.ended - ack.started).max());
        let fault = match (result, resumed) {
            (Err(failure), _) => Some(failure.to_string()),
            (Ok(()), None) => Some(format!("no write within {TIMEOUT:?}")),
            (Ok(()), Some(_)) => {
                let leads = cluster.leader()?;
                (leads != target).then(|| "another member leads than the one named".to_owned())
            }
        };
        findings
            .failures
            .extend(fault.map(|fault| format!("trial {trial}: {fault}")));
        eprintln!("  trial {trial}: no write for {:?}", pauses[trial - 1]);
    }
    let within = trials::within(&pauses, GOAL);
    findings.metrics = trials::metrics(pauses, &PAUSES);
    findings.metrics.extend([
        Metric::count("paused for at most 50 ms", "trials", within),
        Metric::count("trials", "trials", trials as u64),
    ]);
    for (times, names) in [(baseline, &BASELINE), (calls, &CALLS), (slowest, &SLOWEST)] {
        findings.metrics.extend(trials::metrics(times, names));
    }
    findings.add(clients.check()?);
    Ok(findings)
}

/// The longest time between `from` and `to` without a completed put.
///
/// The pause may have started before `from`, with the last put before it. Without a later put it lasts until `to`.
fn pause(acks: &[Ack], from: Instant, to: Instant) -> Duration {
    let mut last = acks.first().map_or(from, |ack| ack.ended.min(from));
    let mut longest = Duration::ZERO;
    for end in acks.iter().map(|ack| ack.ended).chain([to]) {
        longest = longest.max(end.saturating_duration_since(last));
        last = last.max(end);
    }
    longest
}

const CLIENTS: ClientConfig = ClientConfig {
    clients: 12,
    first_key: 0,
    pace: Duration::ZERO,
    timeout: Duration::from_secs(1),
};
const WINDOW: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(30);
const GOAL: Duration = Duration::from_millis(50);
const PAUSES: Names = Names {
    fastest: "longest pause of writes, least",
    median: "longest pause of writes, median",
    p95: "longest pause of writes, p95",
    slowest: "longest pause of writes, most",
};
const BASELINE: Names = Names {
    fastest: "longest pause without a transfer, least",
    median: "longest pause without a transfer, median",
    p95: "longest pause without a transfer, p95",
    slowest: "longest pause without a transfer, most",
};
const CALLS: Names = Names {
    fastest: "call, fastest",
    median: "call, median",
    p95: "call, p95",
    slowest: "call, slowest",
};
const SLOWEST: Names = Names {
    fastest: "slowest acknowledged put, least",
    median: "slowest acknowledged put, median",
    p95: "slowest acknowledged put, p95",
    slowest: "slowest acknowledged put, most",
};

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::pause;
    use crate::compare::cluster::failover_clients::Ack;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_pause_is_found_at_the_start_in_the_middle_and_at_the_end() {
        let start = Instant::now();
        let at = |ms: u32| start + ms * MS;
        let pause = |ends: &[u32]| {
            let acks: Vec<Ack> = ends
                .iter()
                .map(|end| Ack {
                    member: 0,
                    started: start,
                    ended: at(*end),
                })
                .collect();
            pause(&acks, at(100), at(200))
        };
        assert_eq!(pause(&[95, 120, 150, 180]), 30 * MS);
        // Started before the transfer.
        assert_eq!(pause(&[60, 120, 150, 180]), 60 * MS);
        // Writes did not resume.
        assert_eq!(pause(&[95, 105]), 95 * MS);
        assert_eq!(pause(&[]), 100 * MS);
        assert_eq!(pause(&[90]), 110 * MS);
        // Resumed after the end.
        assert_eq!(pause(&[95, 110, 230]), 120 * MS);
    }
}
