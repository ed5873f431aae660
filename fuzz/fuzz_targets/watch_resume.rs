//! Moves watchers between two hubs during writes and compactions. One hub receives its views late, and some watchers
//! share a stream. As in the server, a stream is read only when it is ready.
//!
//! Each session must meet the watch guarantees. Across all its sessions, a watcher must receive each event exactly
//! once, unless the event was reported as compacted. On a hub that receives every view, a compaction must not cancel a
//! synced watcher.

#![no_main]

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use metastore_checkers::watches::resume_at;
use metastore_core::api::key::KeyRange;
use metastore_core::mvcc::{Changes, Store, View};
use metastore_core::watch::{Hub, HubConfig, Next, Response, StreamKey};
use metastore_fuzz::world::event;
use metastore_fuzz::{End, Key, value};
use metastore_model::watch::guarantees::{self, History, Silence, Watched};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, ResponseHeader, TxnRequest,
    WatchCreateRequest, WatchResponse,
};
use metastore_proto::mvccpb::Event;
use prost::Message as _;

#[derive(Arbitrary, Debug)]
struct Input {
    watchers: Vec<Spec>,
    ops: Vec<Op>,
}

#[derive(Arbitrary, Debug)]
struct Spec {
    key: Key,
    end: End,
    start: u8,
    filters: u8,
    flags: u8,
}

#[derive(Arbitrary, Debug)]
enum Op {
    Write(Vec<(Key, u8, bool)>),
    Compact(u8),
    RemoveCompacted(u8),
    /// A hub takes the newest view.
    Advance(bool),
    Wait(bool),
    Progress(u8),
    Read(u8, u8),
    /// A client resumes on the other hub.
    Move(u8),
}

/// The hub and the view of one member.
struct Member {
    hub: Hub,
    view: View,
}

/// A client with one watch stream.
struct Client {
    /// The index of its member.
    at: usize,
    stream: StreamKey,
    created_at: i64,
    responses: Vec<WatchResponse>,
    /// The compact revision of the member at each response.
    compact_revisions: Vec<i64>,
    silences: Vec<Silence>,
    /// Whether the client reads: the stream was not idle yet, or became ready again.
    awake: bool,
    /// Whether its watchers must be synced. Its hub gets every view. Since the stream was idle, its queue was never
    /// full and no revision had too many events.
    synced: bool,
    watchers: Vec<Watcher>,
}

/// One watcher of a client.
struct Watcher {
    create: WatchCreateRequest,
    /// The start revision of its first session.
    first: i64,
    delivered: Vec<Event>,
    /// Inclusive ranges of revisions that were reported as compacted.
    compacted: Vec<(i64, i64)>,
}

struct World {
    store: Store,
    history: History,
    members: [Member; 2],
    /// The views that the second member has not got yet.
    late: VecDeque<View>,
    /// How many changes each revision has.
    changes: BTreeMap<i64, usize>,
    clients: Vec<Client>,
    now: Duration,
}

const CONFIG: HubConfig = HubConfig {
    progress_interval: Duration::from_secs(10),
    progress_window: Duration::from_secs(30),
    fragment_bytes: 120,
    stream_bytes_max: 400,
    hub_bytes_max: usize::MAX,
    changes_per_step: 3,
    events_per_revision_max: 24,
};

impl World {
    fn new(specs: &[Spec]) -> Self {
        let store = Store::new();
        let member = || Member {
            hub: Hub::new(CONFIG, &store.view()),
            view: store.view(),
        };
        let mut world = Self {
            members: [member(), member()],
            history: History::new(),
            late: VecDeque::new(),
            changes: BTreeMap::new(),
            clients: Vec::new(),
            now: Duration::ZERO,
            store,
        };
        let mut streams: Vec<Vec<Watcher>> = Vec::new();
        for spec in specs.iter().take(WATCHERS_MAX) {
            let create = spec.create();
            if matches!(KeyRange::new(&create.key, &create.range_end),
                KeyRange::Between(start, end) if start >= end)
            {
                continue;
            }
            let watcher = Watcher {
                first: create.start_revision.max(1),
                create,
                delivered: Vec::new(),
                compacted: Vec::new(),
            };
            match streams.last_mut() {
                Some(stream) if spec.shares_a_stream() => stream.push(watcher),
                _ => streams.push(vec![watcher]),
            }
        }
        for watchers in streams {
            let client = world.open(watchers, 0);
            world.clients.push(client);
        }
        world.poll_streams();
        world
    }

    fn open(&mut self, watchers: Vec<Watcher>, at: usize) -> Client {
        let Member { hub, view } = &mut self.members[at];
        let stream = hub.open();
        for watcher in &watchers {
            hub.create(view, self.now, stream, &watcher.create);
        }
        Client {
            created_at: view.revision(),
            at,
            stream,
            responses: Vec::new(),
            compact_revisions: Vec::new(),
            silences: Vec::new(),
            // The first read needs no wake-up.
            awake: true,
            synced: false,
            watchers,
        }
    }

    fn take(&mut self, op: &Op) {
        match op {
            Op::Write(operations) => self.write(operations),
            Op::Compact(part) => self.compact(*part),
            Op::RemoveCompacted(changes) => {
                self.store.remove_compacted(usize::from(*changes) + 1);
            }
            Op::Advance(late) => self.advance(usize::from(*late)),
            Op::Wait(late) => {
                self.now += Duration::from_secs(12);
                let Member { hub, view } = &mut self.members[usize::from(*late)];
                hub.handle_timeout(view, self.now);
            }
            Op::Progress(which) => {
                if let Some(index) = self.index(*which) {
                    let client = &self.clients[index];
                    let Member { hub, view } = &mut self.members[client.at];
                    hub.request_progress(view, self.now, client.stream);
                }
            }
            Op::Read(which, count) => {
                if let Some(index) = self.index(*which) {
                    self.read(index, usize::from(*count));
                }
            }
            Op::Move(which) => {
                if let Some(index) = self.index(*which) {
                    self.resume(index, 1 - self.clients[index].at);
                }
            }
        }
        self.poll_streams();
    }

    /// Wakes the clients of ready streams, and notes full queues.
    fn poll_streams(&mut self) {
        for (at, member) in self.members.iter_mut().enumerate() {
            let ready: Vec<StreamKey> = member.hub.take_ready().collect();
            for client in self.clients.iter_mut().filter(|it| it.at == at) {
                client.awake |= ready.contains(&client.stream);
                let waiting = member.hub.waiting_bytes(client.stream);
                client.synced &= waiting < CONFIG.stream_bytes_max;
            }
        }
    }

    fn index(&self, which: u8) -> Option<usize> {
        usize::from(which).checked_rem(self.clients.len())
    }

    fn write(&mut self, operations: &[(Key, u8, bool)]) {
        let mut success: Vec<RequestOp> = Vec::new();
        let mut used = Vec::new();
        for (key, number, delete) in operations.iter().take(8) {
            let key = key.valid();
            let again = used.contains(&key);
            if again && !delete {
                continue;
            }
            used.push(key.clone());
            let request = match delete {
                true => Request::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    // A transaction may delete a key that it put only with an open range end.
                    range_end: if again { vec![0] } else { Vec::new() },
                    ..DeleteRangeRequest::default()
                }),
                false => Request::RequestPut(PutRequest {
                    key,
                    value: value(*number),
                    ..PutRequest::default()
                }),
            };
            success.push(RequestOp {
                request: Some(request),
            });
        }
        let request = TxnRequest {
            success,
            ..TxnRequest::default()
        };
        let mut changes = Changes::new();
        let written = self.store.txn(&request, &mut changes);
        assert!(written.is_ok(), "a valid write");
        if !changes.is_empty() {
            let events: Vec<Event> = changes.iter().map(event).collect();
            self.history.commit(&events);
            let count = changes.as_slice().len();
            self.changes.insert(self.store.revision(), count);
            self.late.push_back(self.store.view());
        }
    }

    fn compact(&mut self, part: u8) {
        let (from, to) = (self.store.compact_revision().max(0), self.store.revision());
        let request = CompactionRequest {
            revision: from + (to - from) * i64::from(part) / 255,
            physical: false,
        };
        if request.revision > from && self.store.compact(&request).is_ok() {
            self.history.compact(request.revision);
            self.late.push_back(self.store.view());
        }
    }

    /// Gives a member a view. The first member gets the newest, the other one its next.
    fn advance(&mut self, which: usize) {
        let newest = self.store.view();
        let view = match which {
            0 => Some(newest),
            _ => self.late.pop_front(),
        };
        if let Some(view) = view {
            let before = self.members[which].view.revision();
            self.members[which].hub.advance(&view);
            self.members[which].view = view;
            self.note_large_revisions(which, before);
        }
        self.poll_streams();
    }

    /// A revision with too many events for the watchers of a hub may make them unsynced.
    fn note_large_revisions(&mut self, which: usize, before: i64) {
        let here = |it: &&mut Client| it.at == which;
        let watchers = self.clients.iter_mut().filter(here);
        let watchers: usize = watchers.map(|it| it.watchers.len()).sum();
        let newest = self.members[which].view.revision();
        let mut seen = self.changes.range(before + 1..newest + 1);
        if seen.any(|(_, count)| count * watchers > CONFIG.events_per_revision_max) {
            let all = self.clients.iter_mut().filter(here);
            all.for_each(|it| it.synced = false);
        }
    }

    /// Reads `count` responses if the client is awake. 0 means all.
    fn read(&mut self, index: usize, count: usize) {
        let mut left = if count == 0 { usize::MAX } else { count };
        while left > 0 && self.clients[index].awake {
            let client = &mut self.clients[index];
            let Member { hub, view } = &mut self.members[client.at];
            match hub.next(view, client.stream) {
                Next::Response(response) => {
                    let response = decoded(&response);
                    let ended = response.canceled;
                    let needless = response.compact_revision > 0 && client.synced;
                    assert!(!needless, "it was caught up and had room: {response:?}");
                    client.responses.push(response);
                    client.compact_revisions.push(view.compact_revision());
                    if ended {
                        let at = client.at;
                        return self.resume(index, at);
                    }
                    left -= 1;
                }
                Next::Again => {}
                Next::Idle => {
                    client.awake = false;
                    client.synced = client.at == EVERY_VIEW;
                    client.silences.push(Silence {
                        after: client.responses.len(),
                        revision: view.revision(),
                    });
                }
            }
            self.poll_streams();
        }
    }

    /// Ends a session and begins the next.
    fn resume(&mut self, index: usize, at: usize) {
        self.end(index, None);
        let watchers = std::mem::take(&mut self.clients[index].watchers);
        let opened = self.open(watchers, at);
        self.clients[index] = opened;
    }

    /// Closes a session, checks it, and sets the next start revision of each watcher.
    fn end(&mut self, index: usize, complete_to: Option<i64>) {
        let client = &mut self.clients[index];
        self.members[client.at].hub.close(client.stream);
        let by_watcher = guarantees::positions_by_watcher(&client.responses);
        let by_watcher = by_watcher.unwrap_or_else(|violation| panic!("{violation}"));
        assert!(
            by_watcher.len() <= client.watchers.len(),
            "all were asked for"
        );
        let mut by_watcher = by_watcher.into_iter();
        for watcher in &mut client.watchers {
            let positions = by_watcher.next().unwrap_or_default();
            let of = |at: &usize| client.responses[*at].clone();
            let responses: Vec<WatchResponse> = positions.iter().map(of).collect();
            let compact_revisions: Vec<i64> = positions
                .iter()
                .map(|at| client.compact_revisions[*at])
                .collect();
            let watched = Watched {
                revision_at_creation: Some(client.created_at),
                compact_revisions: &compact_revisions,
                silences: &guarantees::silences_of(&positions, &client.silences),
                complete_to,
                ..Watched::of(&watcher.create, &responses)
            };
            if let Err(violation) = guarantees::check_watcher(&self.history, &watched) {
                panic!("{violation}\n{:?}\n{responses:?}", watcher.create);
            }
            watcher.take(&responses);
        }
    }

    /// Delivers everything, and checks that each watcher has all its events.
    fn finish(mut self) {
        while !self.late.is_empty() {
            self.advance(EVERY_VIEW);
        }
        self.advance(0);
        while let Some(last) = self.clients.len().checked_sub(1) {
            while self.clients[last].awake {
                self.read(last, 0);
            }
            let newest = self.history.revision();
            self.end(last, Some(newest));
            let arrived = self.clients.pop();
            let watchers = arrived.iter().flat_map(|it| &it.watchers);
            watchers.for_each(|watcher| self.complete(watcher));
        }
        let watchers = self.members.iter().map(|member| member.hub.watchers());
        assert_eq!(watchers.sum::<usize>(), 0);
    }

    fn complete(&self, watcher: &Watcher) {
        let (create, compacted) = (&watcher.create, &watcher.compacted);
        let range = KeyRange::new(&create.key, &create.range_end);
        let wanted = |event: &Event| {
            let kv = event.kv.as_ref().expect("an event has a record");
            range.contains(&kv.key) && !create.filters.contains(&event.r#type)
        };
        let compacted =
            |revision: i64| compacted.iter().any(|(a, b)| (*a..=*b).contains(&revision));
        let revisions = watcher.first..=self.history.revision();
        let expected: Vec<(i64, Vec<u8>)> = revisions
            .filter(|revision| !compacted(*revision))
            .flat_map(|revision| self.history.events(revision))
            .filter(|event| wanted(event))
            .map(name_of)
            .collect();
        let delivered: Vec<(i64, Vec<u8>)> = watcher.delivered.iter().map(name_of).collect();
        assert_eq!(delivered, expected, "{create:?}");
    }
}

impl Watcher {
    /// Records the events of a session, and sets the next start revision.
    fn take(&mut self, responses: &[WatchResponse]) {
        let next = resume_at(&self.create, responses);
        for response in responses {
            self.delivered.extend(response.events.iter().cloned());
            if response.compact_revision > 0 {
                let last = resume_at(&self.create, &before_the_end(responses));
                self.compacted.push((last, response.compact_revision - 1));
            }
        }
        // An incomplete revision is sent again as a whole.
        self.delivered.retain(|event| revision_of(event) < next);
        self.create.start_revision = next.max(1);
    }
}

/// All responses except the cancellation.
fn before_the_end(responses: &[WatchResponse]) -> Vec<WatchResponse> {
    let living = responses.iter().filter(|response| !response.canceled);
    living.cloned().collect()
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn name_of(event: &Event) -> (i64, Vec<u8>) {
    let kv = event.kv.clone().unwrap_or_default();
    (kv.mod_revision, kv.key)
}

fn decoded(response: &Response) -> WatchResponse {
    let mut bytes = Vec::new();
    response.encode(&ResponseHeader::default(), &mut bytes);
    WatchResponse::decode(bytes.as_slice()).expect("what the hub encodes can be decoded")
}

impl Spec {
    /// Whether it is on one stream with the watcher before.
    fn shares_a_stream(&self) -> bool {
        self.flags & (1 << 3) != 0
    }

    fn create(&self) -> WatchCreateRequest {
        let flag = |bit: u8| self.flags & (1 << bit) != 0;
        WatchCreateRequest {
            key: self.key.valid(),
            range_end: self.end.bytes(),
            // An explicit start revision, so that the expected events are known.
            start_revision: i64::from(self.start % 16) + 1,
            filters: match self.filters {
                0..=9 => vec![0],
                10..=19 => vec![1],
                _ => Vec::new(),
            },
            prev_kv: flag(0),
            fragment: flag(1),
            progress_notify: flag(2),
            ..WatchCreateRequest::default()
        }
    }
}

/// Watchers of one input.
const WATCHERS_MAX: usize = 6;
/// The hub that gets every view, one by one.
const EVERY_VIEW: usize = 1;

fuzz_target!(|input: Input| {
    let mut world = World::new(&input.watchers);
    for op in &input.ops {
        world.take(op);
    }
    world.finish();
});
