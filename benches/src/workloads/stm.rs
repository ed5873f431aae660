//! Software transactional memory, as in etcd's clients. A transaction reads some keys, then writes them if none has
//! been modified since. It is retried after a conflict.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use metastore_proto::mvccpb::KeyValue;
use prost::{DecodeError, Message as _};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use crate::client::http2::{Completion, Receiver, WINDOW_BYTES_MAX};
use crate::client::pool::ConnectionPool;
use crate::client::request::{
    PREFIX_BYTES, PUT_PATH, RANGE_PATH, TXN_PATH, encode, headers, write_key,
};
use crate::client::session::{Next, Session, Target, run_session};
use crate::client::status::Failure;
use crate::measurement::process::BatchScheduling;
use crate::measurement::{Counts, Measurement, Meter, Metric, Tally};
use crate::workloads::schedule::{Due, Schedule, Until};

/// How many clients compete for how many keys. A plain value, so that suites can be constant tables.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Config {
    /// Number of clients, each with one transaction in flight.
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    /// Number of keys. The fewer, the more conflicts.
    pub(crate) keys: u64,
    /// Keys that one transaction reads and writes.
    pub(crate) keys_per_txn: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    pub(crate) config: Config,
    pub(crate) key_bytes: usize,
    /// Values have at least eight bytes, which hold a counter.
    pub(crate) value_bytes: usize,
    pub(crate) seed: u64,
    pub(crate) until: Until,
    pub(crate) warmup: Duration,
}

/// Runs the transactions. Afterwards the counters in the keys must add up to the number of commits.
pub(crate) fn run(plan: &Plan) -> io::Result<Measurement> {
    let config = &plan.config;
    let per_txn = config.keys_per_txn as u64;
    if config.clients == 0 || per_txn == 0 || per_txn > config.keys {
        let what =
            "clients and keys per transaction must be above zero, and there must be so many keys";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    let _batch = BatchScheduling::begin()?;
    let connections = config.connections.clamp(1, config.clients);
    let windows = vec![WINDOW_BYTES_MAX; connections];
    let mut completions = Vec::new();
    let mut pool = ConnectionPool::connect(
        plan.target.endpoint,
        &windows,
        plan.target.timeout,
        &mut completions,
    )?;
    let mut session = StmSession::new(plan, connections);
    let counted_before = session.count_all(&mut pool, plan)?;
    session.fill(&mut pool, plan)?;
    if !plan.warmup.is_zero() {
        session.schedule = Schedule::new(Instant::now(), None, Until::Elapsed(plan.warmup));
        run_session(&mut pool, &mut session, plan.target.timeout)?;
    }
    let meter = Meter::begin(plan.target.server_pid)?;
    session.tally.reset(meter.start);
    session.attempts = 0;
    session.schedule = Schedule::new(meter.start, None, plan.until);
    run_session(&mut pool, &mut session, plan.target.timeout)?;
    let (attempts, commits) = (session.attempts, session.tally.succeeded);
    let tally = std::mem::replace(&mut session.tally, Tally::new(meter.start));
    let mut measurement = meter.end(tally, Counts::COMMITS)?;
    measurement.metrics = metrics(attempts, commits);
    let counted = session
        .count_all(&mut pool, plan)?
        .wrapping_sub(counted_before);
    measurement
        .failures
        .extend(std::mem::take(&mut session.tally.failures));
    let expect = session.commits * per_txn;
    if counted != expect && measurement.failures.is_empty() {
        let what = format!("{expect} counts were committed, and the keys hold {counted}");
        measurement.failures.insert(Failure::Wrong(what), 1);
    }
    Ok(measurement)
}

fn metrics(attempts: u64, commits: u64) -> Vec<Metric> {
    let conflicts = Metric::count("", "", attempts.saturating_sub(commits)).value;
    let share = conflicts / Metric::count("", "", attempts.max(1)).value;
    vec![
        Metric::new("conflicts", "% of all attempts", share * 100.0),
        Metric::new(
            "attempts per commit",
            "",
            Metric::count("", "", attempts).value / Metric::count("", "", commits.max(1)).value,
        ),
    ]
}

struct StmSession {
    tally: Tally,
    schedule: Schedule,
    clients: Vec<Client>,
    /// Clients without a transaction.
    free: VecDeque<usize>,
    /// Clients whose transaction can go on.
    ready: VecDeque<usize>,
    attempts: u64,
    /// Commits, including those of the warm-up.
    commits: u64,
    /// The sum of all counters so far, while the session only reads or fills the keys.
    counting: Option<u64>,
    /// Keys that did not exist when the counters were read.
    missing: Vec<u64>,
    keys: u64,
    range_headers: Vec<u8>,
    txn_headers: Vec<u8>,
    rng: Xoshiro256PlusPlus,
    now: Instant,
    failed: bool,
}

struct Client {
    connection: usize,
    /// Start of the transaction, before any conflicts.
    since: Instant,
    keys: Vec<KeyValue>,
    /// Reads in flight.
    reading: usize,
    /// Length of the responses to the last attempt.
    response_bytes: u64,
    /// Whether the last transaction was committed.
    succeeded: bool,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    Writing,
}

impl StmSession {
    fn new(plan: &Plan, connections: usize) -> Self {
        let now = Instant::now();
        let authority = plan.target.endpoint.to_string();
        let record = KeyValue {
            key: vec![0; plan.key_bytes],
            value: vec![b'.'; plan.value_bytes.max(COUNTER_BYTES)],
            ..KeyValue::default()
        };
        let clients = (0..plan.config.clients).map(|client| Client {
            connection: client % connections,
            since: now,
            keys: vec![record.clone(); plan.config.keys_per_txn],
            reading: 0,
            response_bytes: 0,
            succeeded: false,
            state: State::Reading,
        });
        Self {
            tally: Tally::new(now),
            schedule: Schedule::new(now, None, Until::Total(0)),
            clients: clients.collect(),
            free: (0..plan.config.clients).collect(),
            ready: VecDeque::new(),
            attempts: 0,
            commits: 0,
            counting: None,
            missing: Vec::new(),
            keys: plan.config.keys,
            range_headers: headers(&authority, RANGE_PATH),
            txn_headers: headers(&authority, TXN_PATH),
            rng: Xoshiro256PlusPlus::seed_from_u64(plan.seed),
            now,
            failed: false,
        }
    }

    /// Reads every key and returns the sum of all counters.
    fn count_all(&mut self, pool: &mut ConnectionPool, plan: &Plan) -> io::Result<u64> {
        if self.failed || !pool.all_accept() {
            return Ok(0);
        }
        self.counting = Some(0);
        let mut key = vec![0; plan.key_bytes];
        for number in 0..self.keys {
            write_key(&mut key, number);
            let tag = number * SLOTS;
            pool.connection(0)
                .fetch(&self.range_headers, &get(&key), COUNTING | tag);
        }
        self.clients[0].state = State::Reading;
        self.clients[0].reading = usize::try_from(self.keys).expect("keys fit the memory");
        run_session(pool, self, plan.target.timeout)?;
        Ok(self.counting.take().unwrap_or_default())
    }

    /// Puts the missing keys, so that the first transactions find the same data as later ones.
    fn fill(&mut self, pool: &mut ConnectionPool, plan: &Plan) -> io::Result<()> {
        let put = headers(&plan.target.endpoint.to_string(), PUT_PATH);
        let mut key = vec![0; plan.key_bytes];
        let mut value = self.clients[0].keys[0].value.clone();
        value[..COUNTER_BYTES].fill(0);
        let missing = std::mem::take(&mut self.missing);
        for numbers in missing.chunks(FILL_BATCH) {
            if self.failed || !pool.all_accept() {
                break;
            }
            self.counting = Some(0);
            self.clients[0].reading = numbers.len();
            for number in numbers {
                write_key(&mut key, *number);
                let request = PutRequest {
                    key: key.clone(),
                    value: value.clone(),
                    ..PutRequest::default()
                };
                pool.connection(0)
                    .request(&put, &encode(&request), COUNTING);
            }
            run_session(pool, self, plan.target.timeout)?;
        }
        self.counting = None;
        Ok(())
    }

    /// Chooses different keys for `client` and starts to read them.
    fn begin(&mut self, client: usize, now: Instant, pool: &mut ConnectionPool) {
        let slot = &mut self.clients[client];
        slot.since = now;
        let mut chosen: Vec<u64> = Vec::with_capacity(slot.keys.len());
        while chosen.len() < slot.keys.len() {
            let key = self.rng.random_range(0..self.keys);
            if !chosen.contains(&key) {
                write_key(&mut slot.keys[chosen.len()].key, key);
                chosen.push(key);
            }
        }
        self.read(client, pool);
    }

    fn read(&mut self, client: usize, pool: &mut ConnectionPool) {
        let slot = &mut self.clients[client];
        slot.state = State::Reading;
        slot.reading = slot.keys.len();
        slot.response_bytes = 0;
        for (index, record) in slot.keys.iter().enumerate() {
            let tag = client as u64 * SLOTS + index as u64;
            pool.connection(slot.connection)
                .fetch(&self.range_headers, &get(&record.key), tag);
        }
    }

    fn write(&mut self, client: usize, pool: &mut ConnectionPool) {
        let slot = &mut self.clients[client];
        slot.state = State::Writing;
        for record in &mut slot.keys {
            let next = counter(&record.value).wrapping_add(1);
            record.value[..COUNTER_BYTES].copy_from_slice(&next.to_le_bytes());
        }
        let body = encode(&put_unless_modified(&slot.keys));
        let tag = client as u64 * SLOTS;
        pool.connection(slot.connection)
            .fetch(&self.txn_headers, &body, tag);
        self.attempts += 1;
    }

    fn handle_message(&mut self, tag: u64, message: &[u8]) -> Result<(), DecodeError> {
        if let Some(counted) = &mut self.counting {
            match RangeResponse::decode(message)?.kvs.first() {
                Some(record) => *counted = counted.wrapping_add(counter(&record.value)),
                None => self.missing.push(tag / SLOTS),
            }
            return Ok(());
        }
        let slot = &mut self.clients[index(tag / SLOTS)];
        slot.response_bytes += message.len() as u64 + PREFIX_BYTES as u64;
        match slot.state {
            State::Reading => {
                let found = RangeResponse::decode(message)?
                    .kvs
                    .pop()
                    .unwrap_or_default();
                let record = &mut slot.keys[index(tag % SLOTS)];
                record.mod_revision = found.mod_revision;
                let counter = counter(&found.value);
                record.value[..COUNTER_BYTES].copy_from_slice(&counter.to_le_bytes());
            }
            State::Writing => {
                slot.succeeded = TxnResponse::decode(message)?.succeeded;
            }
        }
        Ok(())
    }
}

impl Receiver for StmSession {
    fn received_at(&mut self, now: Instant) {
        self.now = now;
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        if self.handle_message(tag & !COUNTING, message).is_err() {
            let what = "a response that cannot be decoded".to_owned();
            self.fail(Failure::Wrong(what));
        }
    }

    fn completed(&mut self, completion: Completion) {
        if let Err(failure) = completion.outcome {
            return self.fail(failure);
        }
        let counting = completion.tag & COUNTING != 0;
        let client = if counting {
            0
        } else {
            index(completion.tag / SLOTS)
        };
        let slot = &mut self.clients[client];
        match slot.state {
            State::Reading => {
                slot.reading -= 1;
                if slot.reading == 0 && !counting {
                    self.ready.push_back(client);
                }
            }
            State::Writing if slot.succeeded => {
                self.commits += 1;
                let latency = self.now.saturating_duration_since(slot.since);
                self.tally.succeed(self.now, latency);
                self.tally.response_bytes += slot.response_bytes;
                self.free.push_back(client);
            }
            // After a conflict, read the same keys again.
            State::Writing => self.ready.push_back(client),
        }
    }
}

impl Session for StmSession {
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        if self.failed {
            return Ok(Next::Done);
        }
        if self.counting.is_some() {
            let done = self.clients[0].reading == 0;
            return Ok(if done { Next::Done } else { Next::OnReceive });
        }
        while let Some(client) = self.ready.pop_front() {
            match self.clients[client].state {
                State::Reading => self.write(client, pool),
                State::Writing => self.read(client, pool),
            }
        }
        let mut due = self.schedule.due(now);
        while let (Due::Now(since), Some(client)) = (due, self.free.front().copied()) {
            self.free.pop_front();
            self.schedule.issue();
            self.begin(client, since, pool);
            due = self.schedule.due(now);
        }
        let done = due == Due::Done && self.free.len() == self.clients.len();
        Ok(if done { Next::Done } else { Next::OnReceive })
    }

    fn fail(&mut self, failure: Failure) {
        self.failed = true;
        self.tally.fail(failure);
    }
}

/// A linearizable read of one key.
fn get(key: &[u8]) -> Vec<u8> {
    encode(&RangeRequest {
        key: key.to_vec(),
        ..RangeRequest::default()
    })
}

/// A transaction that puts all records if none of them was modified since it was read.
fn put_unless_modified(records: &[KeyValue]) -> TxnRequest {
    let compares = records.iter().map(|record| Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: record.key.clone(),
        target_union: Some(TargetUnion::ModRevision(record.mod_revision)),
        ..Compare::default()
    });
    let puts = records.iter().map(|record| PutRequest {
        key: record.key.clone(),
        value: record.value.clone(),
        ..PutRequest::default()
    });
    let operations = puts.map(|put| RequestOp {
        request: Some(Request::RequestPut(put)),
    });
    TxnRequest {
        compare: compares.collect(),
        success: operations.collect(),
        failure: Vec::new(),
    }
}

/// The counter in a value, or zero if the key does not exist.
fn counter(value: &[u8]) -> u64 {
    value
        .first_chunk::<COUNTER_BYTES>()
        .map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("tags hold indices")
}

const COUNTER_BYTES: usize = 8;
/// Most keys per transaction: the tag of a read is client × `SLOTS` + index of the key.
const SLOTS: u64 = 1 << 16;
/// Puts in flight while missing keys are filled in.
const FILL_BATCH: usize = 500;
/// Tag bit of the reads and puts outside of transactions.
const COUNTING: u64 = 1 << 63;

#[cfg(test)]
mod tests;
