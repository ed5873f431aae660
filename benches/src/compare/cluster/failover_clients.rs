//! Clients that put continuously, and switch to the next member after each failure.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest, RangeResponse};

use super::Findings;
use crate::client::request::{PUT_PATH, RANGE_PATH};
use crate::client::status::Failure;
use crate::client::unary::{self, UnaryClient};
use crate::measurement::Metric;

/// Settings of the clients.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientConfig {
    pub(crate) clients: usize,
    /// The number in the key of the first client.
    pub(crate) first_key: usize,
    /// Least time between the starts of two puts of one client.
    pub(crate) pace: Duration,
    /// Timeout of a put. After it, the client switches to the next member.
    ///
    /// This is the timeout of the last client. Those of the others are shorter, in equal steps: otherwise all clients
    /// could wait for a dead member while another one already accepts writes.
    pub(crate) timeout: Duration,
}

/// An acknowledged put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ack {
    pub(crate) member: usize,
    pub(crate) started: Instant,
    pub(crate) ended: Instant,
}

/// The running clients. Each has its own thread and its own key. They stop when this is dropped.
pub(crate) struct FailoverClients {
    endpoints: Vec<SocketAddr>,
    first_key: usize,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    log: Mutex<Log>,
}

/// The puts of all clients so far.
#[derive(Debug, Default)]
struct Log {
    /// Ordered by their end.
    acks: Vec<Ack>,
    /// Per client.
    puts: Vec<Puts>,
    failures: BTreeMap<Failure, u64>,
}

/// Numbers of puts of one client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Puts {
    started: u64,
    acknowledged: u64,
}

impl FailoverClients {
    /// Starts the clients. Each starts with another member.
    pub(crate) fn begin(endpoints: &[SocketAddr], config: ClientConfig) -> Self {
        let shared = Arc::new(Shared::default());
        let mut log = shared.log.lock().expect("no client runs yet");
        log.puts = vec![Puts::default(); config.clients];
        drop(log);
        let threads = (0..config.clients).map(|client| {
            let (endpoints, shared) = (endpoints.to_vec(), Arc::clone(&shared));
            std::thread::spawn(move || run_client(client, &endpoints, config, &shared))
        });
        Self {
            endpoints: endpoints.to_vec(),
            first_key: config.first_key,
            threads: threads.collect(),
            shared,
        }
    }

    /// Waits for a put that ended at `since` or later and that `accepts` returns true for. `None` after `timeout`.
    pub(crate) fn await_ack(
        &self,
        since: Instant,
        timeout: Duration,
        accepts: impl Fn(&Ack) -> bool,
    ) -> Option<Ack> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(ack) = self.acks(since).into_iter().find(&accepts) {
                return Some(ack);
            }
            if Instant::now() >= deadline {
                return None;
            }
            std::thread::sleep(POLL);
        }
    }

    /// The puts that ended at `since` or later, and the last one before.
    pub(crate) fn acks_around(&self, since: Instant) -> Vec<Ack> {
        let log = self.shared.log.lock().expect("no client panicked");
        let first = log.acks.partition_point(|ack| ack.ended < since);
        log.acks[first.saturating_sub(1)..].to_vec()
    }

    fn acks(&self, since: Instant) -> Vec<Ack> {
        let log = self.shared.log.lock().expect("no client panicked");
        let first = log.acks.partition_point(|ack| ack.ended < since);
        log.acks[first..].to_vec()
    }

    /// Stops the clients and checks their puts. Reports lost puts, puts that were executed twice, and errors that a
    /// failover does not explain.
    ///
    /// Every executed put increments the version of its client's key.
    pub(crate) fn check(mut self) -> io::Result<Findings> {
        self.end();
        let log = self.shared.log.lock().expect("no client panicked");
        let mut findings = Findings::default();
        for (failure, count) in &log.failures {
            eprintln!("  clients went to the next member {count} times: {failure}");
            if !expected_in_failover(failure) {
                findings.failures.push(format!("{count} × {failure}"));
            }
        }
        for (client, puts) in log.puts.iter().enumerate() {
            let version =
                version(&self.endpoints, self.first_key + client).map_err(io::Error::other)?;
            findings
                .failures
                .extend(version_error(client, *puts, version));
        }
        let (done, failed) = (log.acks.len() as u64, log.failures.values().sum());
        findings.metrics = vec![
            Metric::count("puts acknowledged in all", "puts", done),
            Metric::count("puts refused, given up or cut off", "puts", failed),
        ];
        Ok(findings)
    }

    /// Stops the clients, and returns the number of their puts that failed.
    pub(crate) fn count_failures(mut self) -> u64 {
        self.end();
        let log = self.shared.log.lock().expect("no client panicked");
        log.failures.values().sum()
    }

    fn end(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().expect("no client panicked");
        }
    }
}

impl Drop for FailoverClients {
    fn drop(&mut self) {
        self.end();
    }
}

/// Compares the version of a key with the puts of its client.
fn version_error(client: usize, puts: Puts, version: u64) -> Option<String> {
    let Puts {
        started,
        acknowledged,
    } = puts;
    if version < acknowledged {
        let lost = acknowledged - version;
        return Some(format!(
            "{lost} acknowledged puts of client {client} are lost"
        ));
    }
    let twice = version.checked_sub(started).filter(|twice| *twice > 0)?;
    Some(format!(
        "{twice} puts of client {client} were executed twice"
    ))
}

/// Whether a client may get this error while members fail and recover.
fn expected_in_failover(failure: &Failure) -> bool {
    match failure {
        Failure::ConnectionLost(_)
        | Failure::NoResponse
        | Failure::Reset { .. }
        | Failure::GoAway { .. } => true,
        Failure::Status { code, message } => {
            // etcd returns this during a leader transfer. The put had no effect.
            let dropped = *code == UNKNOWN && message == "raft proposal dropped";
            dropped || [CANCELLED, DEADLINE_EXCEEDED, UNAVAILABLE].contains(code)
        }
        Failure::Http { .. } | Failure::Incomplete(_) | Failure::Wrong(_) => false,
    }
}

/// Reads the version of the key of `client` from any member, linearizably.
fn version(endpoints: &[SocketAddr], client: usize) -> Result<u64, String> {
    let request = RangeRequest {
        key: key(client),
        ..RangeRequest::default()
    };
    let mut last = String::new();
    for endpoint in endpoints.iter().cycle().take(READS) {
        match unary::call_once(*endpoint, READ_TIMEOUT, RANGE_PATH, &request) {
            Ok(RangeResponse { kvs, .. }) => {
                let version = kvs.first().map_or(0, |record| record.version);
                return Ok(version.cast_unsigned());
            }
            Err(failure) => last = failure.to_string(),
        }
        std::thread::sleep(REST);
    }
    Err(format!("the puts could not be read again: {last}"))
}

fn key(client: usize) -> Vec<u8> {
    format!("failover-client {client}").into_bytes()
}

#[allow(clippy::cast_precision_loss)]
fn run_client(client: usize, endpoints: &[SocketAddr], config: ClientConfig, shared: &Shared) {
    let put = PutRequest {
        key: key(config.first_key + client),
        value: vec![b'v'; VALUE_BYTES],
        ..PutRequest::default()
    };
    let share = (client + 1) as f64 / config.clients as f64;
    let timeout = config.timeout.mul_f64(share);
    let mut member = client % endpoints.len();
    let mut unary = None;
    while !shared.stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        shared.log.lock().expect("no client panicked").puts[client].started += 1;
        match attempt(&mut unary, endpoints[member], timeout, &put) {
            Ok(()) => {
                let mut log = shared.log.lock().expect("no client panicked");
                log.puts[client].acknowledged += 1;
                let ended = Instant::now();
                log.acks.push(Ack {
                    member,
                    started,
                    ended,
                });
            }
            Err(failure) => {
                let mut log = shared.log.lock().expect("no client panicked");
                *log.failures.entry(failure).or_default() += 1;
                drop(log);
                unary = None;
                member = (member + 1) % endpoints.len();
                // If the member refuses connections, the failure is immediate.
                std::thread::sleep(REST.saturating_sub(started.elapsed()));
            }
        }
        std::thread::sleep(config.pace.saturating_sub(started.elapsed()));
    }
}

/// Sends one put, over a new connection if there is none.
fn attempt(
    unary: &mut Option<UnaryClient>,
    endpoint: SocketAddr,
    timeout: Duration,
    put: &PutRequest,
) -> Result<(), Failure> {
    let unary = match unary {
        Some(unary) => unary,
        None => unary.insert(UnaryClient::open(endpoint, timeout)?),
    };
    unary.call(PUT_PATH, put).map(|PutResponse { .. }| ())
}

const CANCELLED: u32 = 1;
const UNKNOWN: u32 = 2;
const DEADLINE_EXCEEDED: u32 = 4;
const UNAVAILABLE: u32 = 14;
const VALUE_BYTES: usize = 256;
const POLL: Duration = Duration::from_millis(2);
const REST: Duration = Duration::from_millis(5);
const READS: usize = 9;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests;
