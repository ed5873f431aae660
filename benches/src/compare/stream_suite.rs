//! The rows of the comparison that use streams, or whose next request depends on a response.

use std::io;
use std::time::Duration;

use super::{Comparison, target};
use crate::arguments::SuiteName;
use crate::client::request::PreparedRequest;
use crate::client::session::Target;
use crate::compare::kv_suite::{KEY_BYTES, VALUE_BYTES};
use crate::compare::server::Server;
use crate::compare::table::Sample;
use crate::measurement::Measurement;
use crate::measurement::report::format_duration;
use crate::workloads::kv::Workload;
use crate::workloads::lease::{self, Renewals, expiry};
use crate::workloads::schedule::Until;
use crate::workloads::{driver, stm, watch};

/// One measurement, run against each server.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    work: Work,
    runs: Runs,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Work {
    /// Delivery of events to watchers.
    Deliver(watch::Config),
    /// Creation of watchers.
    Create(watch::Config),
    /// Memory of idle watchers.
    Idle(watch::Config),
    /// Puts while some watchers do not read.
    Slow(watch::Config),
    /// Lease grants.
    Grant {
        clients: usize,
        connections: usize,
    },
    KeepAlive(Renewals),
    Expiry(expiry::Config),
    Contend(stm::Config),
}

/// How often a scenario runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runs {
    /// In every round, on servers that keep running.
    Rounds,
    /// Once, on a new server without data. For scenarios that measure memory or take long.
    Once,
}

pub(super) fn of(name: SuiteName) -> Vec<Scenario> {
    match name {
        SuiteName::Kv
        | SuiteName::Cluster
        | SuiteName::Light
        | SuiteName::WatchCache
        | SuiteName::SickMember
        | SuiteName::Storage
        | SuiteName::Memory
        | SuiteName::Network => Vec::new(),
        SuiteName::Watch => WATCH.to_vec(),
        SuiteName::Lease => LEASE.to_vec(),
        SuiteName::Stm => STM.to_vec(),
        SuiteName::Streams => [WATCH, LEASE, STM].concat(),
    }
}

const fn rounds(name: &'static str, work: Work) -> Scenario {
    Scenario {
        name,
        work,
        runs: Runs::Rounds,
    }
}

const fn once(name: &'static str, work: Work) -> Scenario {
    Scenario {
        name,
        work,
        runs: Runs::Once,
    }
}

const THOUSAND: watch::Config = watch::Config::THOUSAND;
const IDLE: watch::Config = watch::Config::IDLE;
const FEW: watch::Config = watch::Config {
    watchers: 10,
    in_flight: watch::OPEN_LOOP,
    rate: Some(1000.0),
    ..THOUSAND
};

const WATCH: &[Scenario] = &[
    rounds(
        "watch, 1000 watchers of one key, 1 put in flight",
        Work::Deliver(watch::Config {
            in_flight: 1,
            ..THOUSAND
        }),
    ),
    rounds(
        "watch, 1000 watchers of one key, 100 puts in flight",
        Work::Deliver(watch::Config {
            in_flight: 100,
            ..THOUSAND
        }),
    ),
    // In the row above, the faster server does more work. Here both do the same.
    rounds(
        "watch, 1000 watchers of one key, 300 puts/s",
        Work::Deliver(watch::Config {
            in_flight: 100,
            rate: Some(300.0),
            ..THOUSAND
        }),
    ),
    rounds(
        "watch, 1000 watchers of 100 keys",
        Work::Deliver(watch::Config {
            keys: 100,
            in_flight: 100,
            ..THOUSAND
        }),
    ),
    rounds(
        "watch, 100 watchers of ranges of 10 keys",
        Work::Deliver(watch::Config {
            watchers: 100,
            keys: 100,
            range_keys: 10,
            ranges: 1.0,
            in_flight: 100,
            ..THOUSAND
        }),
    ),
    rounds(
        "watch-latency, 10 watchers, 1000 puts/s",
        Work::Deliver(FEW),
    ),
    rounds("watch-create", Work::Create(IDLE)),
    once(
        "watch-idle, 1000000 watchers",
        Work::Idle(watch::Config {
            watchers: 1_000_000,
            ..IDLE
        }),
    ),
    once(
        "watch-idle, 100000 watchers of ranges",
        Work::Idle(watch::Config {
            ranges: 1.0,
            range_keys: 10,
            ..IDLE
        }),
    ),
    once(
        "slow-watchers, 500 beside 500, 5000 puts/s on 100 keys",
        Work::Slow(watch::Config {
            watchers: 500,
            slow: 500,
            keys: 100,
            in_flight: watch::OPEN_LOOP,
            rate: Some(5000.0),
            ..THOUSAND
        }),
    ),
];

const RENEWALS: Renewals = Renewals {
    clients: 100,
    connections: 10,
    leases: 10,
    ttl_seconds: TTL_SECONDS,
};

const LEASE: &[Scenario] = &[
    rounds(
        "lease-grant",
        Work::Grant {
            clients: 100,
            connections: 10,
        },
    ),
    rounds("lease-keepalive", Work::KeepAlive(RENEWALS)),
    rounds(
        "lease-keepalive, 1 stream",
        Work::KeepAlive(Renewals {
            clients: 1,
            connections: 1,
            ..RENEWALS
        }),
    ),
    once(
        "lease-expiry, 100000 leases",
        Work::Expiry(expiry::Config {
            leases: 100_000,
            ttl_seconds: 60,
            connections: 10,
            rate: 1000.0,
        }),
    ),
];

const STM: &[Scenario] = &[
    rounds(
        "stm, 100 clients, 2 of 100 keys",
        Work::Contend(stm::Config {
            clients: 100,
            connections: 10,
            keys: 100,
            keys_per_txn: 2,
        }),
    ),
    rounds(
        "stm, 100 clients, 2 of 10000 keys",
        Work::Contend(stm::Config {
            clients: 100,
            connections: 10,
            keys: 10_000,
            keys_per_txn: 2,
        }),
    ),
];

impl Scenario {
    /// Measures the server `target`. `seed` chooses the keys.
    fn measure(
        &self,
        target: Target,
        seed: u64,
        duration: Duration,
        warmup: Duration,
    ) -> io::Result<Measurement> {
        let until = Until::Elapsed(duration);
        let watched = |config| watch::Plan {
            target,
            config,
            key_bytes: KEY_BYTES,
            value_bytes: VALUE_BYTES,
            seed,
            until,
            warmup,
        };
        match self.work {
            Work::Deliver(config) => watch::deliver(&watched(config)),
            Work::Create(config) => watch::create(&watched(config), false),
            Work::Idle(config) => watch::create(&watched(config), true),
            Work::Slow(config) => watch::slow(&watched(config)),
            Work::Grant {
                clients,
                connections,
            } => {
                let request =
                    PreparedRequest::lease_grant(&target.endpoint.to_string(), TTL_SECONDS);
                let plan = driver::Plan {
                    connections,
                    clients,
                    until,
                    warmup,
                    ..driver::Plan::at(target)
                };
                driver::run(&plan, &mut Workload::fixed(request))
            }
            Work::KeepAlive(renewals) => lease::keep_alive(&lease::Plan {
                target,
                renewals,
                rate: None,
                until,
                warmup,
            }),
            Work::Expiry(config) => expiry::run(&expiry::Plan {
                target,
                config,
                after: duration,
                value_bytes: VALUE_BYTES,
                seed,
            }),
            Work::Contend(config) => stm::run(&stm::Plan {
                target,
                config,
                key_bytes: KEY_BYTES,
                value_bytes: VALUE_BYTES,
                seed,
                until,
                warmup,
            }),
        }
    }
}

impl Comparison {
    /// Runs every scenario against each server.
    pub(super) fn scenarios(&mut self, scenarios: &[Scenario]) -> io::Result<()> {
        let in_rounds = |row: &&Scenario| row.runs == Runs::Rounds;
        let together: Vec<&Scenario> = scenarios.iter().filter(in_rounds).collect();
        if !together.is_empty() {
            let servers = (0..self.server_configs.len()).map(|side| self.fresh(side));
            let servers = servers.collect::<io::Result<Vec<Server>>>()?;
            for scenario in together {
                self.in_rounds(scenario, &servers)?;
            }
            servers.into_iter().try_for_each(Server::stop)?;
        }
        for scenario in scenarios.iter().filter(|row| !in_rounds(row)) {
            let mut samples = Vec::new();
            for side in 0..self.server_configs.len() {
                let server = self.fresh(side)?;
                let length = self.round_duration.max(ONCE_DURATION_MIN);
                let measurement = scenario.measure(target(&server), 1, length, self.warmup)?;
                server.stop()?;
                samples.push(vec![self.note(side, scenario.name, 0, &measurement)]);
            }
            self.results.rows.push((scenario.name, samples));
        }
        Ok(())
    }

    fn in_rounds(&mut self, scenario: &Scenario, servers: &[Server]) -> io::Result<()> {
        let mut samples: Vec<Vec<Sample>> = servers.iter().map(|_| Vec::new()).collect();
        for round in 0..self.rounds {
            for (side, server) in servers.iter().enumerate() {
                let seed = 1 + round as u64;
                let measurement =
                    scenario.measure(target(server), seed, self.round_duration, self.warmup)?;
                samples[side].push(self.note(side, scenario.name, round, &measurement));
                // Let the server clean up the closed connections before the other one is measured.
                std::thread::sleep(CLEANUP_TIME);
            }
        }
        self.results.rows.push((scenario.name, samples));
        Ok(())
    }

    /// Starts a server without data.
    fn fresh(&self, side: usize) -> io::Result<Server> {
        self.server_configs[side].clear()?;
        self.server_configs[side].start()
    }

    /// Adds failures and metrics to the results.
    fn note(&mut self, side: usize, row: &str, round: usize, measurement: &Measurement) -> Sample {
        self.add_failures(side, row, measurement);
        eprintln!(
            "{row}, {}, round {}: {:.0}/s, p99 {}",
            self.results.sides[side],
            round + 1,
            measurement.throughput(),
            format_duration(measurement.latency.quantile(0.99)),
        );
        self.add_metrics(side, row, &measurement.metrics);
        Sample::from(measurement)
    }
}

const TTL_SECONDS: u32 = 3600;
const ONCE_DURATION_MIN: Duration = Duration::from_secs(10);
const CLEANUP_TIME: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::of;
    use crate::arguments::SuiteName;

    #[test]
    fn scenario_names_are_unique() {
        let all = of(SuiteName::Streams);
        let names: BTreeSet<&str> = all.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), all.len());
        let parts = [SuiteName::Watch, SuiteName::Lease, SuiteName::Stm].map(of);
        assert_eq!(parts.concat(), all);
    }
}
