//! Tests the hub. Each test has a list of steps and the expected responses of one stream.

use std::time::Duration;

use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, ResponseHeader, TxnRequest,
    WatchCreateRequest, WatchResponse, request_op::Request,
};
use metastore_proto::mvccpb::event::EventType;
use prost::Message as _;

use super::*;
use crate::mvcc::{Changes, Store};

mod against_model;
mod compaction;
mod creation;
mod limits;
mod progress;

/// A store and a hub with one stream, and its responses.
struct Scenario {
    store: Store,
    hub: Hub,
    stream: StreamKey,
    now: Duration,
    responses: Vec<WatchResponse>,
}

const SETTINGS: HubConfig = HubConfig {
    progress_interval: Duration::from_secs(600),
    progress_window: Duration::from_millis(150),
    fragment_bytes: 100,
    stream_bytes_max: 256 << 10,
    hub_bytes_max: usize::MAX,
    changes_per_step: 100,
    events_per_revision_max: 100_000,
};

impl Scenario {
    fn new() -> Self {
        Self::with(SETTINGS)
    }

    fn with(settings: HubConfig) -> Self {
        let store = Store::new();
        let mut hub = Hub::new(settings, &store.view());
        let stream = hub.open();
        Self {
            store,
            hub,
            stream,
            now: Duration::ZERO,
            responses: Vec::new(),
        }
    }

    /// Runs steps separated by semicolons, then reads all responses.
    fn run(mut self, steps: &str) -> Self {
        for step in steps.split(';').map(str::trim).filter(|it| !it.is_empty()) {
            self.step(step);
        }
        self.read();
        self
    }

    /// Like [`Scenario::run`], but does not read responses.
    fn run_without_reading(&mut self, steps: &str) {
        steps.split(';').for_each(|step| self.step(step.trim()));
    }

    fn step(&mut self, step: &str) {
        let (command, rest) = step.split_once(' ').unwrap_or((step, ""));
        match command {
            "put" | "del" => self.write(step),
            "burst" => (0..number(rest)).for_each(|_| self.write("put burst x")),
            "compact" => {
                let revision = number(rest);
                let request = CompactionRequest {
                    revision,
                    physical: false,
                };
                self.store.compact(&request).expect("a valid compaction");
            }
            "finish" => {
                while self.store.remove_compacted(100) == crate::mvcc::CompactionProgress::More {}
            }
            "advance" => self.hub.advance(&self.store.view()),
            "watch" => {
                let view = self.store.view();
                self.hub.create(&view, self.now, self.stream, &watch(rest));
            }
            "cancel" => {
                self.hub
                    .cancel(&self.store.view(), self.stream, number(rest));
            }
            "progress" => self
                .hub
                .request_progress(&self.store.view(), self.now, self.stream),
            "wait" | "ms" => {
                let unit = if command == "ms" { 1 } else { 1000 };
                self.now += Duration::from_millis(unit * number(rest).unsigned_abs());
                self.hub.handle_timeout(&self.store.view(), self.now);
            }
            "read" => self.read(),
            _ => panic!("unknown step: {step}"),
        }
    }

    /// Writes one transaction. Its operations are separated by `+`.
    fn write(&mut self, operations: &str) {
        let success = operations
            .split('+')
            .map(|it| RequestOp {
                request: Some(operation(it.trim())),
            })
            .collect();
        let txn = TxnRequest {
            success,
            ..TxnRequest::default()
        };
        let applied = self.store.txn(&txn, &mut Changes::new());
        applied.expect("a valid transaction");
    }

    fn read(&mut self) {
        let view = self.store.view();
        loop {
            match self.hub.next(&view, self.stream) {
                Next::Response(response) => self.responses.push(message(&response)),
                Next::Again => {}
                Next::Idle => return,
            }
        }
    }

    fn lines(&self) -> Vec<String> {
        self.responses.iter().map(line).collect()
    }
}

fn number(text: &str) -> i64 {
    text.parse()
        .unwrap_or_else(|error| panic!("{text:?}: {error}"))
}

fn operation(text: &str) -> Request {
    let words: Vec<&str> = text.split(' ').collect();
    match words[..] {
        ["put", key, value] => Request::RequestPut(PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        }),
        ["del", key] => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        }),
        ["del", "from", key] => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: vec![0],
            ..DeleteRangeRequest::default()
        }),
        _ => panic!("unknown operation: {text}"),
    }
}

/// Parses `KEY` or `KEY..END`, where an empty end means an open range, and then options.
fn watch(text: &str) -> WatchCreateRequest {
    let mut words = text.split(' ');
    let keys = words.next().expect("what to watch");
    let mut request = match keys.split_once("..") {
        None => WatchCreateRequest {
            key: keys.into(),
            ..WatchCreateRequest::default()
        },
        Some((key, end)) => WatchCreateRequest {
            key: key.into(),
            range_end: if end.is_empty() { vec![0] } else { end.into() },
            ..WatchCreateRequest::default()
        },
    };
    while let Some(word) = words.next() {
        match word {
            "from" => request.start_revision = number(words.next().expect("a revision")),
            "id" => request.watch_id = number(words.next().expect("an id")),
            "noput" => request.filters.push(0),
            "nodelete" => request.filters.push(1),
            "prev" => request.prev_kv = true,
            "fragment" => request.fragment = true,
            "progress" => request.progress_notify = true,
            _ => panic!("unknown option: {word}"),
        }
    }
    request
}

/// Decodes a response and checks its length.
fn message(response: &Response) -> WatchResponse {
    let stamp = ResponseHeader {
        cluster_id: 7,
        member_id: 8,
        revision: 99,
        raft_term: 9,
    };
    let mut bytes = Vec::new();
    response.encode(&stamp, &mut bytes);
    assert_eq!(bytes.len(), response.encoded_len(&stamp));
    let message = WatchResponse::decode(&*bytes).expect("a message of the API");
    assert_eq!(message.encode_to_vec(), bytes, "the standard encoding");
    let header = message.header.as_ref().expect("always set");
    assert_eq!(
        (header.cluster_id, header.member_id, header.raft_term),
        (7, 8, 9)
    );
    message
}

fn line(response: &WatchResponse) -> String {
    let revision = response.header.as_ref().map_or(0, |it| it.revision);
    let mut line = format!("{}@{revision}", response.watch_id);
    if response.created {
        line += " created";
    }
    if response.canceled {
        line += " canceled";
    }
    if response.compact_revision != 0 {
        line += &format!(" compacted {}", response.compact_revision);
    }
    if !response.cancel_reason.is_empty() {
        line += &format!(" ({})", response.cancel_reason);
    }
    for event in &response.events {
        let kv = event.kv.as_ref().expect("always set");
        let key = String::from_utf8_lossy(&kv.key);
        if event.r#type == EventType::Delete as i32 {
            line += &format!(" del {key}@{}", kv.mod_revision);
        } else {
            let value = String::from_utf8_lossy(&kv.value);
            line += &format!(" put {key}={value}@{}", kv.mod_revision);
        }
        if let Some(previous) = &event.prev_kv {
            line += &format!("[{}]", String::from_utf8_lossy(&previous.value));
        }
    }
    if response.fragment {
        line += " ...";
    }
    line
}

fn check(steps: &str, expected: &[&str]) {
    let lines = Scenario::new().run(steps).lines();
    assert_eq!(lines, expected, "{steps}");
}

#[test]
fn a_watcher_receives_changes_of_its_key_after_its_creation() {
    check(
        "put a 1; watch a; put b 2; put a 3; del a; del a",
        &["0@2 created", "0@4 put a=3@4", "0@5 del a@5"],
    );
}

#[test]
fn a_range_excludes_its_end_and_may_be_open() {
    check(
        "watch a..c; watch b..; watch ..; put a 1; put c 2",
        &[
            "0@1 created",
            "1@1 created",
            "2@1 created",
            "2@2 put a=1@2",
            "0@2 put a=1@2",
            "2@3 put c=2@3",
            "1@3 put c=2@3",
        ],
    );
}

#[test]
fn an_empty_key_without_an_end_means_the_smallest_key() {
    check(
        "watch; put \0 1; put \0\0 2; put a 3; del \0",
        &["0@1 created", "0@2 put \0=1@2", "0@5 del \0@5"],
    );
    // The key after `watch` is empty.
    check(
        "put \0 1; put a 2; put \0 3; watch  from 2; read; put \0 4",
        &["0@4 created", "0@4 put \0=1@2 put \0=3@4", "0@5 put \0=4@5"],
    );
}

#[test]
fn a_watcher_with_an_old_start_receives_all_events_and_then_live_ones() {
    check(
        "put a 1; put b 2; put a 3; watch a from 2; read; put a 4",
        &["0@4 created", "0@4 put a=1@2 put a=3@4", "0@5 put a=4@5"],
    );
    check(
        "put a 1; put b 2; put a 3; watch a..c from 3; read; put b 4",
        &["0@4 created", "0@4 put b=2@3 put a=3@4", "0@5 put b=4@5"],
    );
}

#[test]
fn the_changes_of_a_revision_are_in_one_response_in_order() {
    check(
        "watch a..z; put b 1 + put a 2; put c 3; del from b + put b 4",
        &[
            "0@1 created",
            "0@2 put b=1@2 put a=2@2",
            "0@3 put c=3@3",
            "0@4 del b@4 del c@4 put b=4@4",
        ],
    );
}

#[test]
fn the_previous_value_is_from_the_revision_before() {
    check(
        "put a 1; watch a prev; put a 2; del a; put a 3; put a 4; put a 5 + del from a",
        &[
            "0@2 created",
            "0@3 put a=2@3[1]",
            "0@4 del a@4[2]",
            "0@5 put a=3@5",
            "0@6 put a=4@6[3]",
            "0@7 put a=5@7[4] del a@7[4]",
        ],
    );
}

#[test]
fn a_compacted_previous_value_is_missing() {
    check(
        "put a 1; put a 2; put a 3; compact 3; watch a from 3 prev",
        &["0@4 created", "0@4 put a=2@3 put a=3@4[2]"],
    );
}

#[test]
fn filtered_events_are_not_sent() {
    check(
        "watch a noput; watch a nodelete; watch a noput nodelete; put a 1; del a",
        &[
            "0@1 created",
            "1@1 created",
            "2@1 created",
            "1@2 put a=1@2",
            "0@3 del a@3",
        ],
    );
}
