//! Watch workloads: delivery of events to many watchers, creation of watchers, and watchers that stop reading for a
//! while.

use std::io;
use std::time::{Duration, Instant};

use crate::client::http2::{WINDOW_BYTES_DEFAULT, WINDOW_BYTES_MAX};
use crate::client::pool::ConnectionPool;
use crate::client::request::{WATCH_PATH, headers, keys_max};
use crate::client::session::{Target, run_session};
use crate::client::status::Failure;
use crate::measurement::process::{self, BatchScheduling, Usage};
use crate::measurement::{Counts, Measurement, Meter, Metric, Tally};
use crate::workloads::schedule::{Schedule, Until};

use event_log::{EventLog, Watcher};
use session::{Memory, Puts, STAMP_BYTES, Stream, WatchSession};

mod event_log;
mod session;

/// Number of watchers, streams and keys, and the rate of puts. A plain value, so that suites can be constant tables.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Config {
    /// Fast watchers: they always read.
    pub(crate) watchers: usize,
    /// Slow watchers: they stop reading for a while. They have as many streams and connections of their own as the fast
    /// ones.
    pub(crate) slow: usize,
    /// Watchers are assigned to streams in turn, and streams to connections.
    pub(crate) streams: usize,
    pub(crate) connections: usize,
    /// Keys are assigned to watchers in turn. Puts choose keys at random. 0 means one key per watcher.
    pub(crate) keys: u64,
    /// Consecutive keys per watcher of a range.
    pub(crate) range_keys: u64,
    /// Share of the watchers that watch a range instead of one key, 0 to 1.
    pub(crate) ranges: f64,
    /// Create requests in flight per stream.
    pub(crate) creating: usize,
    pub(crate) put_connections: usize,
    /// Most puts in flight. A put is in flight until it is acknowledged and all fast watchers have received it.
    pub(crate) in_flight: usize,
    /// Puts per second at fixed times. Without it, the next put follows as soon as another one is complete.
    pub(crate) rate: Option<f64>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    pub(crate) config: Config,
    pub(crate) key_bytes: usize,
    /// Values have at least eight bytes, which hold the number of the put.
    pub(crate) value_bytes: usize,
    pub(crate) seed: u64,
    pub(crate) until: Until,
    pub(crate) warmup: Duration,
}

impl Config {
    /// 1,000 watchers of one key.
    pub(crate) const THOUSAND: Self = Self {
        watchers: 1000,
        slow: 0,
        streams: 10,
        connections: 10,
        keys: 1,
        range_keys: 1,
        ranges: 0.0,
        creating: 100,
        put_connections: 1,
        in_flight: 10,
        rate: None,
    };

    /// 100,000 watchers with one key each. A few puts check that they work.
    pub(crate) const IDLE: Self = Self {
        watchers: 100_000,
        keys: 0,
        in_flight: OPEN_LOOP,
        rate: Some(1000.0),
        ..Self::THOUSAND
    };

    fn keys(&self) -> u64 {
        match self.keys {
            0 => self.watchers as u64,
            keys => keys,
        }
    }

    fn check(&self, key_bytes: usize) -> Result<(), &'static str> {
        let end = self.keys().checked_add(self.range_keys);
        if self.keys() == 0 || self.range_keys == 0 || self.creating == 0 || self.in_flight == 0 {
            return Err("keys, creations and puts in flight must be above zero");
        }
        if self.streams == 0 || self.connections == 0 || self.put_connections == 0 {
            return Err("streams and connections must be above zero");
        }
        if end.is_none_or(|end| end > keys_max(key_bytes)) {
            return Err("the key size is too small for that many keys");
        }
        if !(0.0..=1.0).contains(&self.ranges) {
            return Err("the share of ranges must be between 0 and 1");
        }
        if self
            .rate
            .is_some_and(|rate| !(rate.is_finite() && rate > 0.0))
        {
            return Err("the rate must be above zero");
        }
        Ok(())
    }

    /// The fast or slow watcher `number`.
    fn watcher(&self, number: usize, fast: bool) -> Watcher {
        let count = if fast { self.watchers } else { self.slow };
        #[allow(clippy::cast_precision_loss)]
        let ranged = (number as f64 + 0.5) < self.ranges * count as f64;
        let keys = if ranged { self.range_keys } else { 1 };
        Watcher::new(number as u64 % self.keys(), keys, fast)
    }
}

/// Puts keys and counts every delivered event.
pub(crate) fn deliver(plan: &Plan) -> io::Result<Measurement> {
    let _batch = batch_scheduling(plan)?;
    let (mut pool, mut session) = connect(plan)?;
    let timeout = plan.target.timeout;
    run_session(&mut pool, &mut session, timeout)?;
    if !plan.warmup.is_zero() && !session.failed() {
        let start = Instant::now();
        let schedule = Schedule::new(start, plan.config.rate, Until::Elapsed(plan.warmup));
        session.begin(Some(schedule), true, start);
        run_session(&mut pool, &mut session, timeout)?;
    }
    puts(plan, &mut pool, &mut session)
}

/// Creates the watchers. With `idle`, also measures the memory that they need and checks that they work.
pub(crate) fn create(plan: &Plan, idle: bool) -> io::Result<Measurement> {
    let batch = BatchScheduling::begin()?;
    let (mut pool, mut session) = connect(plan)?;
    let usage = || plan.target.server_pid.map(process::usage).transpose();
    let before = usage()?;
    let meter = Meter::begin(plan.target.server_pid)?;
    session.tally.reset(meter.start);
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let start = Instant::now();
    let tally = std::mem::replace(&mut session.tally, Tally::new(start));
    let mut created = meter.end(tally, Counts::WATCHERS)?;
    drop(batch);
    if !idle || !created.failures.is_empty() {
        return Ok(created);
    }
    std::thread::sleep(SETTLE_TIME);
    if let Some((before, after)) = before.zip(usage()?) {
        created.metrics = memory_per_watcher(before, after, created.succeeded);
    }
    let probed = puts(plan, &mut pool, &mut session)?;
    created.metrics.extend([
        Metric::milliseconds("delivery p50 beside them", probed.latency.quantile(0.5)),
        Metric::milliseconds("delivery p99 beside them", probed.latency.quantile(0.99)),
        Metric::new(
            "server CPU per event",
            "µs",
            probed.server_cpu_us().unwrap_or(f64::NAN),
        ),
    ]);
    created.failures = probed.failures;
    Ok(created)
}

/// Puts keys while the slow watchers do not read. Afterwards they read on and must receive everything.
pub(crate) fn slow(plan: &Plan) -> io::Result<Measurement> {
    let Until::Elapsed(length) = plan.until else {
        return Err(invalid("a run with slow watchers needs a duration"));
    };
    let (mut pool, mut session) = connect(plan)?;
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let slow_connections = plan.config.connections..2 * plan.config.connections;
    slow_connections
        .clone()
        .try_for_each(|connection| pool.pause(connection))?;
    let meter = Meter::begin(plan.target.server_pid)?;
    session.memory = plan.target.server_pid.map(|server_pid| Memory {
        server_pid,
        every: length / MEMORY_READINGS,
        next: meter.start,
        rss_bytes: Vec::new(),
    });
    let schedule = Schedule::new(meter.start, plan.config.rate, plan.until);
    session.begin(Some(schedule), false, meter.start);
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let rss_bytes = session.memory.take().map(|memory| memory.rss_bytes);
    let puts = session.puts.quantile(0.99);
    let start = Instant::now();
    let tally = std::mem::replace(&mut session.tally, Tally::new(start));
    let mut measurement = meter.end(tally, Counts::EVENTS)?;
    if !measurement.failures.is_empty() {
        return Ok(measurement);
    }
    slow_connections
        .clone()
        .try_for_each(|connection| pool.resume(connection))?;
    session.begin(None, true, start);
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    check_received(&mut session);
    measurement
        .failures
        .extend(std::mem::take(&mut session.tally.failures));
    let metrics = &mut measurement.metrics;
    metrics.push(Metric::milliseconds("put p99", puts));
    let caught_up = session.tally.last_response.saturating_duration_since(start);
    metrics.push(Metric::milliseconds("slow ones caught up after", caught_up));
    metrics.push(Metric::milliseconds(
        "slow ones' longest delay",
        session.slow.max(),
    ));
    if let (Some(rss_bytes), Some(pid)) = (rss_bytes, plan.target.server_pid) {
        let last = process::usage(pid)?.rss_bytes;
        metrics.extend(memory_over_time(&rss_bytes, last));
    }
    Ok(measurement)
}

/// Puts keys until the plan is complete and every watcher has received everything.
fn puts(
    plan: &Plan,
    pool: &mut ConnectionPool,
    session: &mut WatchSession,
) -> io::Result<Measurement> {
    let meter = Meter::begin(plan.target.server_pid)?;
    if !session.failed() {
        let schedule = Schedule::new(meter.start, plan.config.rate, plan.until);
        session.begin(Some(schedule), true, meter.start);
        run_session(pool, session, plan.target.timeout)?;
        check_received(session);
    }
    let tally = std::mem::replace(&mut session.tally, Tally::new(meter.start));
    let mut measurement = meter.end(tally, Counts::EVENTS)?;
    let count = session.puts.count();
    let per_second = Metric::count("puts", "/s", count).value / measurement.elapsed.as_secs_f64();
    measurement.metrics = vec![
        Metric::new("puts", "/s", per_second),
        Metric::milliseconds("put to response p50", session.puts.quantile(0.5)),
        Metric::milliseconds("put to response p99", session.puts.quantile(0.99)),
        Metric::milliseconds(
            "response to event p50",
            session.after_response.quantile(0.5),
        ),
        Metric::milliseconds(
            "response to event p99",
            session.after_response.quantile(0.99),
        ),
        Metric::milliseconds(
            "response to event p99.9",
            session.after_response.quantile(0.999),
        ),
    ];
    Ok(measurement)
}

/// Reports watchers that did not receive exactly the events of their keys.
fn check_received(session: &mut WatchSession) {
    let mismatched = session.event_log.mismatched();
    if mismatched > 0 {
        let what = format!("{mismatched} watchers without exactly the events of their puts");
        session.tally.fail(Failure::Wrong(what));
    }
}

/// Opens the connections and streams and assigns the watchers to them. Creates no watcher yet.
fn connect(plan: &Plan) -> io::Result<(ConnectionPool, WatchSession)> {
    let config = &plan.config;
    config.check(plan.key_bytes).map_err(invalid)?;
    let groups = if config.slow > 0 { 2 } else { 1 };
    let mut windows = vec![WINDOW_BYTES_MAX; config.connections];
    if config.slow > 0 {
        windows.extend(vec![WINDOW_BYTES_DEFAULT; config.connections]);
    }
    let put_connections = windows.len()..windows.len() + config.put_connections;
    windows.extend(vec![WINDOW_BYTES_MAX; config.put_connections]);
    let authority = plan.target.endpoint.to_string();
    let mut completions = Vec::new();
    let mut pool = ConnectionPool::connect(
        plan.target.endpoint,
        &windows,
        plan.target.timeout,
        &mut completions,
    )?;
    let headers = headers(&authority, WATCH_PATH);
    let mut streams = Vec::new();
    for number in 0..groups * config.streams {
        let group = number / config.streams;
        let connection = group * config.connections + number % config.streams % config.connections;
        let opened = pool
            .connection(connection)
            .open_stream(&headers, number as u64)
            .ok_or_else(|| invalid("the server does not allow that many streams"))?;
        streams.push(Stream::new(connection, opened));
    }
    let mut watchers = Vec::with_capacity(config.watchers + config.slow);
    for (group, count) in [config.watchers, config.slow].into_iter().enumerate() {
        for number in 0..count {
            streams[group * config.streams + number % config.streams].add(watchers.len());
            watchers.push(config.watcher(number, group == 0));
        }
    }
    let event_log = EventLog::new(plan.key_bytes, config.keys(), watchers);
    let puts = Puts {
        authority: &authority,
        connections: put_connections,
        keys: config.keys(),
        value_bytes: plan.value_bytes.max(STAMP_BYTES),
        in_flight: config.in_flight,
        seed: plan.seed,
    };
    let session = WatchSession::new(event_log, streams, config.creating, puts);
    Ok((pool, session))
}

/// Not with a fixed rate: there, a late put would count as latency of the server.
fn batch_scheduling(plan: &Plan) -> io::Result<Option<BatchScheduling>> {
    plan.config
        .rate
        .is_none()
        .then(BatchScheduling::begin)
        .transpose()
}

fn memory_per_watcher(before: Usage, after: Usage, watchers: u64) -> Vec<Metric> {
    let per_watcher = |after: u64, before: u64| {
        let bytes = Metric::count("", "", after.saturating_sub(before)).value;
        bytes / Metric::count("", "", watchers.max(1)).value
    };
    vec![
        Metric::count(
            "server memory before, resident",
            "MiB",
            before.rss_bytes >> 20,
        ),
        Metric::count(
            "server memory after, resident",
            "MiB",
            after.rss_bytes >> 20,
        ),
        Metric::new(
            "server memory per watcher, resident",
            "bytes",
            per_watcher(after.rss_bytes, before.rss_bytes),
        ),
        Metric::new(
            "server memory per watcher, anonymous",
            "bytes",
            per_watcher(after.anonymous_bytes, before.anonymous_bytes),
        ),
    ]
}

fn memory_over_time(rss_bytes: &[u64], last: u64) -> Vec<Metric> {
    let at = |index: usize| rss_bytes.get(index).copied().unwrap_or_default() >> 20;
    let end = rss_bytes.len().saturating_sub(1);
    vec![
        Metric::count("server memory at the start", "MiB", at(0)),
        Metric::count("server memory in the middle", "MiB", at(end / 2)),
        Metric::count("server memory at the end of the puts", "MiB", at(end)),
        Metric::count("server memory when all has arrived", "MiB", last >> 20),
    ]
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

/// Most puts in flight at a fixed rate: only a server that is far behind reaches it.
pub(crate) const OPEN_LOOP: usize = 1000;
/// Time for the server to free memory that only the creation needed.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const MEMORY_READINGS: u32 = 20;

#[cfg(test)]
mod tests;
