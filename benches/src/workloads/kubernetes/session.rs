//! The session of a trial: sends the requests of all API servers when they are due, and measures them.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use metastore_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, LeaseGrantResponse};
use prost::Message;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;

use super::Plan;
use super::model::{self, Object, Resource};
use super::requests::{self, List, committed, wrong};
use super::setup::Stored;
use super::trial::{Kind, Latencies, Trial};
use super::watchers::{Change, Watchers};
use crate::client::http2::{Completion, Receiver};
use crate::client::pool::ConnectionPool;
use crate::client::request::{
    COMPACT_PATH, GRANT_PATH, RANGE_PATH, TXN_PATH, WATCH_PATH, encode, headers,
};
use crate::client::session::{Next, Session};
use crate::client::status::Failure;
use crate::client::watch_response::{DecodeError, WatchResponse};
use crate::measurement::{Counts, Meter, Tally};
use crate::workloads::schedule::{Due, Schedule, Until};

/// All API servers of a cluster. Each has one connection per resource. The first failure ends the session.
pub(super) struct ClusterSession<'a> {
    /// All leases that were granted for events.
    pub(super) granted: Vec<i64>,
    plan: &'a Plan,
    api_servers: Vec<ApiServer>,
    sources: Vec<Source>,
    /// By resource and index. Events are written once, so they have no entries.
    objects: [Vec<ObjectState>; Resource::ALL.len()],
    watchers: Watchers,
    /// Calls in flight, by tag.
    calls: HashMap<u64, Call>,
    next_tag: u64,
    /// Calls that follow from a response: API server, time of the response, operation.
    follow_ups: Vec<(usize, Instant, Operation)>,
    /// The revision of the next compaction: that of the previous one's claim, or of the end of the warm-up.
    compact_revision: i64,
    /// The end of the warm-up. What is due earlier is checked but not measured.
    measured_from: Instant,
    next_check: Instant,
    meter: Meter,
    tally: Tally,
    latencies: Latencies,
    rng: Xoshiro256PlusPlus,
    now: Instant,
}

struct ApiServer {
    authority: String,
    lease: EventLease,
}

/// The lease that the events of an API server share.
enum EventLease {
    None,
    Requested,
    Granted { id: i64, at: Instant, events: u32 },
}

/// An activity with a fixed rate.
struct Source {
    activity: Activity,
    schedule: Schedule,
    issued: u32,
    /// It had to wait for the server and has not caught up. That wait is not the generator's delay.
    blocked: bool,
}

#[derive(Clone, Copy)]
enum Activity {
    Write(Resource),
    List,
    Compact,
}

#[derive(Default)]
struct ObjectState {
    /// 0 if the object does not exist.
    mod_revision: i64,
    generation: u32,
    in_flight: bool,
}

struct Call {
    api_server: usize,
    since: Instant,
    operation: Operation,
    response: Vec<u8>,
}

enum Operation {
    Write { change: Change, lease: i64 },
    Grant,
    Page(Box<List>),
    ClaimCompaction { number: u32 },
    Compact { revision: i64 },
}

impl<'a> ClusterSession<'a> {
    /// Opens the watches and starts the warm-up.
    pub(super) fn start(
        plan: &'a Plan,
        stored: Stored,
        pool: &mut ConnectionPool,
    ) -> io::Result<Self> {
        let mut api_servers = Vec::new();
        for api_server in 0..plan.model.api_servers {
            let authority = plan.endpoint(api_server).to_string();
            for resource in Resource::ALL {
                let index = connection_index(api_server, resource);
                let connection = pool.connection(index);
                let stream = connection
                    .open_stream(&headers(&authority, WATCH_PATH), index as u64)
                    .ok_or_else(|| io::Error::other("the server allows no stream"))?;
                connection.send(stream, &encode(&requests::watch(resource, stored.revision)));
            }
            api_servers.push(ApiServer {
                authority,
                lease: EventLease::None,
            });
        }
        let state = |mod_revision| ObjectState {
            mod_revision,
            ..ObjectState::default()
        };
        let objects = stored
            .mod_revisions
            .map(|revisions| revisions.into_iter().map(state).collect());
        let meter = Meter::begin(plan.server_pids.iter().copied())?;
        let now = meter.start;
        Ok(Self {
            granted: Vec::new(),
            plan,
            api_servers,
            sources: sources(plan, now),
            objects,
            watchers: Watchers::new(plan.model.api_servers),
            calls: HashMap::new(),
            next_tag: FIRST_CALL_TAG,
            follow_ups: Vec::new(),
            compact_revision: stored.revision,
            measured_from: now + plan.warmup,
            next_check: now,
            meter,
            tally: Tally::new(now),
            latencies: Latencies::new(),
            rng: Xoshiro256PlusPlus::seed_from_u64(plan.model.nodes.into()),
            now,
        })
    }

    /// Ends the measurement and evaluates it.
    pub(super) fn finish(self) -> io::Result<Trial> {
        let measurement = self.meter.end(self.tally, Counts::REQUESTS)?;
        Ok(Trial::evaluate(self.plan, measurement, &self.latencies))
    }

    /// Sends what is due of one source. Returns when its next operation is due, unless it waits or is done.
    fn send_due(
        &mut self,
        index: usize,
        now: Instant,
        pool: &mut ConnectionPool,
    ) -> Option<Instant> {
        loop {
            let source = &self.sources[index];
            let since = match source.schedule.due(now) {
                Due::Now(since) => since,
                Due::At(time) => return Some(time),
                Due::Done => return None,
            };
            let number = source.issued;
            let api_server = number as usize % self.api_servers.len();
            let operation = match source.activity {
                _ if self.calls.len() >= model::IN_FLIGHT_MAX * self.api_servers.len() => None,
                Activity::Write(resource) => self.write(api_server, resource, number, now),
                Activity::List => {
                    let list = List::new(
                        &self.plan.model.list_prefix(number),
                        model::CLIENT_PAGE_KEYS,
                    );
                    Some(Operation::Page(Box::new(list)))
                }
                Activity::Compact => Some(Operation::ClaimCompaction { number }),
            };
            let source = &mut self.sources[index];
            let Some(operation) = operation else {
                source.blocked = true;
                return None;
            };
            source.schedule.issue();
            source.issued += 1;
            if !source.blocked {
                self.record(Kind::GeneratorDelay, since, now);
            } else if !matches!(source.schedule.due(now), Due::Now(_)) {
                source.blocked = false;
            }
            self.send(api_server, since, operation, pool);
        }
    }

    /// The write `number` of a resource. `None` if it has to wait for a lease, or for the previous write of its object.
    fn write(
        &mut self,
        api_server: usize,
        resource: Resource,
        number: u32,
        now: Instant,
    ) -> Option<Operation> {
        let model::Write { index, deletes } = self.plan.model.write(resource, number);
        let (generation, previous, lease) = if resource == Resource::Event {
            (0, 0, self.event_lease(api_server, now)?)
        } else {
            let state = &mut self.objects[resource as usize][index as usize];
            if std::mem::replace(&mut state.in_flight, true) {
                return None;
            }
            (state.generation, state.mod_revision, 0)
        };
        let object = Object {
            resource,
            index,
            generation,
        };
        let change = Change {
            object,
            previous,
            deletes,
        };
        Some(Operation::Write { change, lease })
    }

    /// The lease for one more event. Requests a new one if the present one is used up.
    fn event_lease(&mut self, api_server: usize, now: Instant) -> Option<i64> {
        match &mut self.api_servers[api_server].lease {
            EventLease::Granted { id, at, events }
                if *events < model::LEASE_EVENTS_MAX && now < *at + model::LEASE_REUSE_TIME =>
            {
                *events += 1;
                Some(*id)
            }
            EventLease::Requested => None,
            lease => {
                *lease = EventLease::Requested;
                self.follow_ups.push((api_server, now, Operation::Grant));
                None
            }
        }
    }

    fn send(
        &mut self,
        api_server: usize,
        since: Instant,
        operation: Operation,
        pool: &mut ConnectionPool,
    ) {
        let (resource, path, body) = match operation {
            Operation::Write { change, lease } => {
                self.watchers.issue(change, since);
                let write = match change.deletes {
                    true => requests::delete(change.object),
                    false => requests::put(change.object, lease, &mut self.rng),
                };
                let txn = requests::if_unchanged(change.object, change.previous, write);
                (change.object.resource, TXN_PATH, encode(&txn))
            }
            Operation::Grant => {
                let grant = LeaseGrantRequest {
                    ttl: model::EVENT_TTL_SECONDS,
                    id: 0,
                };
                (Resource::Event, GRANT_PATH, encode(&grant))
            }
            Operation::Page(ref list) => (Resource::Pod, RANGE_PATH, encode(&list.request)),
            // Compaction uses the connection that has the least to do.
            Operation::ClaimCompaction { number } => {
                let txn = requests::claim_compaction(number, self.compact_revision);
                (Resource::Node, TXN_PATH, encode(&txn))
            }
            Operation::Compact { revision } => {
                let compact = CompactionRequest {
                    revision,
                    physical: false,
                };
                (Resource::Node, COMPACT_PATH, encode(&compact))
            }
        };
        let headers = headers(&self.api_servers[api_server].authority, path);
        pool.connection(connection_index(api_server, resource))
            .fetch(&headers, &body, self.next_tag);
        let call = Call {
            api_server,
            since,
            operation,
            response: Vec::new(),
        };
        self.calls.insert(self.next_tag, call);
        self.next_tag += 1;
    }

    fn handle_completion(&mut self, completion: Completion) -> Result<(), Failure> {
        completion.outcome?;
        let call = self
            .calls
            .remove(&completion.tag)
            .ok_or(Failure::Incomplete("a watch stream ended"))?;
        let (kind, follow_up) = match call.operation {
            Operation::Write { change, .. } => {
                self.acknowledge(change, committed(&decode(&call.response)?)?);
                (kind_of(change), None)
            }
            Operation::Grant => {
                let id = decode::<LeaseGrantResponse>(&call.response)?.id;
                self.granted.push(id);
                self.api_servers[call.api_server].lease = EventLease::Granted {
                    id,
                    at: self.now,
                    events: 0,
                };
                (Kind::LeaseGrant, None)
            }
            Operation::Page(mut list) => {
                let more = list.advance(&decode(&call.response)?)?;
                (Kind::ListPage, more.then_some(Operation::Page(list)))
            }
            Operation::ClaimCompaction { .. } => {
                let claimed = committed(&decode(&call.response)?)?;
                let revision = std::mem::replace(&mut self.compact_revision, claimed);
                (Kind::Compaction, Some(Operation::Compact { revision }))
            }
            Operation::Compact { .. } => (Kind::Compaction, None),
        };
        self.follow_ups
            .extend(follow_up.map(|next| (call.api_server, self.now, next)));
        self.record(kind, call.since, self.now);
        if call.since >= self.measured_from {
            self.tally.succeed(self.now, self.now - call.since);
            self.tally.response_bytes += completion.data_bytes;
        }
        Ok(())
    }

    fn acknowledge(&mut self, change: Change, revision: i64) {
        self.watchers.acknowledge(change, revision);
        if self.now < self.measured_from {
            self.compact_revision = revision;
        }
        let object = change.object;
        if let Some(state) = self.objects[object.resource as usize].get_mut(object.index as usize) {
            *state = ObjectState {
                mod_revision: if change.deletes { 0 } else { revision },
                generation: object.generation + u32::from(change.deletes),
                in_flight: false,
            };
        }
    }

    fn handle_events(&mut self, tag: u64, message: &[u8]) -> Result<(), Failure> {
        let invalid = |DecodeError| wrong("an invalid watch response");
        let response = WatchResponse::decode(message).map_err(invalid)?;
        if response.canceled {
            return Err(Failure::Incomplete("a watcher was cancelled"));
        }
        let connection = usize::try_from(tag).expect("the tag is the index of a connection");
        let api_server = connection / Resource::ALL.len();
        let resource = Resource::ALL[connection % Resource::ALL.len()];
        for event in response.events() {
            let since = self
                .watchers
                .deliver(api_server, resource, &event.map_err(invalid)?)?;
            self.record(Kind::WatchDelivery, since, self.now);
        }
        Ok(())
    }

    fn record(&mut self, kind: Kind, since: Instant, now: Instant) {
        if since >= self.measured_from {
            self.latencies.record(kind, now - since);
        }
    }

    /// Fails if an event is lost or anything is overdue. Returns whether all work is done.
    fn check(&self, now: Instant) -> Result<bool, Failure> {
        if self.watchers.lost_event() {
            return Err(wrong("an event was lost"));
        }
        let calls = self.calls.values().map(|call| call.since);
        match calls.chain(self.watchers.outstanding()).min() {
            Some(oldest) if now - oldest > WAIT_MAX.max(self.plan.p99_max) => {
                Err(Failure::NoResponse)
            }
            Some(_) => Ok(false),
            None => Ok(self
                .sources
                .iter()
                .all(|source| source.schedule.due(now) == Due::Done)),
        }
    }
}

impl Receiver for ClusterSession<'_> {
    fn received_at(&mut self, now: Instant) {
        self.now = now;
    }

    fn message(&mut self, tag: u64, message: &[u8]) {
        if let Some(call) = self.calls.get_mut(&tag) {
            call.response = message.to_vec();
        } else if let Err(failure) = self.handle_events(tag, message) {
            self.fail(failure);
        }
    }

    fn completed(&mut self, completion: Completion) {
        if let Err(failure) = self.handle_completion(completion) {
            self.fail(failure);
        }
    }
}

impl Session for ClusterSession<'_> {
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next> {
        if !self.tally.failures.is_empty() {
            return Ok(Next::Done);
        }
        if self.meter.start < self.measured_from && self.measured_from <= now {
            self.meter = Meter::begin(self.plan.server_pids.iter().copied())?;
        }
        let due = (0..self.sources.len())
            .filter_map(|index| self.send_due(index, now, pool))
            .min();
        for (api_server, since, operation) in std::mem::take(&mut self.follow_ups) {
            self.send(api_server, since, operation, pool);
        }
        if self.next_check <= now {
            self.next_check = now + CHECK_INTERVAL;
            match self.check(now) {
                Ok(true) => return Ok(Next::Done),
                Ok(false) => {}
                Err(failure) => self.fail(failure),
            }
        }
        Ok(Next::At(
            due.unwrap_or(self.next_check).min(self.next_check),
        ))
    }

    fn fail(&mut self, failure: Failure) {
        self.tally.fail(failure);
    }
}

/// Each schedule ends after a total, not at a time: an operation that is late is still sent and measured.
fn sources(plan: &Plan, start: Instant) -> Vec<Source> {
    let source = |activity, rate: f64, delay: Duration| {
        let total = model::due_within(rate, plan.warmup + plan.duration - delay);
        (total > 0).then(|| Source {
            activity,
            schedule: Schedule::new(start + delay, Some(rate), Until::Total(total.into())),
            issued: 0,
            blocked: false,
        })
    };
    let mut sources = Vec::new();
    for resource in Resource::ALL {
        let rate = plan.model.rate(resource);
        sources.extend(source(Activity::Write(resource), rate, Duration::ZERO));
    }
    let rate = plan.model.api_servers as f64 / model::LIST_INTERVAL.as_secs_f64();
    sources.extend(source(Activity::List, rate, plan.warmup));
    if plan.compacts {
        // A short trial has one compaction, in its middle.
        let interval = model::COMPACTION_INTERVAL;
        let delay = plan.warmup + interval.min(plan.duration / 2);
        sources.extend(source(
            Activity::Compact,
            interval.as_secs_f64().recip(),
            delay,
        ));
    }
    sources
}

fn kind_of(change: Change) -> Kind {
    match change.object.resource {
        Resource::NodeLease => Kind::NodeLease,
        Resource::Node => Kind::NodeStatus,
        Resource::Pod if change.deletes => Kind::PodDeletion,
        Resource::Pod if change.previous == 0 => Kind::PodCreation,
        Resource::Pod => Kind::PodUpdate,
        Resource::Event => Kind::Event,
    }
}

fn connection_index(api_server: usize, resource: Resource) -> usize {
    api_server * Resource::ALL.len() + resource as usize
}

fn decode<M: Message + Default>(message: &[u8]) -> Result<M, Failure> {
    M::decode(message).map_err(|error| Failure::Wrong(error.to_string()))
}

/// The tag of a watch stream is the index of its connection, which is below this.
const FIRST_CALL_TAG: u64 = 1 << 32;
/// A response or an event that is this late ends the trial. That bounds the backlog of an overloaded server.
const WAIT_MAX: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
