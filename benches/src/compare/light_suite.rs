//! The rows of the comparison in which three members have little to do, so that nothing is batched.

use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::cluster_suite::{GET, target, workload};
use super::kv_suite::KEY_BYTES;
use super::{Comparison, SETTLE_TIME, programs};
use crate::arguments::Compare;
use crate::measurement::process::{self, Usage};
use crate::measurement::{Measurement, Metric};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::RequestKind;
use crate::workloads::schedule::Until;
use crate::workloads::watch;

const KEYS: u64 = 10;
/// Puts a second over all members, and as many gets.
const RATE: f64 = 50.0;

type Row = fn(&mut Cluster, Duration) -> io::Result<(Vec<Metric>, Vec<Measurement>)>;

const ROWS: [(&str, Row); 4] = [
    ("idle", |cluster, time| {
        cost(cluster, || {
            thread::sleep(time);
            Ok(Vec::new())
        })
    }),
    ("light load", |cluster, time| {
        cost(cluster, || light_load(cluster, 2 * time))
    }),
    ("one writer at the leader", |cluster, time| {
        one_client(cluster, time, RequestKind::Put)
    }),
    ("one reader at the leader", |cluster, time| {
        one_client(cluster, time, GET)
    }),
];

impl Comparison {
    /// Runs every row whose name is `selected`, on a new cluster in each round.
    pub(super) fn light_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        for _ in 0..self.rounds {
            for (side, (name, binary, arguments)) in programs(options)?.into_iter().enumerate() {
                let mut cluster = Cluster::new(binary, arguments, &directory.join(name))?;
                cluster.start()?;
                thread::sleep(SETTLE_TIME);
                for (row, run) in ROWS.iter().filter(|it| selected(it.0)) {
                    let (metrics, measurements) = run(&mut cluster, self.round_duration)?;
                    self.add_metrics(side, row, &metrics);
                    measurements
                        .iter()
                        .for_each(|it| self.add_failures(side, row, it));
                }
                cluster.stop()?;
            }
        }
        Ok(())
    }
}

fn cost<T>(
    cluster: &Cluster,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<(Vec<Metric>, T)> {
    let usage = || {
        cluster
            .pids()
            .into_iter()
            .map(process::usage)
            .sum::<io::Result<Usage>>()
    };
    let (began, before, result, after) = (Instant::now(), usage()?, work()?, usage()?);
    let metrics = vec![
        Metric::new(
            "CPU of all members",
            "ms/s",
            (after.cpu - before.cpu).div_duration_f64(began.elapsed()) * 1e3,
        ),
        Metric::count(
            "anonymous memory of all members",
            "KiB",
            after.anonymous_bytes >> 10,
        ),
        Metric::count(
            "resident memory of all members",
            "KiB",
            after.rss_bytes >> 10,
        ),
    ];
    Ok((metrics, result))
}

/// Each member has ten watchers, and gets a third of the puts and gets.
fn light_load(cluster: &Cluster, time: Duration) -> io::Result<Vec<Measurement>> {
    let (endpoints, until) = (cluster.endpoints(), Until::Elapsed(time));
    let config = watch::Config {
        watchers: 10,
        keys: KEYS,
        rate: Some(RATE / 3.0),
        ..watch::Config::THOUSAND
    };
    thread::scope(|scope| {
        let writers = Vec::from_iter(endpoints.iter().enumerate().map(|(at, endpoint)| {
            // Keys of different lengths keep the writers apart, and pauses keep their requests from being batched.
            let plan = watch::Plan {
                target: target(*endpoint),
                config,
                key_bytes: KEY_BYTES + at,
                value_bytes: 4000,
                seed: 1,
                until,
                warmup: Duration::ZERO,
            };
            thread::sleep(Duration::from_secs_f64(1.0 / RATE));
            scope.spawn(move || watch::deliver(&plan))
        }));
        thread::sleep(Duration::from_secs_f64(0.5 / RATE));
        let plan = Plan {
            endpoints: endpoints.clone(),
            connections: 3,
            clients: 3,
            until,
            rate: Some(RATE),
            ..Plan::at(target(endpoints[0]))
        };
        let gets = driver::run(&plan, &mut workload(GET, KEYS, false, 1)?);
        writers
            .into_iter()
            .map(|it| it.join().expect("no writer panics"))
            .chain([gets])
            .collect()
    })
}

fn one_client(
    cluster: &mut Cluster,
    time: Duration,
    kind: RequestKind,
) -> io::Result<(Vec<Metric>, Vec<Measurement>)> {
    let leader = cluster.leader()?;
    let plan = Plan {
        until: Until::Elapsed(time),
        ..Plan::at(target(cluster.endpoints()[leader]))
    };
    let measurement = driver::run(&plan, &mut workload(kind, KEYS, false, 1)?)?;
    let median = measurement.latency.quantile(0.5).as_secs_f64() * 1e6;
    Ok((
        vec![Metric::new("median latency", "µs", median)],
        vec![measurement],
    ))
}
