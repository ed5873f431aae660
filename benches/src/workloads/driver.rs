//! Sends the requests of a workload to a server: one thread, a few connections, many requests in flight.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::client::http2::{Completion, WINDOW_BYTES_MAX};
use crate::client::pool::ConnectionPool;
use crate::client::session::Target;
use crate::client::status::Failure;
use crate::measurement::{Counts, Measurement, Meter, Tally, process};
use crate::workloads::kv::Workload;
use crate::workloads::schedule::{Due, Schedule, Until};

/// How to send a workload.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Endpoints, assigned to the connections in turn; at least one.
    pub(crate) endpoints: Vec<SocketAddr>,
    /// The processes whose processor time and memory are read.
    pub(crate) server_pids: Vec<u32>,
    /// A run fails if the servers send nothing for this long.
    pub(crate) timeout: Duration,
    pub(crate) connections: usize,
    /// Most requests in flight, distributed evenly over the connections.
    pub(crate) clients: usize,
    pub(crate) until: Until,
    /// Requests per second at fixed times. Without it, each client sends its next request as soon as it has a response.
    pub(crate) rate: Option<f64>,
    /// Time before the measurement. Its requests are not counted.
    pub(crate) warmup: Duration,
}

impl Plan {
    /// One request to `target`; other plans override fields of this one.
    pub(crate) fn at(target: Target) -> Self {
        Self {
            endpoints: vec![target.endpoint],
            server_pids: target.server_pid.into_iter().collect(),
            timeout: target.timeout,
            connections: 1,
            clients: 1,
            until: Until::Total(1),
            rate: None,
            warmup: Duration::ZERO,
        }
    }
}

pub(crate) fn run(plan: &Plan, workload: &mut Workload) -> io::Result<Measurement> {
    // Not with a fixed rate: there, a late request would count as latency of the server.
    let _batch = plan
        .rate
        .is_none()
        .then(process::BatchScheduling::begin)
        .transpose()?;
    let mut driver = Driver::connect(plan)?;
    let mut tally = Tally::new(Instant::now());
    if !plan.warmup.is_zero() {
        let schedule = Schedule::new(Instant::now(), plan.rate, Until::Elapsed(plan.warmup));
        driver.work(schedule, workload, &mut tally, &NEVER_STOPS)?;
    }
    let meter = Meter::begin(plan.server_pids.iter().copied())?;
    // Failures of the warm-up are reported too.
    let warm_up_failures = std::mem::take(&mut tally.failures);
    tally.reset(meter.start);
    driver.work(
        Schedule::new(meter.start, plan.rate, plan.until),
        workload,
        &mut tally,
        &NEVER_STOPS,
    )?;
    for (failure, count) in warm_up_failures {
        *tally.failures.entry(failure).or_default() += count;
    }
    meter.end(tally, Counts::REQUESTS)
}

/// Sends requests until `stop` is set or the plan is complete. Records the timeline.
pub(crate) fn run_until(
    plan: &Plan,
    workload: &mut Workload,
    stop: &AtomicBool,
) -> io::Result<Tally> {
    let _batch = plan
        .rate
        .is_none()
        .then(process::BatchScheduling::begin)
        .transpose()?;
    let mut driver = Driver::connect(plan)?;
    let start = Instant::now();
    let mut tally = Tally::new(start);
    tally.timeline = Some(Vec::new());
    let schedule = Schedule::new(start, plan.rate, plan.until);
    driver.work(schedule, workload, &mut tally, stop)?;
    Ok(tally)
}

/// The connections and the requests in flight.
struct Driver {
    pool: ConnectionPool,
    clients: Vec<Client>,
    free: VecDeque<usize>,
    in_flight: usize,
    completions: Vec<Completion>,
    ready: Vec<usize>,
    timeout: Duration,
}

struct Client {
    connection: usize,
    since: Instant,
}

impl Driver {
    fn connect(plan: &Plan) -> io::Result<Self> {
        let connections = plan.connections.clamp(1, plan.clients.max(1));
        let mut completions = Vec::new();
        let endpoints = plan.endpoints.iter().cycle().take(connections);
        let endpoints: Vec<_> = endpoints
            .map(|endpoint| (*endpoint, WINDOW_BYTES_MAX))
            .collect();
        let pool = ConnectionPool::connect_all(&endpoints, plan.timeout, &mut completions)?;
        let since = Instant::now();
        let clients = (0..plan.clients).map(|client| Client {
            connection: client % connections,
            since,
        });
        Ok(Self {
            pool,
            clients: clients.collect(),
            free: (0..plan.clients).collect(),
            in_flight: 0,
            completions,
            ready: Vec::new(),
            timeout: plan.timeout,
        })
    }

    /// Sends the scheduled requests until the schedule is complete or `stop` is set, and all requests have completed.
    fn work(
        &mut self,
        mut schedule: Schedule,
        workload: &mut Workload,
        tally: &mut Tally,
        stop: &AtomicBool,
    ) -> io::Result<()> {
        let mut last_received = Instant::now();
        let mut missed_counted = false;
        loop {
            let now = Instant::now();
            if stop.load(Ordering::Relaxed) {
                schedule.close(now);
            }
            let mut due = schedule.due(now);
            while let Due::Now(since) = due {
                let Some(client) = self.free_client() else {
                    break;
                };
                self.send(client, since, workload);
                schedule.issue();
                due = schedule.due(now);
            }
            if due == Due::Done && !missed_counted {
                // Their latency would be at least their wait so far.
                for since in schedule.missed(now) {
                    tally.missed += 1;
                    tally.latency.record(now - since);
                }
                missed_counted = true;
            }
            self.flush(tally)?;
            let idle = self.in_flight == 0;
            if idle && due == Due::Done {
                return Ok(());
            }
            if idle && self.free.is_empty() {
                // A run that ends early has failed, even if all requests so far succeeded.
                if tally.failures.is_empty() {
                    let reason = "no connection accepts requests";
                    tally.fail(Failure::ConnectionLost(reason.to_owned()));
                }
                return Ok(());
            }
            let next = match due {
                Due::At(next) if !self.free.is_empty() => Some(next.saturating_duration_since(now)),
                _ => None,
            };
            if idle {
                last_received = now;
            }
            let timeout = self.timeout.saturating_sub(now - last_received);
            if self.wait(next.unwrap_or(timeout).min(timeout), tally)? {
                last_received = Instant::now();
            } else if self.in_flight > 0 && last_received.elapsed() >= self.timeout {
                (0..self.in_flight).for_each(|_| tally.fail(Failure::NoResponse));
                return Ok(());
            }
        }
    }

    /// A client without a request in flight whose connection accepts requests. Clients of closed connections are
    /// removed.
    fn free_client(&mut self) -> Option<usize> {
        loop {
            let client = self.free.pop_front()?;
            if self.pool.accepts(self.clients[client].connection) {
                return Some(client);
            }
        }
    }

    fn send(&mut self, client: usize, since: Instant, workload: &mut Workload) {
        let slot = &mut self.clients[client];
        slot.since = since;
        let request = workload.next();
        self.pool.connection(slot.connection).request(
            request.headers(),
            request.body(),
            client as u64,
        );
        self.in_flight += 1;
    }

    fn flush(&mut self, tally: &mut Tally) -> io::Result<()> {
        self.pool.flush(&mut self.completions)?;
        self.count_completions(tally);
        Ok(())
    }

    /// Waits for the sockets and reads from them. Returns whether any was ready before `timeout`.
    fn wait(&mut self, timeout: Duration, tally: &mut Tally) -> io::Result<bool> {
        let mut ready = std::mem::take(&mut self.ready);
        let happened = self.pool.wait(timeout, &mut ready)?;
        for index in ready.drain(..) {
            self.pool.read(index, &mut self.completions)?;
            self.count_completions(tally);
        }
        self.ready = ready;
        Ok(happened)
    }

    /// Counts the completions and frees their clients.
    fn count_completions(&mut self, tally: &mut Tally) {
        for closed in self.pool.closed() {
            if closed.requests == 0 {
                tally.fail(Failure::ConnectionLost(closed.reason));
            }
        }
        if self.completions.is_empty() {
            return;
        }
        let now = Instant::now();
        tally.last_response = now;
        for completion in self.completions.drain(..) {
            let client = usize::try_from(completion.tag).expect("the tag is the index of a client");
            match completion.outcome {
                Ok(()) => {
                    let latency = now.saturating_duration_since(self.clients[client].since);
                    tally.succeed(now, latency);
                    tally.response_bytes += completion.data_bytes;
                }
                Err(failure) => tally.fail(failure),
            }
            self.in_flight -= 1;
            self.free.push_back(client);
        }
    }
}

/// For runs that are not stopped from outside.
static NEVER_STOPS: AtomicBool = AtomicBool::new(false);

#[cfg(test)]
mod tests;
