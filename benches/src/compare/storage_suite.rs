//! The rows of the comparison for a store that is larger than the memory limit. One server runs at a time.

#![allow(clippy::cast_precision_loss)]

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

use super::calls::{call, compact};
use super::cgroup::Cgroup;
use super::kv_suite::{KEY_BYTES, LINEARIZABLE};
use super::sampling::sample_during;
use super::server::{Server, ServerConfig};
use super::{Comparison, target};
use crate::arguments::Compare;
use crate::client::request::{PreparedRequest, write_key};
use crate::client::unary::UnaryClient;
use crate::measurement::{Measurement, Metric};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::{KeySpace, RequestKind, Workload};
use crate::workloads::schedule::Until;

const VALUE_BYTES: usize = 8000;
const FILL_CLIENTS: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(600);
/// The keys in one request that reads them back.
const BATCH_KEYS: usize = 100;
/// The updates overwrite as many keys as there are, with this many compactions in between.
const COMPACTIONS: u64 = 4;
const GET: RequestKind = RequestKind::Range {
    keys: 1,
    options: LINEARIZABLE,
};

type Metrics = io::Result<Vec<Metric>>;

impl Comparison {
    pub(super) fn storage_suite(
        &mut self,
        options: &Compare,
        directory: &Path,
        selected: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let keys = options
            .keys
            .unwrap_or(if options.quick { 25_000 } else { 250_000 });
        self.results.notes.push(format!(
            "{keys} values of {VALUE_BYTES} bytes under a limit of {} MiB",
            options.memory_limit
        ));
        for side in 0..self.server_configs.len() {
            let (config, mut rows) = (&mut self.server_configs[side], Vec::new());
            if ["fill", "updates", "reads"].into_iter().any(&selected) {
                config.cgroup = Some(Cgroup::with_memory_limit(options.memory_limit << 20)?);
                let mut server = config.start()?;
                rows.push((
                    "fill",
                    with_peaks(config, &server, || fill(&server, keys, VALUE_BYTES))?,
                ));
                server = restart(config, server, "fill", &mut rows)?;
                rows.push((
                    "read back",
                    with_peaks(config, &server, || read_back(&server, keys))?,
                ));
                if selected("updates") {
                    rows.push((
                        "updates",
                        with_peaks(config, &server, || update(&server, keys, directory))?,
                    ));
                    server = restart(config, server, "updates", &mut rows)?;
                }
                if selected("reads") {
                    rows.push(("reads", reads(&server, keys, self.round_duration)?));
                }
                server.kill()?;
                config.cgroup = None;
                config.clear()?;
            }
            if selected("list") {
                rows.push(("list of 100,000 values of 4 kB, no limit", list(config)?));
            }
            rows.iter()
                .for_each(|(row, metrics)| self.add_metrics(side, row, metrics));
        }
        Ok(())
    }
}

fn restart<'a>(
    config: &ServerConfig,
    server: Server,
    row: &'a str,
    rows: &mut Vec<(&'a str, Vec<Metric>)>,
) -> io::Result<Server> {
    server.stop()?;
    let server = config.start()?;
    rows.push((
        row,
        vec![Metric::milliseconds(
            "then a restart to the first read",
            server.first_response,
        )],
    ));
    Ok(server)
}

/// Adds the highest use of memory and disk during `work`, sampled 20 times a second.
fn with_peaks(config: &ServerConfig, server: &Server, work: impl FnOnce() -> Metrics) -> Metrics {
    let (mut memory, mut disk) = (0, 0);
    let sample = || {
        memory = server
            .usage()
            .map_or(0, |it| it.anonymous_bytes)
            .max(memory);
        // A file may be deleted while the directory is read.
        disk = config.data_bytes().unwrap_or(0).max(disk);
    };
    let mut metrics = sample_during(Duration::from_millis(50), sample, work)?;
    metrics.extend([
        Metric::count("peak anonymous memory", "MiB", memory >> 20),
        Metric::count("peak disk use", "MiB", disk >> 20),
    ]);
    metrics
        .iter()
        .for_each(|it| eprintln!("{}: {:.0} {}", it.name, it.value, it.unit));
    Ok(metrics)
}

/// Each key has its own random value, so that a mix-up is noticed.
fn entry(number: u64, value_bytes: usize) -> (Vec<u8>, Vec<u8>) {
    let (mut key, mut value) = (vec![0; KEY_BYTES], vec![0; value_bytes]);
    write_key(&mut key, number);
    Xoshiro256PlusPlus::seed_from_u64(number).fill_bytes(&mut value);
    (key, value)
}

/// Single puts, because etcd keeps its last 5,000 entries in memory, however large they are.
fn fill(server: &Server, keys: u64, value_bytes: usize) -> Metrics {
    let began = Instant::now();
    let put_from = |first: usize| {
        let mut client = UnaryClient::open(server.endpoint(), TIMEOUT)?;
        let mut entries = (first as u64..keys)
            .step_by(FILL_CLIENTS)
            .map(|it| entry(it, value_bytes));
        entries.try_for_each(|(key, value)| {
            client.call(
                "/etcdserverpb.KV/Put",
                &PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                },
            )
        })
    };
    let filled = thread::scope(|scope| {
        let clients =
            Vec::from_iter((0..FILL_CLIENTS).map(|first| scope.spawn(move || put_from(first))));
        clients
            .into_iter()
            .try_for_each(|it| it.join().expect("a client does not panic"))
    });
    filled.map_err(|failure| io::Error::other(format!("fill: {failure}")))?;
    Ok(vec![Metric::new(
        "64 clients",
        "puts/s",
        keys as f64 / began.elapsed().as_secs_f64(),
    )])
}

fn read_back(server: &Server, keys: u64) -> Metrics {
    let began = Instant::now();
    for first in (0..keys).step_by(BATCH_KEYS) {
        let [key, range_end] = [first, first + BATCH_KEYS as u64].map(|it| entry(it, 0).0);
        let found: RangeResponse = call(
            server.endpoint(),
            TIMEOUT,
            "KV/Range",
            &RangeRequest {
                key,
                range_end,
                ..RangeRequest::default()
            },
        )?;
        let expected = (first..keys)
            .take(BATCH_KEYS)
            .map(|it| entry(it, VALUE_BYTES));
        if !found
            .kvs
            .into_iter()
            .map(|it| (it.key, it.value))
            .eq(expected)
        {
            return Err(io::Error::other(format!(
                "the keys from number {first} on are not as they were put"
            )));
        }
    }
    Ok(vec![Metric::new(
        "compared with what was put",
        "keys/s",
        keys as f64 / began.elapsed().as_secs_f64(),
    )])
}

fn run(
    server: &Server,
    kind: RequestKind,
    (keys, seed): (u64, u64),
    until: Until,
    rate: Option<f64>,
) -> io::Result<Measurement> {
    let space = KeySpace {
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        keys,
        sequential: false,
        seed,
    };
    let mut workload = Workload::new(&server.endpoint().to_string(), kind, space)
        .map_err(|it| io::Error::other(it.to_string()))?;
    let plan = Plan {
        connections: 10,
        clients: 100,
        until,
        rate,
        ..Plan::at(target(server))
    };
    succeeded(driver::run(&plan, &mut workload)?)
}

fn succeeded(measurement: Measurement) -> io::Result<Measurement> {
    match measurement.failures.first_key_value() {
        Some((failure, count)) => Err(io::Error::other(format!("{count} × {failure}"))),
        None => Ok(measurement),
    }
}

fn update(server: &Server, keys: u64, directory: &Path) -> Metrics {
    let (before, mut elapsed) = (device_bytes(directory), Duration::ZERO);
    for round in 0..COMPACTIONS {
        elapsed += run(
            server,
            RequestKind::Put,
            (keys, round),
            Until::Total(keys / COMPACTIONS),
            None,
        )?
        .elapsed;
        compact(server.endpoint(), TIMEOUT, true)?;
    }
    // The last compaction's garbage belongs to the cost of the updates.
    let mut after = device_bytes(directory);
    for _ in 0..60 {
        thread::sleep(Duration::from_secs(1));
        if std::mem::replace(&mut after, device_bytes(directory)).map(|it| it + (1 << 20)) >= after
        {
            break;
        }
    }
    let ratio = before
        .zip(after)
        .map(|(before, after)| (after - before) as f64 / (keys * VALUE_BYTES as u64) as f64);
    let written = ratio.map(|it| {
        Metric::new(
            "written to the whole device, of the bytes put",
            "%",
            100.0 * it,
        )
    });
    Ok([Metric::new(
        "100 clients",
        "puts/s",
        keys as f64 / elapsed.as_secs_f64(),
    )]
    .into_iter()
    .chain(written)
    .collect())
}

/// The bytes that all processes have written to the block device of a directory. `/proc/PID/io` overstates them.
fn device_bytes(directory: &Path) -> Option<u64> {
    let device = directory.metadata().ok()?.dev();
    let stat = std::fs::read_to_string(format!(
        "/sys/dev/block/{}:{}/stat",
        libc::major(device),
        libc::minor(device)
    ))
    .ok()?;
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * 512)
}

fn cpu_seconds_each(measurement: &Measurement) -> f64 {
    let (before, after) = measurement.servers[0];
    (after.cpu - before.cpu).as_secs_f64() / measurement.succeeded as f64
}

/// After a restart no value is in MetaStore's own memory, so the few keys of the first runs are in the page cache.
fn reads(server: &Server, keys: u64, duration: Duration) -> Metrics {
    let (few, until) = ((keys.min(2000), 1), Until::Elapsed(duration));
    run(server, GET, few, Until::Total(20_000), None)?;
    let cached = run(server, GET, few, until, None)?;
    let p99 = || run(server, GET, (10, 1), until, Some(1000.0)).map(|it| it.latency.quantile(0.99));
    let alone = p99()?;
    run(
        server,
        RequestKind::Put,
        (keys, COMPACTIONS),
        Until::Total(keys / 2),
        None,
    )?;
    compact(server.endpoint(), TIMEOUT, false)?;
    let (beside, cold) = thread::scope(|scope| {
        let cold = scope.spawn(|| run(server, GET, (keys, 99), until, Some(2000.0)));
        (p99(), cold.join().expect("the load does not panic"))
    });
    Ok(vec![
        Metric::new(
            "CPU per get from the page cache",
            "µs",
            1e6 * cpu_seconds_each(&cached),
        ),
        Metric::milliseconds("p99 of 1,000 gets a second, alone", alone),
        Metric::milliseconds(
            "the same beside a compaction and 2,000 gets a second of any key",
            beside?,
        ),
        Metric::milliseconds("p99 of those gets", cold?.latency.quantile(0.99)),
    ])
}

fn list(config: &ServerConfig) -> Metrics {
    let server = config.start()?;
    fill(&server, 100_000, 4000)?;
    server.stop()?;
    let server = config.start()?;
    let request =
        PreparedRequest::fixed_range(&server.endpoint().to_string(), &[0], &[0], LINEARIZABLE);
    let plan = Plan {
        until: Until::Total(5),
        ..Plan::at(target(&server))
    };
    let metrics = with_peaks(config, &server, || {
        let listed = succeeded(driver::run(&plan, &mut Workload::fixed(request))?)?;
        Ok(vec![Metric::new(
            "CPU",
            "ms",
            1e3 * cpu_seconds_each(&listed),
        )])
    });
    server.kill()?;
    config.clear()?;
    metrics
}
