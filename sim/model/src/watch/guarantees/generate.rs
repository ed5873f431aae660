//! Generates a random history and correct responses for one watcher. Tests mutate them.

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::*;
use metastore_proto::mvccpb::Event;
use proptest::prelude::*;

use super::history::History;
use super::{Violation, Watched, check_watcher};
use crate::watch::hub::{Due, WatchModel};
use crate::{Model, validate};

const LEASE: i64 = 7;

#[derive(Clone, Debug)]
pub(super) enum Step {
    Write(Vec<Request>),
    /// A compaction this many revisions below the newest.
    Compact(i64),
}

/// A world in which one watcher was served.
#[derive(Clone, Debug)]
pub(super) struct Served {
    pub(super) history: History,
    pub(super) create: WatchCreateRequest,
    created_at: i64,
    pub(super) responses: Vec<WatchResponse>,
}

impl Served {
    pub(super) fn check(&self) -> Result<(), Violation> {
        let watched = Watched {
            revision_at_creation: Some(self.created_at),
            complete_to: Some(self.history.revision()),
            ..Watched::of(&self.create, &self.responses)
        };
        check_watcher(&self.history, &watched)
    }
}

pub(super) fn served() -> impl Strategy<Value = Served> {
    let steps = prop::collection::vec(step(), 8..50);
    let cuts = prop::collection::vec(any::<u8>(), 1..12);
    (steps, create(), 0usize..20, cuts)
        .prop_map(|(steps, create, at, cuts)| serve(&steps, create, at, &cuts))
}

fn key() -> impl Strategy<Value = Vec<u8>> {
    let keys = vec!["a", "aa", "ab", "b", "c", "c\0", "d", "e", "\u{7f}", "z"];
    prop::sample::select(keys).prop_map(Vec::from)
}

fn range_end() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![3 => Just(Vec::new()), 3 => key(), 1 => Just(vec![0]), 1 => Just(vec![0xff])]
}

fn write() -> impl Strategy<Value = Request> {
    let put = (key(), 0usize..4, any::<bool>()).prop_map(|(key, length, leased)| PutRequest {
        key,
        value: vec![b'v'; length],
        lease: if leased { LEASE } else { 0 },
        ..PutRequest::default()
    });
    let delete = (key(), range_end()).prop_map(|(key, range_end)| DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    });
    prop_oneof![
        2 => put.prop_map(Request::RequestPut),
        1 => delete.prop_map(Request::RequestDeleteRange),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        11 => prop::collection::vec(write(), 1).prop_map(Step::Write),
        6 => prop::collection::vec(write(), 2..5).prop_map(Step::Write),
        1 => (0i64..12).prop_map(Step::Compact),
    ]
}

pub(super) fn create() -> impl Strategy<Value = WatchCreateRequest> {
    let all = (Just(vec![0]), Just(vec![0]));
    let range = prop_oneof![3 => all, 1 => (key(), range_end())];
    let range = range.prop_filter("watchable", |(key, end)| {
        end.is_empty() || *end == [0] || end > key
    });
    let filters = prop_oneof![4 => Just(vec![]), 1 => prop::collection::vec(0..2, 1)];
    let start = prop_oneof![2 => Just(0i64), 3 => 1i64..20];
    (range, filters, start, any::<[bool; 3]>()).prop_map(|(range, filters, start, flags)| {
        WatchCreateRequest {
            key: range.0,
            range_end: range.1,
            start_revision: start,
            progress_notify: flags[0],
            filters,
            prev_kv: flags[1],
            watch_id: 0,
            fragment: flags[2],
        }
    })
}

/// Runs the steps, creates the watcher before step `at`, and packs what it must receive as `cuts` say.
fn serve(steps: &[Step], create: WatchCreateRequest, at: usize, cuts: &[u8]) -> Served {
    let (mut store, mut history, mut model) =
        (Model::default(), History::new(), WatchModel::default());
    store.grant(LEASE).expect("a new id");
    let mut handle = None;
    for (index, step) in steps.iter().enumerate() {
        if index == at.min(steps.len() - 1) {
            let created = model.create(1, &create).expect("only watchable ranges");
            handle = Some(created);
        }
        let changes = run(&mut store, step);
        model.apply(&changes);
        if !changes.is_empty() {
            history.commit(&changes);
        }
        if store.compact_revision() > model.compact_revision() {
            model.compact(store.compact_revision());
            history.compact(store.compact_revision());
        }
    }
    let created = handle.expect("created before the last step at the latest");
    let mut packer = Packer {
        responses: vec![WatchResponse {
            created: true,
            ..response(created.revision)
        }],
        create: &create,
        cuts: cuts.iter().copied().cycle().take(1000).collect(),
        newest: created.revision,
    };
    match model.compacted(created.handle) {
        Due::Certainly(compact_revisions) => packer.cancel_compacted(compact_revisions[0]),
        _ => packer.pack(&model.must_receive(created.handle), &history),
    }
    Served {
        responses: packer.responses,
        history,
        create,
        created_at: created.revision,
    }
}

/// Runs a step and returns its changes.
fn run(store: &mut Model, step: &Step) -> Vec<Event> {
    let before = store.revision();
    let outcome = match step {
        Step::Write(writes) => {
            let op = |op| RequestOp { request: Some(op) };
            let txn = TxnRequest {
                success: writes.iter().cloned().map(op).collect(),
                ..TxnRequest::default()
            };
            // Without validation, a transaction could put one key twice.
            validate::txn(&txn, usize::MAX).and_then(|()| store.txn(&txn).map(drop))
        }
        Step::Compact(back) => store.compact(before - back).map(drop),
    };
    if store.revision() == before {
        return Vec::new();
    }
    assert!(outcome.is_ok(), "{step:?}");
    store.events(store.revision())
}

struct Packer<'a> {
    responses: Vec<WatchResponse>,
    create: &'a WatchCreateRequest,
    cuts: Vec<u8>,
    /// The newest revision in any header.
    newest: i64,
}

impl Packer<'_> {
    /// Packs whole revisions into responses; between them progress, and perhaps a cancellation.
    fn pack(&mut self, events: &[Event], history: &History) {
        let mut revisions: Vec<&[Event]> = events
            .chunk_by(|a, b| revision_of(a) == revision_of(b))
            .collect();
        let mut passed = match self.create.start_revision {
            0 => self.newest,
            start => start - 1,
        };
        while !revisions.is_empty() {
            let cut = self.cuts.pop().unwrap_or(0);
            let behind = history.compactions().iter().find(|c| **c > passed + 1);
            if let (Some(compact_revision), true) = (behind, cut % 8 == 7) {
                return self.cancel_compacted(*compact_revision);
            }
            let count = (1 + usize::from(cut % 3)).min(revisions.len());
            let bundle: Vec<Event> = revisions.drain(..count).flatten().cloned().collect();
            passed = revision_of(bundle.last().expect("revisions have events"));
            let next = revisions.first().map(|next| revision_of(&next[0]));
            let reached = next.map_or(history.revision(), |next| next - 1);
            let covered = (passed + i64::from(cut / 8 % 3)).min(reached);
            self.newest = self.newest.max(covered);
            self.send(bundle, covered, cut);
            if cut.is_multiple_of(2) && reached >= self.newest {
                passed = reached;
                self.newest = reached;
                self.responses.push(WatchResponse {
                    watch_id: if self.create.progress_notify { 0 } else { -1 },
                    ..response(reached)
                });
            }
        }
        if self.cuts.last().is_some_and(|cut| cut.is_multiple_of(4)) {
            self.responses.push(WatchResponse {
                canceled: true,
                ..response(history.revision())
            });
        }
    }

    /// Sends one response, or its fragments.
    fn send(&mut self, mut events: Vec<Event>, revision: i64, cut: u8) {
        let most = 1 + usize::from(cut / 16);
        while self.create.fragment && events.len() > most {
            let rest = events.split_off(most);
            self.responses.push(WatchResponse {
                events,
                fragment: true,
                ..response(revision)
            });
            events = rest;
        }
        self.responses.push(WatchResponse {
            events,
            ..response(revision)
        });
    }

    fn cancel_compacted(&mut self, compact_revision: i64) {
        self.responses.push(WatchResponse {
            canceled: true,
            compact_revision,
            ..response(0)
        });
    }
}

fn response(revision: i64) -> WatchResponse {
    WatchResponse {
        header: Some(ResponseHeader {
            revision,
            ..ResponseHeader::default()
        }),
        ..WatchResponse::default()
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
