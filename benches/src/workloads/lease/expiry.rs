//! Puts at a fixed rate while many leases expire at about the same time, each with one key.

use std::io;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use prost::Message as _;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use super::{GrantSession, connect, invalid};
use crate::client::http2::{Completion, Receiver};
use crate::client::pool::ConnectionPool;
use crate::client::request::{PUT_PATH, RANGE_PATH, WATCH_PATH, encode, headers, watch, write_key};
use crate::client::session::{Next, Session, Target, run_session};
use crate::client::status::Failure;
use crate::client::watch_response::{DecodeError, WatchResponse};
use crate::measurement::histogram::Histogram;
use crate::measurement::{Counts, Measurement, Meter, Metric, Tally};
use crate::workloads::schedule::{Due, Schedule, Until};

/// Number of leases and rate of puts. A plain value, so that suites can be constant tables.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Config {
    pub(crate) leases: usize,
    /// Time to live of every lease. Granting the leases and putting their keys must take less time.
    pub(crate) ttl_seconds: u32,
    pub(crate) connections: usize,
    /// Puts per second, of keys without a lease.
    pub(crate) rate: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    pub(crate) config: Config,
    /// How long the puts continue after all keys have expired, for comparison.
    pub(crate) after: Duration,
    pub(crate) value_bytes: usize,
    pub(crate) seed: u64,
}

/// Measures puts before, during and after the expiry. Every key must be deleted, and a watcher must receive every
/// deletion.
pub(crate) fn run(plan: &Plan) -> io::Result<Measurement> {
    if plan.config.leases == 0
        || plan.config.connections == 0
        || !(plan.config.rate.is_finite() && plan.config.rate > 0.0)
    {
        return Err(invalid("leases, connections and rate must be above zero"));
    }
    let mut pool = connect(&plan.target, plan.config.connections)?;
    let authority = plan.target.endpoint.to_string();
    let started = Instant::now();
    let mut grants = GrantSession::new(
        &authority,
        plan.config.connections,
        plan.config.leases,
        plan.config.ttl_seconds,
    );
    run_session(&mut pool, &mut grants, plan.target.timeout)?;
    let granted = Instant::now();
    let mut session = ExpirySession::new(plan, &authority, &mut pool, grants.leases)?;
    session.tally.failures = grants.tally.failures;
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let ready = Instant::now();
    // No lease may expire earlier, since none was granted before `started`.
    let first_end = started + Duration::from_secs(plan.config.ttl_seconds.into());
    if ready + QUIET_MIN > first_end && session.tally.failures.is_empty() {
        let what = format!(
            "grants and keys took {:.1} s: give the leases more time to live",
            (ready - started).as_secs_f64()
        );
        return Err(invalid(&what));
    }
    let meter = Meter::begin(plan.target.server_pid)?;
    session.tally.reset(meter.start);
    session.begin(plan, meter.start, first_end);
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let tally = std::mem::replace(&mut session.tally, Tally::new(meter.start));
    let mut measurement = meter.end(tally, Counts::REQUESTS)?;
    measurement.metrics = metrics(plan, &session, granted - started, first_end);
    let remaining = session.remaining(&mut pool, plan)?;
    measurement
        .failures
        .extend(std::mem::take(&mut session.tally.failures));
    if remaining > 0 {
        let what = format!("{remaining} keys of expired leases are still there");
        measurement.failures.insert(Failure::Wrong(what), 1);
    }
    Ok(measurement)
}

fn metrics(
    plan: &Plan,
    session: &ExpirySession,
    grants: Duration,
    first_end: Instant,
) -> Vec<Metric> {
    let leases = Metric::count("", "", plan.config.leases as u64).value;
    let mut metrics = vec![Metric::new(
        "leases granted",
        "/s",
        leases / grants.as_secs_f64(),
    )];
    let names = [
        (
            "put p50 before",
            "put p99 before",
            "put p99.9 before",
            "put max before",
        ),
        (
            "put p50 during",
            "put p99 during",
            "put p99.9 during",
            "put max during",
        ),
        (
            "put p50 after",
            "put p99 after",
            "put p99.9 after",
            "put max after",
        ),
    ];
    for (names, histogram) in names.into_iter().zip(&session.puts) {
        metrics.extend([
            Metric::milliseconds(names.0, histogram.quantile(0.5)),
            Metric::milliseconds(names.1, histogram.quantile(0.99)),
            Metric::milliseconds(names.2, histogram.quantile(0.999)),
            Metric::milliseconds(names.3, histogram.max()),
        ]);
    }
    if let (Some(first), Some(last)) = (session.first_deleted, session.last_deleted) {
        let since_end = |time: Instant| time.saturating_duration_since(first_end).as_secs_f64();
        metrics.extend([
            Metric::new(
                "first key gone after the first lease's end",
                "s",
                since_end(first),
            ),
            Metric::new(
                "all keys gone after the first lease's end",
                "s",
                since_end(last),
            ),
        ]);
    }
    metrics
}

/// Puts one key per lease, then puts other keys at a fixed rate and watches the deletions.
struct ExpirySession {
    tally: Tally,
    /// Latencies of the puts before, during and after the expiry.
    puts: [Histogram; 3],
    /// Leases without a key so far.
    leases: Vec<i64>,
    keys: usize,
    deleted: usize,
    first_deleted: Option<Instant>,
    last_deleted: Option<Instant>,
    first_end: Instant,
    schedule: Option<Schedule>,
    after: Duration,
    /// The next deletion must arrive by then.
    deadline: Instant,
    timeout: Duration,
    /// When each put in flight was due. Its slot is its tag.
    pending: Vec<Instant>,
    free: Vec<usize>,
    /// Whether the session only waits for the number of remaining keys.
    counting: bool,
    remaining: Option<i64>,
    watching: bool,
    connections: usize,
    sent: usize,
    headers: Vec<u8>,
    value: Vec<u8>,
    rng: Xoshiro256PlusPlus,
    now: Instant,
}

impl ExpirySession {
    /// Starts to watch the keys of the leases.
    fn new(
        plan: &Plan,
        authority: &str,
        pool: &mut ConnectionPool,
        leases: Vec<i64>,
    ) -> io::Result<Self> {
        let now = Instant::now();
        let connection = pool.connection(0);
        let stream = connection
            .open_stream(&headers(authority, WATCH_PATH), WATCH)
            .ok_or_else(|| invalid("the server allows no stream"))?;
        connection.send(stream, &watch(PREFIX, PREFIX_END));
        Ok(Self {
            tally: Tally::new(now),
            puts: [(); 3].map(|()| Histogram::new()),
            keys: leases.len(),
            leases,
            deleted: 0,
            first_deleted: None,
            last_deleted: None,
            first_end: now,
            schedule: None,
            after: plan.after,
            deadline: now,
            timeout: plan.target.timeout,
            pending: vec![now; IN_FLIGHT],
            free: (0..IN_FLIGHT).collect(),
            counting: false,
            remaining: None,
            watching: false,
            connections: plan.config.connections,
            sent: 0,
            headers: headers(authority, PUT_PATH),
            value: vec![b'.'; plan.value_bytes],
            rng: Xoshiro256PlusPlus::seed_from_u64(plan.seed),
            now,
        })
    }

    fn begin(&mut self, plan: &Plan, start: Instant, first_end: Instant) {
        self.schedule = Some(Schedule::new(
            start,
            Some(plan.config.rate),
            Until::Elapsed(FOREVER),
        ));
        self.first_end = first_end;
        self.deadline = first_end + self.timeout;
    }

    /// Returns how many keys with a lease are left.
    fn remaining(&mut self, pool: &mut ConnectionPool, plan: &Plan) -> io::Result<i64> {
        let range = headers(&plan.target.endpoint.to_string(), RANGE_PATH);
        let request = RangeRequest {
            key: PREFIX.to_vec(),
            range_end: PREFIX_END.to_vec(),
            count_only: true,
            ..RangeRequest::default()
        };
        if pool.accepts(0) {
            pool.connection(0)
                .fetch(&range, &encode(&request), REMAINING);
            self.counting = true;
            run_session(pool, self, plan.target.timeout)?;
        }
        Ok(self.remaining.unwrap_or_default())
    }

    fn put(&mut self, since: Instant, lease: Option<i64>, pool: &mut ConnectionPool) {
        let Some(slot) = self.free.pop() else {
            return;
        };
        self.pending[slot] = since;
        let (prefix, number) = match lease {
            Some(_) => (PREFIX, self.leases.len() as u64),
            None => (&b""[..], self.rng.random_range(0..PUT_KEYS)),
        };
        let mut key = prefix.to_vec();
        key.resize(prefix.len() + KEY_DIGITS, 0);
        write_key(&mut key[prefix.len()..], number);
        let request = PutRequest {
            key,
            value: self.value.clone(),
            lease: lease.unwrap_or_default(),
            ..PutRequest::default()
        };
        let connection = pool.connection(self.sent % self.connections);
        connection.request(&self.headers, &encode(&request), slot as u64);
        self.sent += 1;
    }

    /// Whether a put that was due at `since` belongs to the time before (0), during (1) or after (2) the expiry.
    fn phase(&self, since: Instant) -> usize {
        let last = self.last_deleted.filter(|_| self.deleted >= self.keys);
        match last {
            _ if since < self.first_end => 0,
            Some(last) if since > last => 2,
            _ => 1,
        }
    }

    fn handle_watch_response(&mut self, message: &[u8]) -> Result<(), &'static str> {
        let invalid = |DecodeError| "an invalid watch response";
        let response = WatchResponse::decode(message).map_err(invalid)?;
        if response.canceled {
            return Err("the watcher was cancelled");
        }
        self.watching |= response.created;
        for event in response.events() {
            let event = event.map_err(invalid)?;
            if !event.key.starts_with(PREFIX) {
                return Err("an event of a key that is not watched");
            }
            if event.deleted {
                if self.now < self.first_end {
                    return Err("a key went before its lease could end");
                }
                self.deleted += 1;
                self.first_deleted.get_or_insert(self.now);
                self.last_deleted = Some(self.now);
                self.deadline = self.now + self.timeout;
            }
        }
        Ok(())
    }
}

impl Receiver for ExpirySession {
    fn received_at(&mut self, now: Instant) {
        self.now = now;
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        if tag == REMAINING {
            self.remaining = RangeResponse::decode(message).ok().map(|it| it.count);
            return;
        }
        if let Err(what) = self.handle_watch_response(message) {
            self.fail(Failure::Wrong(what.to_owned()));
        }
    }

    fn completed(&mut self, completion: Completion) {
        match completion.outcome {
            Ok(()) if completion.tag == WATCH => {
                self.fail(Failure::Incomplete("the watch stream ended"));
            }
            Ok(()) if completion.tag == REMAINING => {}
            Ok(()) => {
                let slot = usize::try_from(completion.tag).expect("the tag is the slot of a put");
                let since = self.pending[slot];
                let latency = self.now.saturating_duration_since(since);
                self.tally.succeed(self.now, latency);
                self.tally.response_bytes += completion.data_bytes;
                if self.schedule.is_some() {
                    let phase = self.phase(since);
                    self.puts[phase].record(latency);
                }
                self.free.push(slot);
            }
            Err(failure) => self.fail(failure),
        }
    }
}

impl Session for ExpirySession {
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        if !self.tally.failures.is_empty() || self.remaining.is_some() {
            return Ok(Next::Done);
        }
        if self.counting {
            return Ok(Next::OnReceive);
        }
        let idle = self.free.len() == self.pending.len();
        while self.watching && !self.free.is_empty() {
            let Some(lease) = self.leases.pop() else {
                break;
            };
            self.put(now, Some(lease), pool);
        }
        let Some(schedule) = &self.schedule else {
            let done = self.watching && idle && self.leases.is_empty();
            return Ok(if done { Next::Done } else { Next::OnReceive });
        };
        let all_deleted = self.deleted >= self.keys;
        let end = self
            .last_deleted
            .filter(|_| all_deleted)
            .map(|last| last + self.after);
        if end.is_some_and(|end| now >= end) {
            return Ok(if idle { Next::Done } else { Next::OnReceive });
        }
        if !all_deleted && now >= self.deadline {
            let what = format!(
                "{} of {} keys did not go",
                self.keys - self.deleted,
                self.keys
            );
            self.fail(Failure::Wrong(what));
            return Ok(Next::Done);
        }
        match schedule.due(now) {
            Due::Now(_) if self.free.is_empty() => Ok(Next::OnReceive),
            Due::Now(since) => {
                self.schedule.as_mut().map(Schedule::issue);
                self.put(since, None, pool);
                Ok(Next::At(now))
            }
            Due::At(time) => Ok(Next::At(time)),
            Due::Done => Ok(Next::OnReceive),
        }
    }

    fn fail(&mut self, failure: Failure) {
        self.tally.fail(failure);
    }
}

/// Tag of the watch stream. The tags of puts are their slots.
const WATCH: u64 = 1 << 63;
/// Tag of the request for the number of remaining keys.
const REMAINING: u64 = 1 << 62;
/// Puts in flight.
const IN_FLIGHT: usize = 1000;
const PREFIX: &[u8] = b"leased/";
/// The first key after all keys with the prefix.
const PREFIX_END: &[u8] = b"leased0";
const KEY_DIGITS: usize = 16;
const PUT_KEYS: u64 = 10_000;
/// Least time to measure before the expiry.
const QUIET_MIN: Duration = Duration::from_secs(3);
const FOREVER: Duration = Duration::from_secs(1 << 20);
