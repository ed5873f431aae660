//! The results of a run: counts, latencies, CPU time and memory.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use crate::client::status::Failure;
use crate::measurement::histogram::Histogram;
use crate::measurement::process::Usage;

pub(crate) mod histogram;
pub(crate) mod process;
pub(crate) mod report;

/// The results of one run.
pub(crate) struct Measurement {
    pub(crate) counts: Counts,
    /// Successful operations.
    pub(crate) succeeded: u64,
    pub(crate) failures: BTreeMap<Failure, u64>,
    /// Latencies of successful requests, and the waits of requests that were due but never sent.
    pub(crate) latency: Histogram,
    /// Requests that were due at the given rate but were never sent, since no client was free.
    pub(crate) missed: u64,
    /// From the first request to the last response.
    pub(crate) elapsed: Duration,
    /// Processor time of the load generator.
    pub(crate) own_cpu: Duration,
    /// Processor time and memory of each server process, before and after.
    pub(crate) servers: Vec<(Usage, Usage)>,
    /// Total length of all successful response messages.
    pub(crate) response_bytes: u64,
    /// Further results of this kind of run.
    pub(crate) metrics: Vec<Metric>,
}

/// The operations that a run counts: text for their total, and the name of a single one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) done: &'static str,
    pub(crate) each: &'static str,
}

impl Counts {
    pub(crate) const REQUESTS: Self = Self::new("requests succeeded", "request");
    pub(crate) const EVENTS: Self = Self::new("events delivered", "event");
    pub(crate) const WATCHERS: Self = Self::new("watchers created", "watcher");
    pub(crate) const RENEWALS: Self = Self::new("leases renewed", "renewal");
    pub(crate) const COMMITS: Self = Self::new("transactions committed", "commit");

    const fn new(done: &'static str, each: &'static str) -> Self {
        Self { done, each }
    }
}

/// A named value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) value: f64,
}

impl Metric {
    pub(crate) fn new(name: &'static str, unit: &'static str, value: f64) -> Self {
        Self { name, unit, value }
    }

    /// A count; exact up to 2^53.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn count(name: &'static str, unit: &'static str, count: u64) -> Self {
        Self::new(name, unit, count as f64)
    }

    /// A duration, shown in milliseconds.
    pub(crate) fn milliseconds(name: &'static str, duration: Duration) -> Self {
        Self::new(name, "ms", duration.as_secs_f64() * 1e3)
    }
}

/// Running totals of a run.
pub(crate) struct Tally {
    pub(crate) succeeded: u64,
    pub(crate) failures: BTreeMap<Failure, u64>,
    pub(crate) latency: Histogram,
    pub(crate) missed: u64,
    pub(crate) response_bytes: u64,
    pub(crate) last_response: Instant,
    /// Set if the time of each success is needed.
    pub(crate) timeline: Option<Timeline>,
}

/// The end and the latency of each successful request, in the order of their ends.
pub(crate) type Timeline = Vec<(Instant, Duration)>;

impl Tally {
    pub(crate) fn new(start: Instant) -> Self {
        Self {
            succeeded: 0,
            failures: BTreeMap::new(),
            latency: Histogram::new(),
            missed: 0,
            response_bytes: 0,
            last_response: start,
            timeline: None,
        }
    }

    /// Counts a success that ended at `now`.
    pub(crate) fn succeed(&mut self, now: Instant, latency: Duration) {
        self.succeeded += 1;
        self.latency.record(latency);
        self.last_response = now;
        if let Some(timeline) = &mut self.timeline {
            timeline.push((now, latency));
        }
    }

    pub(crate) fn fail(&mut self, failure: Failure) {
        *self.failures.entry(failure).or_default() += 1;
    }

    /// Resets all totals but the failures: a failure of the warm-up must be reported too.
    pub(crate) fn reset(&mut self, start: Instant) {
        let failures = std::mem::take(&mut self.failures);
        *self = Self::new(start);
        self.failures = failures;
    }
}

/// Measures time, processor time and memory from its start on.
pub(crate) struct Meter {
    server_pids: Vec<u32>,
    servers_before: Vec<Usage>,
    own_before: Duration,
    pub(crate) start: Instant,
}

impl Meter {
    /// Starts. `server_pids` are the processes to read.
    pub(crate) fn begin(server_pids: impl IntoIterator<Item = u32>) -> io::Result<Self> {
        let server_pids: Vec<u32> = server_pids.into_iter().collect();
        Ok(Self {
            servers_before: usages(&server_pids)?,
            server_pids,
            own_before: process::own_cpu(),
            start: Instant::now(),
        })
    }

    /// Ends the measurement.
    pub(crate) fn end(self, tally: Tally, counts: Counts) -> io::Result<Measurement> {
        let servers_after = usages(&self.server_pids)?;
        Ok(Measurement {
            counts,
            succeeded: tally.succeeded,
            failures: tally.failures,
            latency: tally.latency,
            missed: tally.missed,
            elapsed: tally.last_response.saturating_duration_since(self.start),
            own_cpu: process::own_cpu() - self.own_before,
            servers: self.servers_before.into_iter().zip(servers_after).collect(),
            response_bytes: tally.response_bytes,
            metrics: Vec::new(),
        })
    }
}

fn usages(pids: &[u32]) -> io::Result<Vec<Usage>> {
    pids.iter().copied().map(process::usage).collect()
}
