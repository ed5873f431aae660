//! Tests the checks of records, headers, the lifecycle and rejections.

use super::*;

#[test]
fn a_record_other_than_the_committed_one_breaks_content() {
    let value = |run: &mut Run| {
        let kv = run.responses[1].events[0].kv.as_mut();
        kv.expect("set").value = b"other".to_vec();
    };
    assert_eq!(violated_by(value), Some(Content));
    let full_delete = |run: &mut Run| {
        let kv = run.responses[4].events[0].kv.as_mut();
        kv.expect("set").version = 2;
    };
    assert_eq!(violated_by(full_delete), Some(Content));
}

#[test]
fn a_wrong_previous_record_breaks_prev_kv() {
    let missing = |run: &mut Run| run.responses[4].events[0].prev_kv = None;
    assert_eq!(violated_by(missing), Some(PrevKv));
    let after_compaction = |run: &mut Run| {
        missing(run);
        run.history.compact(6);
    };
    assert_eq!(violated_by(after_compaction), None);
    let still_readable = |run: &mut Run| {
        missing(run);
        run.history.compact(5);
    };
    assert_eq!(
        violated_by(still_readable),
        Some(PrevKv),
        "5 is at the compact revision"
    );
    let later = |compact_revisions: [i64; 6]| {
        violated_by(|run| {
            missing(run);
            run.history.compact(6);
            run.compact_revisions = compact_revisions.into();
        })
    };
    assert_eq!(later([-1, -1, -1, -1, 6, 6]), None);
    assert_eq!(later([-1, -1, -1, -1, 5, 6]), Some(PrevKv), "6 was later");
    let older = |run: &mut Run| {
        let first = run.responses[1].events[0].kv.clone();
        run.responses[4].events[0].prev_kv = first;
    };
    assert_eq!(violated_by(older), Some(PrevKv));
    let of_a_creation =
        |run: &mut Run| run.responses[2].events[0].prev_kv = Some(KeyValue::default());
    assert_eq!(violated_by(of_a_creation), Some(PrevKv));
    assert_eq!(
        violated_by(|run| run.create.prev_kv = false),
        Some(PrevKv),
        "unasked"
    );
}

#[test]
fn the_previous_record_is_that_of_the_revision_before_not_of_the_change_before() {
    let history = history_of([
        vec![put("k", "old")],
        vec![put("k", "new"), delete("k", b"\0")],
        vec![delete("k", b"\0"), put("k", "again"), delete("k", b"\0")],
    ]);
    let before = |event: &metastore_proto::mvccpb::Event| {
        let value = event.prev_kv.as_ref().map(|kv| kv.value.clone());
        value.map(|value| String::from_utf8(value).expect("text"))
    };
    let received: Vec<_> = history.events(3).iter().map(before).collect();
    assert_eq!(received, [Some("old".to_owned()), Some("old".to_owned())]);
    let received: Vec<_> = history.events(4).iter().map(before).collect();
    assert_eq!(
        received,
        [None, None],
        "a creation, and a delete of nothing before"
    );
}

#[test]
fn a_header_that_cannot_be_breaks_header() {
    let below_its_event = |run: &mut Run| run.responses[2].header = response(4).header;
    assert_eq!(violated_by(below_its_event), Some(Header));
    let goes_back = |run: &mut Run| run.responses[5] = canceled(5);
    assert_eq!(violated_by(goes_back), Some(Header));
    let uncommitted = |run: &mut Run| run.responses[5] = canceled(7);
    assert_eq!(violated_by(uncommitted), Some(Header));
    let creation = |run: &mut Run| run.responses[0] = created(7);
    assert_eq!(violated_by(creation), Some(Header));
    let none = |run: &mut Run| run.responses[2].header = None;
    assert_eq!(violated_by(none), Some(Header));
}

#[test]
fn the_revision_of_the_creation_must_be_the_known_one() {
    let run = good();
    let watched = |at| Watched {
        revision_at_creation: Some(at),
        ..Watched::of(&run.create, &run.responses)
    };
    assert_eq!(check_watcher(&run.history, &watched(4)), Ok(()));
    let violation = check_watcher(&run.history, &watched(5)).expect_err("4 is not 5");
    assert_eq!(
        violation.to_string(),
        "watch/Header: the creation says revision 4, the member was at 5"
    );
}

#[test]
fn a_response_out_of_order_breaks_lifecycle() {
    let no_creation = |run: &mut Run| drop(run.responses.remove(0));
    assert_eq!(violated_by(no_creation), Some(Lifecycle));
    assert_eq!(violated_by(|run| run.responses.clear()), Some(Lifecycle));
    let twice = |run: &mut Run| run.responses.insert(3, created(5));
    assert_eq!(violated_by(twice), Some(Lifecycle));
    let events_after_the_end = |run: &mut Run| run.responses.swap(4, 5);
    assert_eq!(violated_by(events_after_the_end), Some(Lifecycle));
    let progress_after_the_end = |run: &mut Run| run.responses.push(response(6));
    assert_eq!(violated_by(progress_after_the_end), Some(Lifecycle));
    let other_watcher = |run: &mut Run| run.responses[2].watch_id = 8;
    assert_eq!(violated_by(other_watcher), Some(Lifecycle));
    let other_id = |run: &mut Run| run.create.watch_id = 8;
    assert_eq!(violated_by(other_id), Some(Lifecycle));
    let events_at_once = |run: &mut Run| {
        run.responses[0].events = run.responses[1].events.clone();
    };
    assert_eq!(violated_by(events_at_once), Some(Lifecycle));
    let a_reason = |run: &mut Run| run.responses[0].cancel_reason = DUPLICATE_ID.into();
    assert_eq!(violated_by(a_reason), Some(Lifecycle));
    let last_words = |run: &mut Run| {
        let last = run.responses.remove(4);
        run.responses[4].events = last.events;
    };
    assert_eq!(violated_by(last_words), Some(Lifecycle));
    let unflagged = |run: &mut Run| run.responses[5].canceled = false;
    assert_eq!(violated_by(unflagged), None, "that is progress");
    let unflagged = |run: &mut Run| {
        run.responses[5].canceled = false;
        run.responses[5].compact_revision = 3;
    };
    assert_eq!(violated_by(unflagged), Some(Lifecycle));
}

#[test]
fn a_rejection_has_its_cause_and_a_cause_its_rejection() {
    let answered = |change: fn(&mut WatchCreateRequest), answer: WatchResponse| {
        violated_by(|run| {
            change(&mut run.create);
            run.responses = vec![answer];
            run.complete_to = None;
        })
    };
    let inverted = |create: &mut WatchCreateRequest| {
        create.key = b"b".to_vec();
        create.range_end = b"b".to_vec();
    };
    let negative = |create: &mut WatchCreateRequest| create.start_revision = -1;
    assert_eq!(answered(inverted, rejected(EMPTY_RANGE)), None);
    assert_eq!(answered(negative, rejected(NEGATIVE_START)), None);
    assert_eq!(answered(|_| (), rejected(DUPLICATE_ID)), None);
    assert_eq!(answered(|_| (), rejected("permission denied")), None);
    assert_eq!(answered(inverted, created(4)), Some(Lifecycle));
    assert_eq!(answered(negative, created(4)), Some(Lifecycle));
    assert_eq!(answered(|_| (), rejected(EMPTY_RANGE)), Some(Lifecycle));
    assert_eq!(answered(|_| (), rejected(NEGATIVE_START)), Some(Lifecycle));
    assert_eq!(answered(|_| (), rejected("")), Some(Lifecycle));
    let chosen = |create: &mut WatchCreateRequest| create.watch_id = 0;
    assert_eq!(answered(chosen, rejected(DUPLICATE_ID)), Some(Lifecycle));
    let under_an_id = WatchResponse {
        watch_id: 7,
        ..rejected(DUPLICATE_ID)
    };
    assert_eq!(answered(|_| (), under_an_id), Some(Lifecycle));
    let goes_on = |run: &mut Run| run.responses[0] = rejected(DUPLICATE_ID);
    assert_eq!(violated_by(goes_on), Some(Lifecycle));
}

#[test]
fn a_stream_is_split_by_watcher() {
    let of = |watch_id: i64, response: WatchResponse| WatchResponse {
        watch_id,
        ..response
    };
    let stream = [
        of(0, created(1)),
        of(1, created(1)),
        rejected(DUPLICATE_ID),
        of(-1, response(2)),
        of(0, canceled(3)),
        of(0, created(4)),
        of(-1, response(5)),
        of(0, response(6)),
    ];
    let revisions = |responses: &Vec<WatchResponse>| -> Vec<i64> {
        responses.iter().map(header_revision).collect()
    };
    let watchers = by_watcher(&stream).expect("every response has its watcher");
    let received: Vec<Vec<i64>> = watchers.iter().map(revisions).collect();
    assert_eq!(
        received,
        [vec![1, 2, 3], vec![1, 2, 5], vec![4], vec![4, 5, 6]],
        "the third was rejected, the fourth has the id of the first"
    );
    let silence = |after: usize, revision: i64| Silence { after, revision };
    let positions = positions_by_watcher(&stream).expect("every response has its watcher");
    assert_eq!(positions[3], [5, 6, 7]);
    assert_eq!(
        silences_of(
            &positions[3],
            &[silence(5, 3), silence(6, 4), silence(7, 5)]
        ),
        [silence(1, 4), silence(2, 5)],
        "the first was before its creation"
    );
    assert_eq!(
        silences_of(&positions[2], &[silence(4, 3), silence(8, 6)]),
        [silence(1, 6)],
        "nothing came in between for this one"
    );
    let orphan = by_watcher(&stream[4..]).expect_err("its watcher is not created here");
    assert_eq!(orphan.guarantee, Lifecycle);
}
