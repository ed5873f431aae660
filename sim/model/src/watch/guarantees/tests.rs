//! Shows that the checker finds a violation of each guarantee.

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;
use metastore_proto::etcdserverpb::*;
use metastore_proto::mvccpb::KeyValue;

use super::Guarantee::*;
use super::*;
use crate::Model;

mod contents;

/// A run that keeps every guarantee, for tests to break.
struct Run {
    history: History,
    create: WatchCreateRequest,
    responses: Vec<WatchResponse>,
    compact_revisions: Vec<i64>,
    silences: Vec<Silence>,
    complete_to: Option<i64>,
}

impl Run {
    fn check(&self) -> Option<Guarantee> {
        let watched = Watched {
            compact_revisions: &self.compact_revisions,
            silences: &self.silences,
            complete_to: self.complete_to,
            ..Watched::of(&self.create, &self.responses)
        };
        check_watcher(&self.history, &watched)
            .err()
            .map(|violation| violation.guarantee)
    }
}

/// The guarantee that a good run breaks after `change`.
fn violated_by(change: impl FnOnce(&mut Run)) -> Option<Guarantee> {
    let mut run = good();
    change(&mut run);
    run.check()
}

fn put(key: &str, value: &str) -> RequestOp {
    let put = PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}

fn delete(key: &str, range_end: &[u8]) -> RequestOp {
    let delete = DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.to_vec(),
        prev_kv: false,
    };
    RequestOp {
        request: Some(Request::RequestDeleteRange(delete)),
    }
}

fn history_of(txns: impl IntoIterator<Item = Vec<RequestOp>>) -> History {
    let (mut store, mut history) = (Model::default(), History::new());
    for success in txns {
        let txn = TxnRequest {
            success,
            ..TxnRequest::default()
        };
        store.txn(&txn).expect("nothing depends on the state");
        history.commit(store.changes(store.revision()));
    }
    history
}

fn response(revision: i64) -> WatchResponse {
    WatchResponse {
        header: Some(ResponseHeader {
            revision,
            ..ResponseHeader::default()
        }),
        watch_id: 7,
        ..WatchResponse::default()
    }
}

fn created(revision: i64) -> WatchResponse {
    WatchResponse {
        created: true,
        ..response(revision)
    }
}

fn canceled(revision: i64) -> WatchResponse {
    WatchResponse {
        canceled: true,
        ..response(revision)
    }
}

fn compacted(compact_revision: i64) -> WatchResponse {
    WatchResponse {
        compact_revision,
        ..canceled(0)
    }
}

fn rejected(reason: &str) -> WatchResponse {
    WatchResponse {
        watch_id: -1,
        canceled: true,
        cancel_reason: reason.into(),
        ..created(4)
    }
}

/// Revisions 2 to 6 over the keys a, b and c; the watcher is created at 4 and asks for everything.
fn good() -> Run {
    let history = history_of([
        vec![put("a", "1")],
        vec![put("b", "2")],
        vec![put("a", "3"), delete("b", b"")],
        vec![put("c", "4")],
        vec![delete("a", b"")],
    ]);
    let events = |header: i64, revisions: std::ops::RangeInclusive<i64>| WatchResponse {
        events: revisions
            .flat_map(|revision| history.events(revision))
            .cloned()
            .collect(),
        ..response(header)
    };
    let responses = vec![
        created(4),
        events(4, 2..=4),
        events(5, 5..=5),
        response(5),
        events(6, 6..=6),
        canceled(6),
    ];
    Run {
        create: WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: 2,
            progress_notify: true,
            prev_kv: true,
            watch_id: 7,
            ..WatchCreateRequest::default()
        },
        responses,
        compact_revisions: Vec::new(),
        silences: Vec::new(),
        history,
        complete_to: Some(6),
    }
}

#[test]
fn a_good_run_and_every_beginning_of_it_keep_all_guarantees() {
    let mut run = good();
    assert_eq!(run.check(), None);
    run.complete_to = None;
    while run.responses.pop().is_some() {
        assert_eq!(run.check(), None, "{:?}", run.responses);
    }
}

#[test]
fn events_out_of_order_break_ordered() {
    let revisions = |run: &mut Run| run.responses.swap(2, 4);
    assert_eq!(violated_by(revisions), Some(Ordered));
    let within_one = |run: &mut Run| run.responses[1].events.swap(2, 3);
    assert_eq!(violated_by(within_one), Some(Ordered));
}

#[test]
fn an_event_sent_twice_breaks_unique() {
    let in_one_response = |run: &mut Run| {
        let event = run.responses[1].events[3].clone();
        run.responses[1].events.push(event);
    };
    assert_eq!(violated_by(in_one_response), Some(Unique));
    let again_later = |run: &mut Run| {
        let event = run.responses[1].events[0].clone();
        run.responses[4].events.push(event);
    };
    assert_eq!(violated_by(again_later), Some(Unique));
}

#[test]
fn a_revision_in_two_responses_breaks_atomic() {
    let split = |run: &mut Run| {
        let events = run.responses[1].events.split_off(3);
        let rest = WatchResponse {
            events,
            ..response(4)
        };
        run.responses.insert(2, rest);
    };
    assert_eq!(violated_by(split), Some(Atomic));
    let cut_off = |run: &mut Run| {
        run.complete_to = None;
        run.responses.truncate(2);
        run.responses[1].events.pop();
    };
    assert_eq!(violated_by(cut_off), Some(Atomic));
}

/// The history in three fragments, cut in the middle of a revision.
fn in_fragments(run: &mut Run) {
    run.create.fragment = true;
    let mut fragments = vec![run.responses.remove(1)];
    for at in [1, 2] {
        let last = fragments.last_mut().expect("there is one");
        let events = last.events.split_off(at);
        last.fragment = true;
        fragments.push(WatchResponse {
            events,
            ..response(4)
        });
    }
    run.responses.splice(1..1, fragments);
}

#[test]
fn fragments_of_a_response_are_flagged_and_contiguous_or_break_atomic() {
    let after = |change: fn(&mut Run)| {
        violated_by(|run| {
            in_fragments(run);
            change(run);
        })
    };
    assert_eq!(after(|_| ()), None);
    assert_eq!(after(|run| run.create.fragment = false), Some(Atomic));
    assert_eq!(
        after(|run| run.responses[2].fragment = false),
        Some(Atomic),
        "a fragment in the middle without the flag"
    );
    assert_eq!(
        after(|run| run.responses.insert(2, response(4))),
        Some(Atomic),
        "something in between"
    );
    assert_eq!(
        after(|run| run.responses[3].header = response(5).header),
        Some(Atomic),
        "another header"
    );
    let empty = WatchResponse {
        fragment: true,
        ..response(5)
    };
    assert_eq!(
        violated_by(|run| {
            run.create.fragment = true;
            run.responses[3] = empty;
        }),
        Some(Atomic),
        "a fragment of nothing"
    );
    let unfinished = |run: &mut Run| {
        run.responses.truncate(2);
        run.complete_to = Some(2);
    };
    assert_eq!(
        after(unfinished),
        Some(Atomic),
        "the last fragment is missing"
    );
    let under_way = |run: &mut Run| {
        run.responses.truncate(2);
        run.complete_to = None;
    };
    assert_eq!(after(under_way), None, "the last fragment may still come");
}

#[test]
fn a_missing_event_breaks_reliable() {
    assert_eq!(
        violated_by(|run| drop(run.responses.remove(2))),
        Some(Reliable),
        "a whole revision"
    );
    assert_eq!(
        violated_by(|run| drop(run.responses[1].events.remove(3))),
        Some(Reliable),
        "the end of a revision"
    );
    assert_eq!(
        violated_by(|run| drop(run.responses.remove(4))),
        Some(Reliable),
        "the last event"
    );
    let from_now_on = |run: &mut Run| {
        run.create.start_revision = 0;
        run.responses.drain(1..=2);
    };
    assert_eq!(violated_by(from_now_on), Some(Reliable), "the first event");
}

#[test]
fn an_event_for_somebody_else_breaks_reliable() {
    let other_key = |run: &mut Run| {
        run.create.key = b"a".to_vec();
        run.create.range_end = b"c".to_vec();
    };
    assert_eq!(violated_by(other_key), Some(Reliable));
    let filtered = |run: &mut Run| run.create.filters = vec![FilterType::Nodelete.into()];
    assert_eq!(violated_by(filtered), Some(Reliable));
    let before_the_start = |run: &mut Run| run.create.start_revision = 3;
    assert_eq!(violated_by(before_the_start), Some(Reliable));
    let invented = |run: &mut Run| {
        let mut event = run.responses[2].events[0].clone();
        event.kv.as_mut().expect("set").key = b"x".to_vec();
        run.responses[2].events.push(event);
    };
    assert_eq!(violated_by(invented), Some(Reliable));
}

#[test]
fn an_empty_key_means_the_first_key_there_is() {
    let everything = |run: &mut Run| run.create.key.clear();
    assert_eq!(violated_by(everything), None);
    let only_the_first = |run: &mut Run| {
        run.create.key.clear();
        run.create.range_end.clear();
    };
    assert_eq!(violated_by(only_the_first), Some(Reliable));
}

#[test]
fn a_resumed_watcher_that_misses_its_first_event_breaks_resumable() {
    let skipped = |run: &mut Run| drop(run.responses[1].events.remove(0));
    assert_eq!(violated_by(skipped), Some(Resumable));
}

#[test]
fn only_a_watcher_behind_the_compact_revision_is_cancelled_by_compaction() {
    // After the events up to `at`, at the compact revision 5.
    let cut = |at: usize, end: WatchResponse| {
        violated_by(|run| {
            run.history.compact(5);
            run.responses.truncate(at);
            run.responses.push(end);
        })
    };
    assert_eq!(cut(1, compacted(5)), None, "nothing was delivered");
    assert_eq!(
        cut(2, compacted(5)),
        Some(Resumable),
        "5 is needed and there"
    );
    assert_eq!(cut(4, compacted(5)), Some(Resumable), "5 is passed");
    assert_eq!(
        cut(1, compacted(4)),
        Some(Resumable),
        "no such compact revision"
    );
    let reasoned = WatchResponse {
        cancel_reason: "compacted".into(),
        ..compacted(5)
    };
    assert_eq!(cut(1, reasoned), Some(Resumable));
    let with_revision = WatchResponse {
        header: response(6).header,
        ..compacted(5)
    };
    assert_eq!(cut(1, with_revision), Some(Header));
    let notified = |run: &mut Run| {
        run.history.compact(5);
        run.create.start_revision = 0;
        run.responses = vec![created(2), response(4), compacted(5)];
        run.create.filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
    };
    assert_eq!(
        violated_by(notified),
        Some(Resumable),
        "progress says 4 is passed"
    );
}

#[test]
fn a_caught_up_watcher_that_a_compaction_cancels_breaks_resumable() {
    // After the events up to 4, at the compact revision 6, with a silence after this many responses.
    let cut = |after: usize, revision: i64| {
        violated_by(|run| {
            run.create.filters = vec![FilterType::Nodelete.into()];
            run.responses.truncate(2);
            run.responses[1].events.retain(|event| event.r#type == 0);
            run.history.compact(6);
            run.responses.push(compacted(6));
            run.silences = vec![Silence { after, revision }];
        })
    };
    assert_eq!(cut(2, 4), None, "5 is needed and gone");
    assert_eq!(cut(2, 5), Some(Reliable), "5 had not come");
    let of_others = |after: usize, revision: i64| {
        violated_by(|run| {
            run.create.key = b"z".to_vec();
            run.history.compact(6);
            run.responses = vec![created(4), compacted(6)];
            run.silences = vec![Silence { after, revision }];
        })
    };
    assert_eq!(of_others(1, 4), None, "5 is needed and gone");
    assert_eq!(of_others(1, 5), Some(Resumable), "only 6 is needed");
    assert_eq!(of_others(2, 5), None, "it had ended already");
}

#[test]
fn an_event_that_comes_after_its_time_breaks_reliable() {
    let silent = |after: usize, revision: i64| {
        violated_by(|run| run.silences = vec![Silence { after, revision }])
    };
    assert_eq!(silent(1, 1), None, "before the first event");
    assert_eq!(silent(1, 2), Some(Reliable), "all came, but late");
    assert_eq!(silent(3, 5), None);
    assert_eq!(silent(3, 6), Some(Reliable), "6 came late");
    assert_eq!(silent(6, 6), None, "after the cancellation");
    let unanswered = |run: &mut Run| {
        run.responses.clear();
        run.complete_to = None;
        run.silences = vec![Silence {
            after: 0,
            revision: 1,
        }];
    };
    assert_eq!(violated_by(unanswered), Some(Lifecycle));
}

#[test]
fn progress_that_overtakes_an_event_breaks_bookmarkable() {
    let overtakes = |run: &mut Run| run.responses.swap(2, 3);
    assert_eq!(violated_by(overtakes), Some(Bookmarkable));
    let of_the_stream = |run: &mut Run| {
        run.responses[3].watch_id = -1;
        run.create.progress_notify = false;
    };
    assert_eq!(violated_by(of_the_stream), None);
    let both = |run: &mut Run| {
        of_the_stream(run);
        overtakes(run);
    };
    assert_eq!(violated_by(both), Some(Bookmarkable));
}

#[test]
fn progress_that_goes_back_breaks_bookmarkable() {
    let below_the_last_event = |run: &mut Run| run.responses[3] = response(4);
    assert_eq!(violated_by(below_the_last_event), Some(Bookmarkable));
    let below_the_last_progress = |run: &mut Run| {
        run.create.filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
        run.responses = vec![created(4), response(6), response(5)];
    };
    assert_eq!(violated_by(below_the_last_progress), Some(Bookmarkable));
}

#[test]
fn progress_before_the_start_or_unasked_breaks_bookmarkable() {
    let future = |run: &mut Run| {
        run.create.start_revision = 6;
        run.responses = vec![created(4), response(5)];
        run.complete_to = None;
    };
    assert_eq!(violated_by(future), Some(Bookmarkable));
    let unasked = |run: &mut Run| run.create.progress_notify = false;
    assert_eq!(violated_by(unasked), Some(Bookmarkable));
    let from_now_on = |run: &mut Run| {
        run.create.start_revision = 0;
        run.responses = vec![created(4), response(4)];
        run.complete_to = None;
    };
    assert_eq!(violated_by(from_now_on), None, "nothing has happened since");
}
