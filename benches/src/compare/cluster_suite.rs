//! The rows of the comparison that need clusters of three members.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use super::{Comparison, FILL_OPERATIONS, SETTLE_TIME, TIMEOUT, per_key, programs};
use crate::arguments::Compare;
use crate::client::session::Target;
use crate::compare::cluster::{Cluster, Findings, catch_up, failover, transfer};
use crate::compare::kv_suite::{KEY_BYTES, LINEARIZABLE, SERIALIZABLE, SMALL_KEYS, VALUE_BYTES};
use crate::compare::table::Sample;
use crate::measurement::report::format_duration;
use crate::measurement::{Measurement, Metric, process};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

/// A workload on a cluster with 10,000 keys.
#[derive(Debug, Clone, Copy)]
struct Row {
    name: &'static str,
    kind: RequestKind,
    clients: usize,
    connections: usize,
    members: Members,
}

/// The members that get the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Members {
    Leader,
    Follower,
    /// All members, with equally many connections.
    All,
}

/// A measurement that runs once, on a new cluster without data.
#[derive(Debug, Clone, Copy)]
enum Work {
    Failover,
    Transfer,
    CatchUp { rate: Option<f64> },
    Memory,
}

const PUT: Row = Row {
    name: "put at the leader",
    kind: RequestKind::Put,
    clients: 100,
    connections: 10,
    members: Members::Leader,
};
pub(super) const GET: RequestKind = RequestKind::Range {
    keys: 1,
    options: LINEARIZABLE,
};

const ROWS: &[Row] = &[
    PUT,
    Row {
        name: "put spread over all members",
        members: Members::All,
        // Divisible by three, so that each member has equally many.
        connections: 12,
        ..PUT
    },
    Row {
        name: "put at the leader, 1 client",
        clients: 1,
        connections: 1,
        ..PUT
    },
    Row {
        name: "range of one key at the leader, linearizable",
        kind: GET,
        ..PUT
    },
    Row {
        name: "range of one key at a follower, linearizable",
        kind: GET,
        members: Members::Follower,
        ..PUT
    },
    Row {
        name: "range of one key at a follower, serializable",
        kind: RequestKind::Range {
            keys: 1,
            options: SERIALIZABLE,
        },
        members: Members::Follower,
        ..PUT
    },
];

const ONCE: &[(&str, Work)] = &[
    ("failover", Work::Failover),
    ("transfer", Work::Transfer),
    (
        "catch-up beside 1000 puts/s",
        Work::CatchUp { rate: Some(1000.0) },
    ),
    (
        "catch-up beside puts of 100 clients",
        Work::CatchUp { rate: None },
    ),
    ("memory", Work::Memory),
];

impl Comparison {
    /// Runs every row whose name is `selected`.
    pub(super) fn cluster_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let mut clusters = Vec::new();
        for (name, binary, arguments) in programs(options)? {
            let directory = directory.join(name).join("cluster");
            clusters.push(Cluster::new(binary, arguments, &directory)?);
        }
        let rows: Vec<Row> = ROWS
            .iter()
            .copied()
            .filter(|row| selected(row.name))
            .collect();
        if !rows.is_empty() {
            self.cluster_rounds(&rows, &mut clusters)?;
        }
        for (name, work) in ONCE.iter().filter(|(name, _)| selected(name)) {
            for (side, cluster) in clusters.iter_mut().enumerate() {
                eprintln!("{name}, {}", self.results.sides[side]);
                cluster.start()?;
                // If a cluster does not recover, the other rows still run.
                let findings = self.run_once(*work, cluster).unwrap_or_else(Findings::of);
                cluster.stop()?;
                self.add_metrics(side, name, &findings.metrics);
                let failures = findings.failures.into_iter();
                let sides = &self.results.sides;
                let failures = failures.map(|what| format!("{}, {name}: {what}", sides[side]));
                self.results.failures.extend(failures.collect::<Vec<_>>());
            }
        }
        Ok(())
    }

    /// Runs the rows in rounds. In each round, one cluster at a time is started and runs all rows.
    fn cluster_rounds(&mut self, rows: &[Row], clusters: &mut [Cluster]) -> io::Result<()> {
        let mut samples: Vec<Vec<Vec<Sample>>> = vec![vec![Vec::new(); clusters.len()]; rows.len()];
        for round in 0..self.rounds {
            for (side, cluster) in clusters.iter_mut().enumerate() {
                cluster.start()?;
                let filled = fill(cluster, SMALL_KEYS)?;
                self.add_failures(side, "fill", &filled);
                for (row, samples) in rows.iter().zip(&mut samples) {
                    let measurement = self.cluster_round(side, row, cluster, 1 + round as u64)?;
                    eprintln!(
                        "{}, {}, round {}: {:.0}/s, {:.1} µs, p99 {}",
                        row.name,
                        self.results.sides[side],
                        round + 1,
                        measurement.throughput(),
                        measurement.server_cpu_us().unwrap_or_default(),
                        format_duration(measurement.latency.quantile(0.99)),
                    );
                    samples[side].push(Sample::from(&measurement));
                }
                cluster.stop()?;
            }
        }
        let rows = rows.iter().map(|row| row.name).zip(samples);
        self.results.rows.extend(rows);
        Ok(())
    }

    fn cluster_round(
        &mut self,
        side: usize,
        row: &Row,
        cluster: &mut Cluster,
        seed: u64,
    ) -> io::Result<Measurement> {
        let endpoints = cluster.endpoints();
        (0..endpoints.len()).try_for_each(|member| cluster.await_in_sync(member).map(drop))?;
        let leader = cluster.leader()?;
        let follower = (leader + 1) % endpoints.len();
        let members = match row.members {
            Members::Leader => vec![leader],
            Members::Follower => vec![follower],
            Members::All => (0..endpoints.len()).collect(),
        };
        let plan = Plan {
            endpoints: members.iter().map(|member| endpoints[*member]).collect(),
            server_pids: cluster.pids(),
            connections: row.connections,
            clients: row.clients,
            until: Until::Elapsed(self.round_duration),
            warmup: self.warmup,
            ..Plan::at(target(endpoints[leader]))
        };
        let measurement = driver::run(&plan, &mut workload(row.kind, SMALL_KEYS, false, seed)?)?;
        self.add_failures(side, row.name, &measurement);
        if cluster.leader()? != leader {
            let what = format!(
                "{}, {}: the leader changed meanwhile",
                self.results.sides[side], row.name
            );
            self.results.failures.push(what);
        }
        if let [member] = members[..] {
            let cpu = measurement.cpu_us(measurement.servers[member]);
            let metric = Metric::new("CPU of the target member", "µs/op", cpu);
            self.add_metrics(side, row.name, &[metric]);
        }
        Ok(measurement)
    }

    fn run_once(&self, work: Work, cluster: &mut Cluster) -> io::Result<Findings> {
        match work {
            Work::Failover => failover::measure(cluster, self.trials),
            Work::Transfer => transfer::measure(cluster, self.trials),
            Work::CatchUp { rate } => {
                let config = catch_up::Config {
                    space: space(self.large_keys, false, 1),
                    rate,
                    clients: PUT.clients,
                    connections: PUT.connections,
                    window: self.round_duration,
                    warmup: self.warmup,
                };
                catch_up::measure(cluster, &config)
            }
            Work::Memory => memory(cluster, self.large_keys),
        }
    }
}

/// Puts every key once and measures the memory and disk space of each member.
fn memory(cluster: &mut Cluster, keys: u64) -> io::Result<Findings> {
    let usages = |cluster: &Cluster| -> io::Result<Vec<process::Usage>> {
        cluster.pids().into_iter().map(process::usage).collect()
    };
    let before = usages(cluster)?;
    let filled = fill(cluster, keys)?;
    (0..before.len()).try_for_each(|member| cluster.await_in_sync(member).map(drop))?;
    // Let the members free memory that only the fill needed.
    std::thread::sleep(SETTLE_TIME);
    let after = usages(cluster)?;
    let leader = cluster.leader()?;
    let mut findings = Findings::default();
    let failures = filled.failures.iter();
    let failures = failures.map(|(failure, count)| format!("{count} × {failure}"));
    findings.failures.extend(failures);
    for (index, [resident, anonymous, files, whole]) in MEMORY.iter().enumerate() {
        let member = (leader + index) % before.len();
        let (before, after) = (before[member], after[member]);
        let mib = Metric::count(whole, "MiB", after.rss_bytes >> 20);
        findings.metrics.extend([
            Metric::new(
                resident,
                "bytes",
                per_key(after.rss_bytes, before.rss_bytes, keys),
            ),
            Metric::new(
                anonymous,
                "bytes",
                per_key(after.anonymous_bytes, before.anonymous_bytes, keys),
            ),
            Metric::new(
                files,
                "bytes",
                per_key(cluster.data_bytes(member)?, 0, keys),
            ),
            mib,
        ]);
    }
    Ok(findings)
}

fn fill(cluster: &mut Cluster, keys: u64) -> io::Result<Measurement> {
    let leader = cluster.leader()?;
    let plan = Plan {
        connections: 4,
        clients: 16,
        until: Until::Total(keys.div_ceil(FILL_OPERATIONS)),
        ..Plan::at(target(cluster.endpoints()[leader]))
    };
    let kind = RequestKind::TxnPut {
        operations: FILL_OPERATIONS,
    };
    driver::run(&plan, &mut workload(kind, keys, true, 1)?)
}

pub(super) fn target(endpoint: SocketAddr) -> Target {
    Target {
        endpoint,
        server_pid: None,
        timeout: TIMEOUT,
    }
}

fn space(keys: u64, sequential: bool, seed: u64) -> KeySpace {
    KeySpace {
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        keys,
        sequential,
        seed,
    }
}

pub(super) fn workload(
    kind: RequestKind,
    keys: u64,
    sequential: bool,
    seed: u64,
) -> io::Result<Workload> {
    Workload::new("localhost", kind, space(keys, sequential, seed))
        .map_err(|error| io::Error::other(error.to_string()))
}

/// Names of the metrics of the leader and of its followers.
const MEMORY: [[&str; 4]; 3] = [
    [
        "leader, resident per key",
        "leader, anonymous per key",
        "leader, data directory per key",
        "leader, resident",
    ],
    [
        "follower, resident per key",
        "follower, anonymous per key",
        "follower, data directory per key",
        "follower, resident",
    ],
    [
        "other follower, resident per key",
        "other follower, anonymous per key",
        "other follower, data directory per key",
        "other follower, resident",
    ],
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Members, ONCE, ROWS};

    #[test]
    fn row_names_are_unique() {
        let names = ROWS.iter().map(|row| row.name);
        let names = names.chain(ONCE.iter().map(|(name, _)| *name));
        assert_eq!(
            names.collect::<BTreeSet<_>>().len(),
            ROWS.len() + ONCE.len()
        );
    }

    #[test]
    fn every_member_gets_equally_many_connections() {
        for row in ROWS {
            assert!(
                row.members != Members::All || row.connections % 3 == 0,
                "{}",
                row.name
            );
        }
    }
}
