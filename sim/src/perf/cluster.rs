//! Runs members and clients on an event queue, in virtual time with nanosecond resolution.
//!
//! The simulated runtime is not used here, because its timers have a resolution of one millisecond and a message within
//! a zone takes only 50 µs. The members are the same as in other runs, with the same inputs and outputs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use metastore_core::api::command::Request;
use metastore_core::api::request::ClientRequest;
use metastore_core::config::{AutoCompaction, MemberConfig, MemberLimits, ValueConfig};
use metastore_core::member::{Input, InputBatch, Member, Output, Recovered, Report, Stop};
use metastore_core::raft::PeerMessage;
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::storage::wal::Record;
use metastore_proto::etcdserverpb::PutRequest;

use super::topology::{Topology, WITHIN_ZONE, sync, with_jitter};
use crate::runner::rng::Rng;

/// The kinds of requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    Put,
    Read,
}

/// A completed request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Done {
    pub(crate) client: usize,
    pub(crate) asked: Duration,
    pub(crate) answered: Duration,
    /// Whether it succeeded.
    pub(crate) well: bool,
}

/// The events of the queue.
enum Event {
    Arrives(u64, Call),
    /// The member's thread handles its inbox.
    Step(u64),
    Timeout(u64),
    Synced(u64),
    /// Records that do not need a sync are written.
    Flush(u64),
    Answered(usize, bool),
}

/// What waits in a member's inbox.
enum Call {
    Peer(u64, PeerMessage),
    Client(usize, Ask),
    Written(u64),
    Checkpointed(u64),
    Transfer(u64),
    Tick,
}

struct Node {
    member: Member,
    inbox: Vec<Call>,
    /// Until when its thread is busy.
    busy_until: Duration,
    step_at: Option<Duration>,
    timeout: Option<Duration>,
    next_token: u64,
    pending: BTreeMap<u64, usize>,
    log: Log,
}

/// The log's thread.
#[derive(Default)]
struct Log {
    bytes: u64,
    last_ticket: u64,
    urgent: bool,
    /// The ticket that the current sync confirms.
    syncing: Option<u64>,
}

/// Members and clients on an event queue.
pub(crate) struct Cluster {
    topology: Topology,
    rng: Rng,
    now: Duration,
    next: u64,
    events: BTreeMap<u64, Event>,
    queue: BinaryHeap<Reverse<(Duration, u64)>>,
    nodes: BTreeMap<u64, Node>,
    /// When the last message of a link was sent, and when it arrives. A connection keeps the order.
    routes: BTreeMap<(u64, u64), (Duration, Duration)>,
    /// The member that each client asks, and since when.
    clients: Vec<(u64, Duration)>,
    done: Vec<Done>,
    puts: u64,
    /// How often the members' threads have woken up.
    pub(crate) wakeups: u64,
    /// How many messages the members have sent to each other.
    pub(crate) messages: u64,
}

impl Cluster {
    /// Creates a cluster whose first member is the leader.
    pub(crate) fn new(topology: Topology, members: u64, seed: u64) -> Self {
        let mut cluster = Self {
            topology,
            rng: Rng::new(seed, "performance"),
            now: Duration::ZERO,
            next: 0,
            events: BTreeMap::new(),
            queue: BinaryHeap::new(),
            nodes: BTreeMap::new(),
            routes: BTreeMap::new(),
            clients: Vec::new(),
            done: Vec::new(),
            puts: 0,
            wakeups: 0,
            messages: 0,
        };
        for id in 1..=members {
            let settings = settings(id, members, cluster.rng.next_u64());
            let member = Member::new(settings, Recovered::default(), Duration::ZERO);
            let member = member.expect("an empty disk can be read");
            let node = Node {
                member,
                inbox: Vec::new(),
                busy_until: Duration::ZERO,
                step_at: None,
                timeout: None,
                next_token: 0,
                pending: BTreeMap::new(),
                log: Log::default(),
            };
            cluster.nodes.insert(id, node);
            cluster.arrive(id, Call::Tick);
        }
        cluster.first_leads();
        cluster
    }

    fn first_leads(&mut self) {
        for _ in 0..100 {
            self.run_until(self.now + Duration::from_millis(500));
            match self.leader() {
                Some(1) => return,
                Some(leader) => self.arrive(leader, Call::Transfer(1)),
                None => {}
            }
        }
        panic!("no member becomes the leader");
    }

    /// The leader that all members know.
    pub(crate) fn leader(&self) -> Option<u64> {
        let mut known = self.nodes.values().map(|it| it.member.published().leader);
        let first = known.next().flatten();
        known.all(|other| other == first).then_some(first).flatten()
    }

    /// The current virtual time.
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Fails a member's node without notifying the other members.
    pub(crate) fn stop(&mut self, id: u64) {
        self.nodes.remove(&id);
    }

    /// Adds a client of this member, and returns its index.
    pub(crate) fn client(&mut self, member: u64) -> usize {
        self.clients.push((member, Duration::ZERO));
        self.clients.len() - 1
    }

    /// Sends a client's request to its member.
    pub(crate) fn ask(&mut self, client: usize, ask: Ask) {
        let (member, since) = &mut self.clients[client];
        *since = self.now;
        let (member, takes) = (*member, with_jitter(WITHIN_ZONE, &mut self.rng));
        let call = Call::Client(client, ask);
        self.at(self.now + takes, Event::Arrives(member, call));
    }

    /// Runs until a request completes, or until the time `end`.
    pub(crate) fn answers_until(&mut self, end: Duration) -> Vec<Done> {
        while self.done.is_empty() && self.run_scheduled(end) {}
        std::mem::take(&mut self.done)
    }

    /// Runs until the time `end`, discarding completed requests.
    pub(crate) fn run_until(&mut self, end: Duration) {
        while self.run_scheduled(end) {}
        self.done.clear();
        self.now = self.now.max(end);
    }

    /// Whether all members have the same state.
    pub(crate) fn agrees(&self) -> bool {
        let state = |node: &Node| {
            (
                node.member.published().applied,
                node.member.inspect().state_hash(),
            )
        };
        let mut all = self.nodes.values().map(state);
        let first = all.next();
        all.all(|other| Some(other) == first)
    }

    fn at(&mut self, time: Duration, event: Event) {
        self.next += 1;
        self.events.insert(self.next, event);
        self.queue.push(Reverse((time, self.next)));
    }

    fn arrive(&mut self, id: u64, call: Call) {
        self.at(self.now, Event::Arrives(id, call));
    }

    /// Handles the next event, if it is due by this time.
    fn run_scheduled(&mut self, end: Duration) -> bool {
        let due = self.queue.peek().is_some_and(|it| it.0.0 <= end);
        let Some(Reverse((time, number))) = due.then(|| self.queue.pop()).flatten() else {
            return false;
        };
        self.now = time;
        let event = self.events.remove(&number);
        match event.expect("every queued event exists") {
            Event::Arrives(id, call) => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.inbox.push(call);
                    self.wake(id);
                }
            }
            Event::Step(id) => self.step(id),
            Event::Timeout(id) => {
                let is_due = |node: &Node| node.timeout.is_some_and(|at| at <= time);
                if self.nodes.get(&id).is_some_and(is_due) {
                    self.arrive(id, Call::Tick);
                }
            }
            Event::Synced(id) => self.synced(id),
            Event::Flush(id) => self.write(id, true),
            Event::Answered(client, well) => {
                let (_, asked) = self.clients[client];
                self.done.push(Done {
                    client,
                    asked,
                    answered: time,
                    well,
                });
            }
        }
        true
    }

    /// Schedules the next step of the member's thread. During a sync proposals alone do not wake it.
    fn wake(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let waits = |call: &Call| !matches!(call, Call::Client(_, Ask::Put));
        if node.step_at.is_some() || node.log.syncing.is_some() && !node.inbox.iter().any(waits) {
            return;
        }
        let at = node.busy_until.max(self.now);
        node.step_at = Some(at);
        self.at(at, Event::Step(id));
    }

    fn step(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        self.wakeups += 1;
        node.step_at = None;
        let calls = std::mem::take(&mut node.inbox);
        let takes = STEP + PER_CALL * u32::try_from(calls.len()).unwrap_or(u32::MAX);
        let ready = self.now + takes;
        node.busy_until = ready;
        let inputs = inputs(node, calls, &mut self.puts);
        let mut outputs = Vec::new();
        for input in inputs {
            node.member.handle(self.now, input);
            while let Some(output) = node.member.poll_output() {
                outputs.push(output);
            }
        }
        node.timeout = node.member.poll_timeout();
        let timeout = node.timeout;
        for output in outputs {
            self.perform(id, ready, output);
        }
        if let Some(at) = timeout {
            self.at(at.max(ready), Event::Timeout(id));
        }
        self.write(id, false);
    }

    fn perform(&mut self, id: u64, ready: Duration, output: Output) {
        match output {
            Output::Send { to, message } => self.send(id, to, ready, message),
            Output::Response { token, result } => self.answer(id, token, ready, result.is_ok()),
            Output::Disk(DiskOp::Write {
                ticket,
                records,
                sync,
            }) => {
                let bytes: usize = records.iter().map(Record::encoded_len).sum();
                if let Some(Node { log, .. }) = self.nodes.get_mut(&id) {
                    log.bytes += bytes as u64;
                    log.last_ticket = ticket;
                    log.urgent |= sync;
                }
                if !sync {
                    self.at(ready + LAZY_DELAY, Event::Flush(id));
                }
            }
            Output::Disk(DiskOp::Checkpoint(checkpoint)) => {
                let written = Call::Checkpointed(checkpoint.index);
                self.at(ready + CHECKPOINT, Event::Arrives(id, written));
            }
            Output::Stop(Stop::Removed)
            | Output::Report(Report::Corrupt { .. } | Report::CorruptionCleared) => {
                panic!("m{id} was removed or is corrupt")
            }
            _ => {}
        }
    }

    fn send(&mut self, from: u64, to: u64, ready: Duration, message: PeerMessage) {
        self.messages += 1;
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let length = bytes.len() as u64 + ENVELOPE;
        let takes = with_jitter(self.topology.one_way(from, to), &mut self.rng);
        let on_the_wire = length * 1_000_000_000 / self.topology.bytes_per_second();
        let (left, arrived) = self.routes.entry((from, to)).or_default();
        *left = ready.max(*left) + Duration::from_nanos(on_the_wire);
        *arrived = (*left + takes).max(*arrived);
        let at = *arrived;
        self.at(at, Event::Arrives(to, Call::Peer(from, message)));
    }

    fn answer(&mut self, id: u64, token: u64, ready: Duration, well: bool) {
        let node = self.nodes.get_mut(&id);
        let client = node.and_then(|node| node.pending.remove(&token));
        if let Some(client) = client {
            let takes = with_jitter(WITHIN_ZONE, &mut self.rng);
            self.at(ready + takes, Event::Answered(client, well));
        }
    }

    /// Begins to sync what waits, unless a sync is in progress.
    fn write(&mut self, id: u64, lazy: bool) {
        let Some(Node {
            log, busy_until, ..
        }) = self.nodes.get_mut(&id)
        else {
            return;
        };
        log.urgent |= lazy && log.bytes > 0;
        if log.syncing.is_some() || !log.urgent {
            return;
        }
        let takes = sync(log.bytes, &mut self.rng);
        log.syncing = Some(log.last_ticket);
        (log.bytes, log.urgent) = (0, false);
        let at = (*busy_until).max(self.now) + takes;
        self.at(at, Event::Synced(id));
    }

    fn synced(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id);
        if let Some(up_to) = node.and_then(|node| node.log.syncing.take()) {
            self.arrive(id, Call::Written(up_to));
            self.write(id, false);
        }
    }
}

/// The inputs of one step, in the order that the server uses.
fn inputs(node: &mut Node, calls: Vec<Call>, puts: &mut u64) -> Vec<Input> {
    let mut batch = InputBatch::default();
    for call in calls {
        match call {
            Call::Written(up_to) => batch.push(Input::Written {
                up_to,
                result: Ok(()),
            }),
            Call::Checkpointed(index) => batch.push(Input::Checkpointed {
                files: None,
                index,
                result: Ok(1),
            }),
            Call::Peer(from, message) => batch.push(Input::Peer {
                from,
                directory: from,
                message,
            }),
            Call::Transfer(to) => batch.request(0, ClientRequest::TransferLeader(to)),
            Call::Tick => {}
            Call::Client(client, ask) => {
                node.next_token += 1;
                node.pending.insert(node.next_token, client);
                match ask {
                    Ask::Read => batch.request(node.next_token, ClientRequest::ReadIndex),
                    Ask::Put => {
                        *puts += 1;
                        let command = Request::Put(put(*puts)).into();
                        batch.request(node.next_token, ClientRequest::Propose(command));
                    }
                }
            }
        }
    }
    batch.into_inputs().into_iter().flatten().collect()
}

/// A key of 16 bytes out of ten thousand, and a value of 256.
fn put(number: u64) -> PutRequest {
    PutRequest {
        key: format!("key-{:012}", number % 10_000).into_bytes(),
        value: vec![b'v'; 256],
        ..PutRequest::default()
    }
}

fn settings(id: u64, members: u64, seed: u64) -> MemberConfig {
    let urls = |id: u64| (id, vec![format!("http://m{id}")]);
    MemberConfig {
        id,
        version: metastore_core::state::cluster::VERSION,
        directory_id: id,
        attributes: None,
        initial_members: (1..=members).map(urls).collect(),
        known_members: BTreeMap::new(),
        survey: Default::default(),
        heartbeat: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        pre_vote: true,
        request_timeout: Duration::from_secs(7),
        snapshot_entries: 10_000,
        catch_up_entries: 5000,
        values: ValueConfig::with_budget(1 << 30),
        checkpoint_wal_bytes: 256 << 20,
        checkpoint_entries: None,
        auto_compaction: AutoCompaction::Off,
        learners_max: 1,
        auto_promote_learners: false,
        avoids_leadership: false,
        strict_reconfiguration: true,
        comparison_interval: None,
        limits: MemberLimits::default(),
        lease_record_interval: None,
        seed,
        incarnation: 1,
    }
}

/// The cost of a step of a member's thread, and of each input in it, as measured of the core alone on a processor.
const STEP: Duration = Duration::from_micros(5);
const PER_CALL: Duration = Duration::from_micros(1);
/// How long records wait that do not need a sync.
const LAZY_DELAY: Duration = Duration::from_millis(50);
const CHECKPOINT: Duration = Duration::from_millis(50);
/// Bytes of frames and headers around a message.
const ENVELOPE: u64 = 100;
