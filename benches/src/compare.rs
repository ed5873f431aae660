//! Compares etcd with MetaStore: runs the same workloads against both, in rounds.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::arguments::{Compare, Side, SuiteName};
use crate::client::session::Target;
use crate::compare::kv_suite::{KEY_BYTES, Row, SMALL_KEYS, Store, VALUE_BYTES};
use crate::compare::server::{Server, ServerConfig};
use crate::compare::table::{Gauge, Results, Sample};
use crate::measurement::report::format_duration;
use crate::measurement::{Measurement, Metric};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

use stream_suite::Scenario;

mod calls;
mod cgroup;
pub(crate) mod cluster;
mod cluster_suite;
pub(crate) mod kv_suite;
mod light_suite;
mod memory_suite;
mod network_suite;
mod sampling;
pub(crate) mod server;
mod storage_suite;
mod stream_suite;
pub(crate) mod table;
mod watch_cache_suite;

/// Runs the comparison and prints its tables. Returns whether nothing failed.
pub(crate) fn compare(options: &Compare) -> io::Result<bool> {
    let selected = |name: &str| options.row.as_ref().is_none_or(|part| name.contains(part));
    let rows = kv_suite::rows(options.suite).iter().copied();
    let rows: Vec<Row> = rows.filter(|row| selected(row.name)).collect();
    let streams = stream_suite::of(options.suite).into_iter();
    let streams: Vec<Scenario> = streams.filter(|row| selected(row.name)).collect();
    let directory = match &options.dir {
        Some(parent) => tempfile::tempdir_in(parent)?,
        None => tempfile::tempdir()?,
    };
    let mut comparison = Comparison::new(options, directory.path())?;
    comparison.results.notes = notes(options, directory.path())?;
    let whole = options.suite == SuiteName::Kv && options.row.is_none();
    if whole || rows.iter().any(|row| row.store == Store::Small) {
        comparison.small(&rows)?;
    }
    if whole || rows.iter().any(|row| row.store == Store::Large) {
        comparison.large(&rows)?;
    }
    comparison.scenarios(&streams)?;
    if options.suite == SuiteName::Cluster {
        comparison.cluster_suite(options, directory.path(), selected)?;
    }
    if matches!(options.suite, SuiteName::Network | SuiteName::SickMember) {
        comparison.network_suite(options, directory.path(), selected)?;
    }
    if options.suite == SuiteName::Light {
        comparison.light_suite(options, directory.path(), selected)?;
    }
    if options.suite == SuiteName::Storage {
        comparison.storage_suite(options, directory.path(), selected)?;
    }
    if options.suite == SuiteName::Memory {
        comparison.memory_suite(options, directory.path(), selected)?;
    }
    if options.suite == SuiteName::WatchCache {
        comparison.watch_cache_suite(options, directory.path(), selected)?;
    }
    print!("{}", comparison.results);
    Ok(comparison.results.failures.is_empty())
}

/// Servers, settings and results of a comparison.
struct Comparison {
    server_configs: Vec<ServerConfig>,
    rounds: usize,
    /// Number of starts to measure.
    starts: usize,
    round_duration: Duration,
    warmup: Duration,
    large_keys: u64,
    /// How often the leader of a cluster is killed, and how often it is moved.
    trials: usize,
    results: Results,
}

impl Comparison {
    fn new(options: &Compare, directory: &Path) -> io::Result<Self> {
        let mut server_configs = Vec::new();
        let mut sides = Vec::new();
        for (name, binary, arguments) in programs(options)? {
            server_configs.push(ServerConfig::new(binary, arguments, directory.join(name))?);
            sides.push(name);
        }
        let quick = options.quick;
        let rounds = if quick {
            options.rounds.min(2)
        } else {
            options.rounds
        }
        .max(1);
        Ok(Self {
            server_configs,
            rounds,
            starts: rounds.min(3),
            round_duration: Duration::from_millis(if quick { 1000 } else { 5000 }),
            warmup: Duration::from_millis(if quick { 300 } else { 1000 }),
            large_keys: options
                .keys
                .unwrap_or(if quick { 100_000 } else { 1_000_000 }),
            trials: options.trials.unwrap_or(if quick { 10 } else { 100 }),
            results: Results::new(sides),
        })
    }

    fn small(&mut self, rows: &[Row]) -> io::Result<()> {
        let mut starts = Gauge::new(
            "start with no data to first response",
            "ms",
            self.server_configs.len(),
        );
        let mut servers = Vec::new();
        for round in 0..self.starts {
            for (side, config) in self.server_configs.iter().enumerate() {
                config.clear()?;
                let server = config.start()?;
                starts.values[side].push(milliseconds(server.first_response));
                if round + 1 == self.starts {
                    servers.push(server)
                } else {
                    server.stop()?
                }
            }
        }
        self.results.gauges.push(starts);
        for (side, server) in servers.iter().enumerate() {
            self.fill(side, server, SMALL_KEYS)?;
        }
        self.run_rounds(rows, Store::Small, SMALL_KEYS, &servers)?;
        servers.into_iter().try_for_each(Server::stop)
    }

    fn large(&mut self, rows: &[Row]) -> io::Result<()> {
        let keys = self.large_keys;
        let sides = self.server_configs.len();
        let mut servers = Vec::new();
        let mut filling = Gauge::new("fill, 100 puts per txn: keys per second", "keys/s", sides);
        let mut resident = Gauge::new("memory per key, resident", "bytes", sides);
        let mut anonymous = Gauge::new("memory per key, anonymous", "bytes", sides);
        let mut files = Gauge::new("data directory after the fill, per key", "bytes", sides);
        for side in 0..sides {
            self.server_configs[side].clear()?;
            let server = self.server_configs[side].start()?;
            let before = server.usage()?;
            let filled = self.fill(side, &server, keys)?;
            // Let the server free memory that only the fill needed.
            std::thread::sleep(SETTLE_TIME);
            let after = server.usage()?;
            let puts = filled.throughput() * keys_of(FILL_OPERATIONS);
            filling.values[side].push(puts);
            resident.values[side].push(per_key(after.rss_bytes, before.rss_bytes, keys));
            anonymous.values[side].push(per_key(
                after.anonymous_bytes,
                before.anonymous_bytes,
                keys,
            ));
            files.values[side].push(per_key(self.server_configs[side].data_bytes()?, 0, keys));
            servers.push(server);
        }
        let mut restarts = Gauge::new(
            "restart with the large store to first response",
            "ms",
            sides,
        );
        for _ in 0..self.starts {
            for side in 0..sides {
                servers.remove(0).stop()?;
                let server = self.server_configs[side].start()?;
                restarts.values[side].push(milliseconds(server.first_response));
                servers.push(server);
            }
        }
        self.results
            .gauges
            .extend([filling, resident, anonymous, files, restarts]);
        self.run_rounds(rows, Store::Large, keys, &servers)?;
        servers.into_iter().try_for_each(Server::stop)
    }

    /// Runs every row of `store` in rounds. In each round the servers are measured one after the other.
    fn run_rounds(
        &mut self,
        rows: &[Row],
        store: Store,
        keys: u64,
        servers: &[Server],
    ) -> io::Result<()> {
        for row in rows.iter().filter(|row| row.store == store) {
            let mut samples: Vec<Vec<Sample>> = servers.iter().map(|_| Vec::new()).collect();
            for round in 0..self.rounds {
                for (side, server) in servers.iter().enumerate() {
                    let plan = Plan {
                        connections: row.connections,
                        clients: row.clients,
                        until: Until::Elapsed(self.round_duration),
                        warmup: self.warmup,
                        ..Plan::at(target(server))
                    };
                    // Both servers get the same keys. Each round uses different ones.
                    let mut workload = workload(server, row.kind, keys, false, 1 + round as u64)?;
                    let measurement = driver::run(&plan, &mut workload)?;
                    self.add_failures(side, row.name, &measurement);
                    eprintln!(
                        "{}, {}, round {}: {:.0}/s, p99 {}",
                        row.name,
                        self.results.sides[side],
                        round + 1,
                        measurement.throughput(),
                        format_duration(measurement.latency.quantile(0.99)),
                    );
                    samples[side].push(Sample::from(&measurement));
                }
            }
            self.results.rows.push((row.name, samples));
        }
        Ok(())
    }

    /// Puts every key once.
    fn fill(&mut self, side: usize, server: &Server, keys: u64) -> io::Result<Measurement> {
        let plan = Plan {
            connections: 4,
            clients: 16,
            until: Until::Total(keys.div_ceil(FILL_OPERATIONS)),
            ..Plan::at(target(server))
        };
        let kind = RequestKind::TxnPut {
            operations: FILL_OPERATIONS,
        };
        let measurement = driver::run(&plan, &mut workload(server, kind, keys, true, 1)?)?;
        self.add_failures(side, "fill", &measurement);
        eprintln!(
            "fill, {}: {keys} keys in {}",
            self.results.sides[side],
            format_duration(measurement.elapsed)
        );
        Ok(measurement)
    }

    /// Adds the metrics of a row to the results.
    fn add_metrics(&mut self, side: usize, row: &str, metrics: &[Metric]) {
        let sides = self.server_configs.len();
        for metric in metrics {
            let name = format!("{row}: {}", metric.name);
            let gauges = &mut self.results.gauges;
            let index = gauges.iter().position(|gauge| gauge.name == name);
            let index = index.unwrap_or_else(|| {
                gauges.push(Gauge::new(name, metric.unit, sides));
                gauges.len() - 1
            });
            gauges[index].values[side].push(metric.value);
        }
    }

    fn add_failures(&mut self, side: usize, row: &str, measurement: &Measurement) {
        for (failure, count) in &measurement.failures {
            self.results.failures.push(format!(
                "{}, {row}: {count} × {failure}",
                self.results.sides[side]
            ));
        }
    }
}

fn target(server: &Server) -> Target {
    Target {
        endpoint: server.endpoint(),
        server_pid: Some(server.pid()),
        timeout: TIMEOUT,
    }
}

fn workload(
    server: &Server,
    kind: RequestKind,
    keys: u64,
    sequential: bool,
    seed: u64,
) -> io::Result<Workload> {
    let space = KeySpace {
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        keys,
        sequential,
        seed,
    };
    Workload::new(&server.endpoint().to_string(), kind, space)
        .map_err(|error| io::Error::other(error.to_string()))
}

/// Machine, disk and programs: the results depend on them.
fn notes(options: &Compare, directory: &Path) -> io::Result<Vec<String>> {
    let cores = std::thread::available_parallelism()?;
    let load = std::fs::read_to_string("/proc/loadavg")?;
    let load = load.split_whitespace().next().unwrap_or_default();
    let members = match options.suite {
        SuiteName::Cluster | SuiteName::Light => "three members each, all on this machine",
        SuiteName::Network => "three or five members each, behind proxies",
        SuiteName::SickMember => "three members each, behind proxies",
        SuiteName::WatchCache => "one or three members each",
        _ => "one member each",
    };
    let mut notes = vec![
        format!(
            "{cores} cores, shared by server and load generator; load average at the start {load}"
        ),
        format!(
            "disk of the data directories: 4 KiB and fdatasync take {} at the end of a growing file, \
             {} in a file of fixed length",
            sync_times(directory, 0)?,
            sync_times(directory, SYNC_WRITES * SYNC_BYTES)?,
        ),
        format!(
            "medians over the rounds; one server at a time, {members}, default settings but for the quota"
        ),
    ];
    if load.parse::<f64>().is_ok_and(|load| load > LOAD_MAX) {
        notes.push(
            "OTHER WORK RUNS ON THIS MACHINE: the numbers below are not to be relied on".to_owned(),
        );
    }
    for (side, binary) in [("etcd", &options.etcd), ("metastore", &options.metastore)] {
        if let Some(binary) = binary {
            notes.push(format!("{side}: {}", binary.display()));
        }
    }
    Ok(notes)
}

/// Measures a write with fdatasync to a file of `length` bytes: the fastest tenth and the median.
///
/// A put that is not batched with others takes at least this long. Extending a file costs another write. The two values
/// are far apart if other programs use the processors.
fn sync_times(directory: &Path, length: usize) -> io::Result<String> {
    let path = directory.join("sync");
    std::fs::write(&path, vec![0; length])?;
    let mut file = File::options().write(true).open(&path)?;
    file.sync_all()?;
    let mut times = Vec::new();
    for _ in 0..SYNC_WRITES {
        let start = Instant::now();
        file.write_all(&[0x5a; SYNC_BYTES])?;
        file.sync_data()?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    std::fs::remove_file(&path)?;
    Ok(format!(
        "{} (median {})",
        format_duration(times[times.len() / 10]),
        format_duration(times[times.len() / 2])
    ))
}

/// The programs to measure: name, path and additional arguments.
fn programs(options: &Compare) -> io::Result<Vec<(&'static str, &Path, &[String])>> {
    let sides = [Side::Etcd, Side::Metastore].into_iter();
    let programs = sides.filter(|side| options.only.is_none_or(|only| only == *side));
    let programs = programs.map(|side| {
        let (name, binary, arguments, missing) = match side {
            Side::Etcd => ("etcd", &options.etcd, &options.etcd_arg, ETCD_MISSING),
            Side::Metastore => (
                "metastore",
                &options.metastore,
                &options.metastore_arg,
                METASTORE_MISSING,
            ),
        };
        let binary = binary.as_deref();
        let binary = binary.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, missing))?;
        Ok((name, binary, &arguments[..]))
    });
    programs.collect()
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

#[allow(clippy::cast_precision_loss)]
fn keys_of(operations: u64) -> f64 {
    operations as f64
}

#[allow(clippy::cast_precision_loss)]
fn per_key(after: u64, before: u64, keys: u64) -> f64 {
    after.saturating_sub(before) as f64 / keys as f64
}

/// Above this load average, other programs disturb the measurement.
const LOAD_MAX: f64 = 0.7;
const SYNC_WRITES: usize = 101;
const SYNC_BYTES: usize = 4096;
const FILL_OPERATIONS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);
const SETTLE_TIME: Duration = Duration::from_secs(2);

const ETCD_MISSING: &str = "no etcd was given. `cargo x etcd` builds one and prints where it is; give it with --etcd. \
    With --only metastore, MetaStore is measured alone";
const METASTORE_MISSING: &str = "no MetaStore was given; give its server program with --metastore, or measure etcd alone with --only etcd";

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::compare;
    use crate::arguments::{Arguments, Command};

    fn rejection(line: &str) -> String {
        let Command::Compare(options) = Arguments::parse_from(line.split(' ')).command else {
            panic!("{line:?} is a comparison")
        };
        compare(&options)
            .expect_err("a server is missing")
            .to_string()
    }

    #[test]
    fn the_error_for_a_missing_server_says_how_to_get_it() {
        assert!(rejection("bench compare").contains("cargo x etcd"));
        assert!(rejection("bench compare --only metastore").contains("--metastore"));
    }
}
