//! Pending requests and their results.

use std::cell::RefCell;
use std::rc::Rc;

use futures_util::stream;
use metastore_proto::etcdserverpb::PutRequest;
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId;

use openraft::entry::RaftEntry;

use super::*;
use crate::message::Body;
use crate::outbox::Outbox;
use crate::runtime::Executor;
use crate::types::{Entry, Vote};
use metastore_store::api::command::{Command, Request as CommandRequest};

const TIMEOUT: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 2 << 20;

/// A stream to peer 2 and its results so far.
struct Wire {
    executor: Executor,
    now: Duration,
    outbox: SharedOutbox,
    retention: SharedLogRetention,
    results: Rc<RefCell<Vec<Appended>>>,
    over: Rc<RefCell<bool>>,
}

fn id(index: u64) -> LogId {
    let leader = Vote::new_committed(1, 1).leader_id;
    LogId::new(leader.to_committed(), index)
}

/// One request per entry. Entries count from 1.
fn requests(count: u64, bytes: usize) -> Vec<AppendEntriesRequest<TypeConfig>> {
    let request = |index| {
        let put = CommandRequest::Put(PutRequest {
            key: b"k".to_vec(),
            value: vec![0; bytes],
            ..PutRequest::default()
        });
        let entry = Entry::new(id(index), EntryPayload::Normal(Command::from(put)));
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(id(index - 1)),
            leader_commit: None,
            entries: vec![entry],
        }
    };
    (1..=count).map(request).collect()
}

impl Wire {
    fn carry(requests: Vec<AppendEntriesRequest<TypeConfig>>) -> Self {
        let executor = Executor::new(1, Duration::ZERO);
        let outbox: SharedOutbox = Rc::new(RefCell::new(Outbox::new(0)));
        let retention = SharedLogRetention::default();
        let mut stream = AppendStream::new(
            2,
            Rc::clone(&outbox),
            Rc::clone(&retention),
            TIMEOUT,
            BYTES_MAX,
            stream::iter(requests),
        );
        let results = Rc::new(RefCell::new(Vec::new()));
        let over = Rc::new(RefCell::new(false));
        let (taken, done) = (Rc::clone(&results), Rc::clone(&over));
        drop(executor.spawn(async move {
            while let Some(result) = stream.next().await {
                taken.borrow_mut().push(result);
            }
            *done.borrow_mut() = true;
        }));
        let mut wire = Self {
            executor,
            now: Duration::ZERO,
            outbox,
            retention,
            results,
            over,
        };
        wire.pass(Duration::ZERO);
        wire
    }

    fn pass(&mut self, time: Duration) {
        self.now += time;
        self.executor.run_until_idle(self.now);
    }

    /// The calls that were sent since the last time.
    fn sent(&self) -> Vec<u64> {
        let mut outbox = self.outbox.borrow_mut();
        std::iter::from_fn(|| outbox.next_message())
            .map(|message| message.message.call)
            .collect()
    }

    fn reply(&mut self, call: u64, response: AppendResponse) {
        let (outbox, reply) = (&self.outbox, Reply::Append(response));
        self.executor
            .enter(|| outbox.borrow_mut().finish_call(call, Ok(reply)));
        self.pass(Duration::ZERO);
    }

    /// The acknowledged indexes in their order.
    fn acknowledged(&self) -> Vec<u64> {
        let results = self.results.borrow();
        let matching = results.iter().filter_map(|result| match result {
            Ok(Ok(matching)) => matching.map(|id| id.index()),
            _ => None,
        });
        matching.collect()
    }
}

#[test]
fn pending_requests_are_limited_and_results_keep_their_order() {
    let mut wire = Wire::carry(requests(40, 10));
    let calls = wire.sent();
    assert_eq!(calls.len(), REQUESTS_MAX);
    wire.reply(calls[1], AppendResponse::Success);
    assert_eq!(
        wire.acknowledged(),
        [0_u64; 0],
        "the first has no result yet"
    );
    wire.reply(calls[0], AppendResponse::Success);
    assert_eq!(wire.acknowledged(), [1, 2]);
    let more = wire.sent();
    assert_eq!(more.len(), 2, "there is room for two more");
    let mut open: VecDeque<u64> = calls[2..].iter().copied().chain(more).collect();
    while let Some(call) = open.pop_front() {
        wire.reply(call, AppendResponse::Success);
        open.extend(wire.sent());
    }
    assert!(wire.acknowledged().into_iter().eq(1..=40));
    assert!(*wire.over.borrow());
    assert_eq!(wire.outbox.borrow().pending_calls(), 0);
}

#[test]
fn pending_bytes_are_limited() {
    let mut wire = Wire::carry(requests(20, 700 << 10));
    let calls = wire.sent();
    assert_eq!(
        calls.len(),
        3,
        "two megabytes, which the last request exceeds"
    );
    wire.reply(calls[0], AppendResponse::Success);
    assert_eq!(wire.sent().len(), 1);
}

#[test]
fn a_conflict_at_an_acknowledged_entry_is_a_network_error() {
    let mut wire = Wire::carry(requests(3, 10));
    let calls = wire.sent();
    wire.reply(calls[1], AppendResponse::Conflict);
    wire.reply(calls[0], AppendResponse::Success);
    let results = wire.results.borrow();
    assert!(matches!(results[0], Ok(Ok(_))));
    assert!(matches!(results[1], Err(RPCError::Network(_))));
    assert_eq!(results.len(), 2);
    assert!(*wire.over.borrow());
}

#[test]
fn a_conflict_at_the_first_request_is_reported() {
    let mut wire = Wire::carry(requests(3, 10));
    let calls = wire.sent();
    wire.reply(calls[0], AppendResponse::Conflict);
    let results = wire.results.borrow();
    let Ok(Err(AppendError::Conflict { log_id: at, .. })) = &results[0] else {
        panic!("a conflict: {:?}", results[0]);
    };
    assert_eq!(at.index(), 0);
    assert_eq!(
        wire.outbox.borrow().pending_calls(),
        0,
        "the others are cancelled"
    );
}

#[test]
fn a_peer_without_a_reply_is_unreachable_after_the_timeout() {
    let mut wire = Wire::carry(requests(3, 10));
    wire.pass(TIMEOUT - Duration::from_nanos(1));
    assert!(wire.results.borrow().is_empty());
    wire.pass(Duration::from_nanos(1));
    assert!(matches!(
        wire.results.borrow()[..],
        [Err(RPCError::Unreachable(_))]
    ));
    assert!(*wire.over.borrow());
    assert_eq!(wire.outbox.borrow().pending_calls(), 0);
}

#[test]
fn the_stream_ends_if_the_peer_needs_purged_entries() {
    let mut wire = Wire::carry(requests(40, 10));
    let calls = wire.sent();
    wire.reply(calls[0], AppendResponse::Success);
    wire.retention.borrow_mut().release(10);
    wire.reply(calls[1], AppendResponse::Success);
    let results = wire.results.borrow();
    assert!(matches!(
        results.last(),
        Some(Err(RPCError::Unreachable(_)))
    ));
    assert!(*wire.over.borrow());
}

#[test]
fn heartbeats_overtake_entries() {
    let mut outbox = Outbox::new(0);
    let [request]: [AppendEntriesRequest<TypeConfig>; 1] =
        requests(1, 10).try_into().expect("one request");
    let heartbeat = AppendEntriesRequest {
        entries: Vec::new(),
        ..request.clone()
    };
    outbox.call(2, Request::Append(request));
    outbox.call(2, Request::Append(heartbeat));
    let lengths = std::iter::from_fn(|| outbox.next_message()).map(|message| {
        let Body::Request(Request::Append(rpc)) = message.message.body else {
            panic!("only appends were sent");
        };
        rpc.entries.len()
    });
    assert!(lengths.eq([0, 1]));
}

#[test]
fn an_append_without_entries_does_not_overtake_those_of_its_stream() {
    let mut all = requests(1, 10);
    let news_of_a_commit = AppendEntriesRequest {
        prev_log_id: Some(id(1)),
        leader_commit: Some(id(1)),
        entries: Vec::new(),
        ..all[0].clone()
    };
    all.push(news_of_a_commit.clone());
    let wire = Wire::carry(all);
    let lanes = |wire: &Wire| -> Vec<bool> {
        let mut outbox = wire.outbox.borrow_mut();
        std::iter::from_fn(|| outbox.next_message())
            .map(|message| message.message.is_bulk())
            .collect()
    };
    assert_eq!(lanes(&wire), [true, true]);
    // A heartbeat is a stream of its own, so it cannot overtake anything.
    let wire = Wire::carry(vec![news_of_a_commit]);
    assert_eq!(lanes(&wire), [false]);
}
