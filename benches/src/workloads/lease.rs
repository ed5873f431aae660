//! Lease workloads: renewals over streams, and puts while many leases expire.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
};
use prost::Message as _;

use crate::client::http2::{Completion, Receiver, WINDOW_BYTES_MAX};
use crate::client::pool::ConnectionPool;
use crate::client::request::{GRANT_PATH, KEEP_ALIVE_PATH, PREFIX_BYTES, encode, headers};
use crate::client::session::{Next, Session, Target, run_session};
use crate::client::status::Failure;
use crate::measurement::process::BatchScheduling;
use crate::measurement::{Counts, Measurement, Meter, Tally};
use crate::workloads::schedule::{Due, Schedule, Until};

pub(crate) mod expiry;

/// How many leases are renewed, and over how many streams. A plain value, so that suites can be constant tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewals {
    /// Number of streams, each with one renewal in flight.
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    /// Leases per stream, renewed in turn.
    pub(crate) leases: usize,
    pub(crate) ttl_seconds: u32,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    pub(crate) renewals: Renewals,
    pub(crate) rate: Option<f64>,
    pub(crate) until: Until,
    pub(crate) warmup: Duration,
}

/// Grants the leases, then renews them. Each response must name the requested lease, with time left.
pub(crate) fn keep_alive(plan: &Plan) -> io::Result<Measurement> {
    let renewals = &plan.renewals;
    if renewals.clients == 0 || renewals.leases == 0 {
        return Err(invalid("clients and leases must be above zero"));
    }
    if plan
        .rate
        .is_some_and(|rate| !(rate.is_finite() && rate > 0.0))
    {
        return Err(invalid("the rate must be above zero"));
    }
    let _batch = plan
        .rate
        .is_none()
        .then(BatchScheduling::begin)
        .transpose()?;
    let connections = renewals.connections.clamp(1, renewals.clients);
    let mut pool = connect(&plan.target, connections)?;
    let count = renewals.clients * renewals.leases;
    let authority = plan.target.endpoint.to_string();
    let mut grants = GrantSession::new(&authority, connections, count, renewals.ttl_seconds);
    run_session(&mut pool, &mut grants, plan.target.timeout)?;
    let mut session =
        KeepAliveSession::new(&mut pool, &authority, plan, connections, &grants.leases)?;
    session.tally.failures = grants.tally.failures;
    if !plan.warmup.is_zero() && session.tally.failures.is_empty() {
        let start = Instant::now();
        session.schedule = Schedule::new(start, plan.rate, Until::Elapsed(plan.warmup));
        run_session(&mut pool, &mut session, plan.target.timeout)?;
    }
    let meter = Meter::begin(plan.target.server_pid)?;
    session.tally.reset(meter.start);
    if session.tally.failures.is_empty() {
        session.schedule = Schedule::new(meter.start, plan.rate, plan.until);
        run_session(&mut pool, &mut session, plan.target.timeout)?;
    }
    meter.end(session.tally, Counts::RENEWALS)
}

fn connect(target: &Target, connections: usize) -> io::Result<ConnectionPool> {
    let windows = vec![WINDOW_BYTES_MAX; connections];
    ConnectionPool::connect(target.endpoint, &windows, target.timeout, &mut Vec::new())
}

/// Grants leases, many at a time, with ids that the server chooses.
struct GrantSession {
    headers: Vec<u8>,
    request: Vec<u8>,
    connections: usize,
    wanted: usize,
    requested: usize,
    leases: Vec<i64>,
    in_flight: usize,
    tally: Tally,
}

impl GrantSession {
    fn new(authority: &str, connections: usize, wanted: usize, ttl_seconds: u32) -> Self {
        let request = LeaseGrantRequest {
            ttl: ttl_seconds.into(),
            ..LeaseGrantRequest::default()
        };
        Self {
            headers: headers(authority, GRANT_PATH),
            request: encode(&request),
            connections,
            wanted,
            requested: 0,
            leases: Vec::with_capacity(wanted),
            in_flight: 0,
            tally: Tally::new(Instant::now()),
        }
    }
}

impl Receiver for GrantSession {
    fn message(&mut self, _: u64, message: &[u8]) {
        match LeaseGrantResponse::decode(message) {
            Ok(lease) if lease.id != 0 && lease.ttl > 0 => self.leases.push(lease.id),
            _ => self.fail(Failure::Wrong("a grant without a lease".to_owned())),
        }
    }

    fn completed(&mut self, completion: Completion) {
        self.in_flight -= 1;
        if let Err(failure) = completion.outcome {
            self.fail(failure);
        }
    }
}

impl Session for GrantSession {
    fn poll(&mut self, _: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        let failed = !self.tally.failures.is_empty();
        while !failed && self.requested < self.wanted && self.in_flight < IN_FLIGHT {
            let connection = pool.connection(self.requested % self.connections);
            connection.fetch(&self.headers, &self.request, 0);
            self.requested += 1;
            self.in_flight += 1;
        }
        let done = self.in_flight == 0;
        Ok(if done { Next::Done } else { Next::OnReceive })
    }

    fn fail(&mut self, failure: Failure) {
        self.tally.fail(failure);
    }
}

/// Renews leases over streams.
struct KeepAliveSession {
    tally: Tally,
    schedule: Schedule,
    clients: Vec<Client>,
    free: VecDeque<usize>,
    now: Instant,
}

struct Client {
    connection: usize,
    stream: u32,
    leases: Vec<i64>,
    /// Index of the lease that is being renewed, or of the next one.
    next: usize,
    since: Instant,
    busy: bool,
}

impl KeepAliveSession {
    /// Opens a stream for each client and distributes the leases.
    fn new(
        pool: &mut ConnectionPool,
        authority: &str,
        plan: &Plan,
        connections: usize,
        leases: &[i64],
    ) -> io::Result<Self> {
        let now = Instant::now();
        let headers = headers(authority, KEEP_ALIVE_PATH);
        let mut clients = Vec::new();
        for (client, leases) in leases.chunks(plan.renewals.leases).enumerate() {
            let connection = client % connections;
            let stream = pool
                .connection(connection)
                .open_stream(&headers, client as u64);
            clients.push(Client {
                connection,
                stream: stream
                    .ok_or_else(|| invalid("the server does not allow that many streams"))?,
                leases: leases.to_vec(),
                next: 0,
                since: now,
                busy: false,
            });
        }
        Ok(Self {
            tally: Tally::new(now),
            schedule: Schedule::new(now, None, Until::Total(0)),
            free: (0..clients.len()).collect(),
            clients,
            now,
        })
    }

    fn handle_message(&mut self, client: usize, message: &[u8]) -> Result<(), &'static str> {
        let lease = LeaseKeepAliveResponse::decode(message)
            .map_err(|_| "a response that cannot be decoded")?;
        let slot = &mut self.clients[client];
        if !slot.busy {
            return Err("a renewal that was not requested");
        }
        if lease.id != slot.leases[slot.next] {
            return Err("a renewal of another lease than requested");
        }
        if lease.ttl <= 0 {
            return Err("a lease that has not expired is gone");
        }
        slot.busy = false;
        slot.next = (slot.next + 1) % slot.leases.len();
        let latency = self.now.saturating_duration_since(slot.since);
        self.tally.succeed(self.now, latency);
        self.free.push_back(client);
        Ok(())
    }
}

impl Receiver for KeepAliveSession {
    fn received_at(&mut self, now: Instant) {
        self.now = now;
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        self.tally.response_bytes += (PREFIX_BYTES + message.len()) as u64;
        let client = usize::try_from(tag).expect("the tag is the index of a client");
        if let Err(what) = self.handle_message(client, message) {
            self.fail(Failure::Wrong(what.to_owned()));
        }
    }

    fn completed(&mut self, completion: Completion) {
        let ended = Failure::Incomplete("a stream of renewals ended");
        self.fail(completion.outcome.err().unwrap_or(ended));
    }
}

impl Session for KeepAliveSession {
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        if !self.tally.failures.is_empty() {
            return Ok(Next::Done);
        }
        let mut due = self.schedule.due(now);
        while let (Due::Now(since), Some(client)) = (due, self.free.front().copied()) {
            self.free.pop_front();
            self.schedule.issue();
            let slot = &mut self.clients[client];
            (slot.since, slot.busy) = (since, true);
            let request = LeaseKeepAliveRequest {
                id: slot.leases[slot.next],
            };
            pool.connection(slot.connection)
                .send(slot.stream, &encode(&request));
            due = self.schedule.due(now);
        }
        Ok(match due {
            Due::Done if self.free.len() == self.clients.len() => Next::Done,
            Due::At(time) if !self.free.is_empty() => Next::At(time),
            _ => Next::OnReceive,
        })
    }

    fn fail(&mut self, failure: Failure) {
        self.tally.fail(failure);
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, what)
}

/// Grants in flight.
const IN_FLIGHT: usize = 500;

#[cfg(test)]
mod tests;
