//! The session of a watch run: creates watchers, puts keys and checks the events.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::PutRequest;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use super::event_log::EventLog;
use crate::client::http2::{Completion, Receiver};
use crate::client::pool::ConnectionPool;
use crate::client::request::{PREFIX_BYTES, PUT_PATH, encode, headers, watch, write_key};
use crate::client::session::{Next, Session};
use crate::client::status::Failure;
use crate::client::watch_response::{DecodeError, WatchResponse};
use crate::measurement::histogram::Histogram;
use crate::measurement::{Tally, process};
use crate::workloads::schedule::{Due, Schedule};

pub(crate) struct WatchSession {
    pub(crate) event_log: EventLog,
    pub(crate) tally: Tally,
    /// Time from the response of a put to its event. Zero if the event came first.
    pub(crate) after_response: Histogram,
    /// Time from a put to its response.
    pub(crate) puts: Histogram,
    /// Time from a put to its event on a slow watcher.
    pub(crate) slow: Histogram,
    pub(crate) memory: Option<Memory>,
    goal: Goal,
    streams: Vec<Stream>,
    /// Most create requests in flight per stream.
    creating: usize,
    put_connections: Range<usize>,
    keys: u64,
    /// Most puts in flight. A put is in flight until all fast watchers have received it.
    in_flight: usize,
    put_headers: Vec<u8>,
    value: Vec<u8>,
    key: Vec<u8>,
    end: Vec<u8>,
    rng: Xoshiro256PlusPlus,
    now: Instant,
    failed: bool,
}

pub(crate) struct Stream {
    pub(crate) connection: usize,
    pub(crate) number: u32,
    /// Indices of its watchers, in the order of their creation.
    watchers: Vec<usize>,
    requested: usize,
    /// When the create requests in flight were sent.
    since: VecDeque<Instant>,
    created: usize,
    /// The watcher of each watch id.
    by_id: Vec<Option<usize>>,
}

/// Readings of the server's memory at equal intervals.
pub(crate) struct Memory {
    pub(crate) server_pid: u32,
    pub(crate) every: Duration,
    pub(crate) next: Instant,
    pub(crate) rss_bytes: Vec<u64>,
}

/// What the session does at present.
enum Goal {
    Create,
    /// Puts keys as scheduled, until every watcher has received everything. Slow watchers count if `slow` is set.
    Deliver {
        schedule: Option<Schedule>,
        slow: bool,
    },
}

/// How a [`WatchSession`] puts keys.
pub(crate) struct Puts<'a> {
    pub(crate) authority: &'a str,
    pub(crate) connections: Range<usize>,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    pub(crate) in_flight: usize,
    pub(crate) seed: u64,
}

impl Stream {
    pub(crate) fn new(connection: usize, number: u32) -> Self {
        Self {
            connection,
            number,
            watchers: Vec::new(),
            requested: 0,
            since: VecDeque::new(),
            created: 0,
            by_id: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, watcher: usize) {
        self.watchers.push(watcher);
    }

    /// Assigns the watch id `id` to the oldest create request in flight. Returns when that was sent.
    fn create(&mut self, id: u64) -> Result<Instant, &'static str> {
        let since = self
            .since
            .pop_front()
            .ok_or("a watcher that was not requested")?;
        let index = usize::try_from(id)
            .ok()
            .filter(|id| *id < IDS_MAX)
            .ok_or("a watch id that is too large")?;
        if index >= self.by_id.len() {
            self.by_id.resize(index + 1, None);
        }
        if self.by_id[index].is_some() {
            return Err("two watchers of a stream with the same watch id");
        }
        self.by_id[index] = Some(self.watchers[self.created]);
        self.created += 1;
        Ok(since)
    }

    fn watcher(&self, id: u64) -> Option<usize> {
        *self.by_id.get(usize::try_from(id).ok()?)?
    }
}

impl WatchSession {
    pub(crate) fn new(
        event_log: EventLog,
        streams: Vec<Stream>,
        creating: usize,
        puts: Puts<'_>,
    ) -> Self {
        let now = Instant::now();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(puts.seed);
        let mut value = vec![0; puts.value_bytes.max(STAMP_BYTES)];
        rng.fill_bytes(&mut value);
        let key_bytes = event_log.key_bytes();
        Self {
            event_log,
            tally: Tally::new(now),
            after_response: Histogram::new(),
            puts: Histogram::new(),
            slow: Histogram::new(),
            memory: None,
            goal: Goal::Create,
            streams,
            creating,
            put_connections: puts.connections,
            keys: puts.keys,
            in_flight: puts.in_flight,
            put_headers: headers(puts.authority, PUT_PATH),
            value,
            key: vec![0; key_bytes],
            end: vec![0; key_bytes],
            rng,
            now,
            failed: false,
        }
    }

    /// Starts to put keys as scheduled and resets the totals. The session is done when all fast watchers, and with
    /// `slow` the slow ones too, have received everything.
    pub(crate) fn begin(&mut self, schedule: Option<Schedule>, slow: bool, start: Instant) {
        self.tally.reset(start);
        self.after_response = Histogram::new();
        self.puts = Histogram::new();
        self.event_log.count_from_here();
        self.goal = Goal::Deliver { schedule, slow };
    }

    /// Whether anything failed.
    pub(crate) fn failed(&self) -> bool {
        self.failed || !self.tally.failures.is_empty()
    }

    /// Sends create requests, up to the limit per stream.
    fn create(&mut self, now: Instant, pool: &mut ConnectionPool) -> Next {
        let mut missing = false;
        for stream in &mut self.streams {
            while stream.requested < stream.watchers.len() && stream.since.len() < self.creating {
                let watcher = &self.event_log.watchers()[stream.watchers[stream.requested]];
                write_key(&mut self.key, watcher.first_key);
                let mut end: &[u8] = &[];
                if watcher.keys > 1 {
                    write_key(&mut self.end, watcher.first_key + watcher.keys);
                    end = &self.end;
                }
                let request = watch(&self.key, end);
                pool.connection(stream.connection)
                    .send(stream.number, &request);
                stream.requested += 1;
                stream.since.push_back(now);
            }
            missing |= stream.created < stream.watchers.len();
        }
        if missing { Next::OnReceive } else { Next::Done }
    }

    /// Puts the keys that are due.
    fn put(&mut self, now: Instant, pool: &mut ConnectionPool) -> Next {
        loop {
            let Goal::Deliver { schedule, slow } = &mut self.goal else {
                return Next::Done;
            };
            let due = schedule
                .as_ref()
                .map_or(Due::Done, |schedule| schedule.due(now));
            match due {
                Due::At(time) => return Next::At(time),
                Due::Now(since) => {
                    if self.event_log.open() >= self.in_flight {
                        return Next::OnReceive;
                    }
                    schedule.as_mut().map(Schedule::issue);
                    self.put_one(since, pool);
                }
                Due::Done => {
                    for since in schedule.take().iter().flat_map(|over| over.missed(now)) {
                        self.tally.missed += 1;
                        self.tally.latency.record(now - since);
                    }
                    let complete = self.event_log.all_received(*slow);
                    return if complete {
                        Next::Done
                    } else {
                        Next::OnReceive
                    };
                }
            }
        }
    }

    fn put_one(&mut self, since: Instant, pool: &mut ConnectionPool) {
        let key = self.rng.random_range(0..self.keys);
        let number = self.event_log.issue(key, since);
        write_key(&mut self.key, key);
        self.value[..STAMP_BYTES].copy_from_slice(&number.to_le_bytes());
        let request = PutRequest {
            key: self.key.clone(),
            value: self.value.clone(),
            ..PutRequest::default()
        };
        let count = self.put_connections.len() as u64;
        let index = usize::try_from(number % count).expect("below the number of connections");
        let connection = self.put_connections.start + index;
        pool.connection(connection)
            .request(&self.put_headers, &encode(&request), PUT | number);
    }

    fn handle_message(&mut self, stream: usize, message: &[u8]) -> Result<(), String> {
        let invalid = |DecodeError| "an invalid watch response".to_owned();
        let response = WatchResponse::decode(message).map_err(invalid)?;
        let stream = &mut self.streams[stream];
        if response.canceled {
            let reason = String::from_utf8_lossy(response.cancel_reason);
            return Err(format!("a watcher was cancelled: {reason}"));
        }
        if response.created {
            let since = stream.create(response.watch_id)?;
            if matches!(self.goal, Goal::Create) {
                let latency = self.now.saturating_duration_since(since);
                self.tally.succeed(self.now, latency);
            }
            return Ok(());
        }
        let watcher = stream
            .watcher(response.watch_id)
            .ok_or("an event for a watcher that was not created")?;
        for event in response.events() {
            let delivery = self.event_log.deliver(watcher, &event.map_err(invalid)?)?;
            let latency = self.now.saturating_duration_since(delivery.since);
            if delivery.fast && delivery.counted {
                self.tally.succeed(self.now, latency);
                let after = delivery.acknowledged.unwrap_or(self.now);
                self.after_response.record(self.now - after);
            } else if !delivery.fast {
                self.tally.last_response = self.now;
                self.slow.record(latency);
            }
        }
        Ok(())
    }
}

impl Receiver for WatchSession {
    fn received_at(&mut self, now: Instant) {
        self.now = now;
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        self.tally.response_bytes += (PREFIX_BYTES + message.len()) as u64;
        let stream = usize::try_from(tag).expect("the tag is the index of a stream");
        if let Err(what) = self.handle_message(stream, message) {
            self.fail(Failure::Wrong(what));
        }
    }

    fn completed(&mut self, completion: Completion) {
        match completion.outcome {
            Ok(()) if completion.tag & PUT != 0 => {
                let since = self.event_log.acknowledge(completion.tag & !PUT, self.now);
                self.puts.record(self.now.saturating_duration_since(since));
            }
            Ok(()) => self.fail(Failure::Incomplete("a watch stream ended")),
            Err(failure) => self.fail(failure),
        }
    }
}

impl Session for WatchSession {
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        if self.failed {
            return Ok(Next::Done);
        }
        let next = match self.goal {
            Goal::Create => self.create(now, pool),
            Goal::Deliver { .. } => self.put(now, pool),
        };
        match &mut self.memory {
            Some(memory) => memory.read(now, next),
            None => Ok(next),
        }
    }

    fn fail(&mut self, failure: Failure) {
        self.failed = true;
        self.tally.fail(failure);
    }
}

impl Memory {
    /// Reads the memory if it is due. Returns `next`, or the time of the next reading if that is earlier.
    fn read(&mut self, now: Instant, next: Next) -> io::Result<Next> {
        while self.next <= now {
            self.rss_bytes
                .push(process::usage(self.server_pid)?.rss_bytes);
            self.next += self.every;
        }
        Ok(match next {
            Next::Done => Next::Done,
            Next::OnReceive => Next::At(self.next),
            Next::At(time) => Next::At(time.min(self.next)),
        })
    }
}

/// Tag bit of puts. The tag of a watch stream is its index.
const PUT: u64 = 1 << 63;
/// Length of the number of a put, in its value.
pub(crate) const STAMP_BYTES: usize = 8;
/// Watch ids index a vector, so they must be small.
const IDS_MAX: usize = 1 << 24;

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::Stream;

    #[test]
    fn watch_ids_are_assigned_in_the_order_of_the_create_requests() {
        let mut stream = Stream::new(0, 1);
        stream.add(70);
        stream.add(80);
        let now = Instant::now();
        assert_eq!(stream.create(0), Err("a watcher that was not requested"));
        stream.since.extend([now, now]);
        assert_eq!(stream.create(5), Ok(now));
        assert_eq!(
            stream.create(5),
            Err("two watchers of a stream with the same watch id")
        );
        stream.since.push_back(now);
        assert_eq!(stream.create(0), Ok(now));
        let known = [0, 1, 5, u64::MAX].map(|id| stream.watcher(id));
        assert_eq!(known, [Some(80), None, Some(70), None]);
    }
}
