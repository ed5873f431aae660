//! What responses hold: records, headers, the order of a watcher's life, refusals.

use super::*;

#[test]
fn a_record_other_than_the_committed_one_breaks_content() {
    let value = |run: &mut Run| {
        let kv = run.responses[1].events[0].kv.as_mut();
        kv.expect("set").value = b"other".to_vec();
    };
    assert_eq!(broken_promise(value), Some(Content));
    let full_delete = |run: &mut Run| {
        let kv = run.responses[4].events[0].kv.as_mut();
        kv.expect("set").version = 2;
    };
    assert_eq!(broken_promise(full_delete), Some(Content));
}

#[test]
fn a_wrong_previous_record_breaks_prev_kv() {
    let missing = |run: &mut Run| run.responses[4].events[0].prev_kv = None;
    assert_eq!(broken_promise(missing), Some(PrevKv));
    let after_compaction = |run: &mut Run| {
        missing(run);
        run.history.compact(6);
    };
    assert_eq!(broken_promise(after_compaction), None);
    let still_readable = |run: &mut Run| {
        missing(run);
        run.history.compact(5);
    };
    assert_eq!(
        broken_promise(still_readable),
        Some(PrevKv),
        "5 is at the boundary"
    );
    let later = |boundaries: [i64; 6]| {
        broken_promise(|run| {
            missing(run);
            run.history.compact(6);
            run.boundaries = boundaries.into();
        })
    };
    assert_eq!(later([-1, -1, -1, -1, 6, 6]), None);
    assert_eq!(later([-1, -1, -1, -1, 5, 6]), Some(PrevKv), "6 was later");
    let older = |run: &mut Run| {
        let first = run.responses[1].events[0].kv.clone();
        run.responses[4].events[0].prev_kv = first;
    };
    assert_eq!(broken_promise(older), Some(PrevKv));
    let of_a_creation =
        |run: &mut Run| run.responses[2].events[0].prev_kv = Some(KeyValue::default());
    assert_eq!(broken_promise(of_a_creation), Some(PrevKv));
    assert_eq!(
        broken_promise(|run| run.create.prev_kv = false),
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
    let told: Vec<_> = history.events(3).iter().map(before).collect();
    assert_eq!(told, [Some("old".to_owned()), Some("old".to_owned())]);
    let told: Vec<_> = history.events(4).iter().map(before).collect();
    assert_eq!(
        told,
        [None, None],
        "a creation, and a delete of nothing before"
    );
}

#[test]
fn a_header_that_cannot_be_breaks_header() {
    let below_its_event = |run: &mut Run| run.responses[2].header = response(4).header;
    assert_eq!(broken_promise(below_its_event), Some(Header));
    let goes_back = |run: &mut Run| run.responses[5] = canceled(5);
    assert_eq!(broken_promise(goes_back), Some(Header));
    let uncommitted = |run: &mut Run| run.responses[5] = canceled(7);
    assert_eq!(broken_promise(uncommitted), Some(Header));
    let creation = |run: &mut Run| run.responses[0] = created(7);
    assert_eq!(broken_promise(creation), Some(Header));
    let none = |run: &mut Run| run.responses[2].header = None;
    assert_eq!(broken_promise(none), Some(Header));
}

#[test]
fn the_revision_of_the_creation_must_be_the_known_one() {
    let run = good();
    let watched = |at| Watched {
        revision_at_creation: Some(at),
        ..Watched::of(&run.create, &run.responses)
    };
    assert_eq!(check_watcher(&run.history, &watched(4)), Ok(()));
    let broken = check_watcher(&run.history, &watched(5)).expect_err("4 is not 5");
    assert_eq!(
        broken.to_string(),
        "watch/Header: the creation says revision 4, the member was at 5"
    );
}

#[test]
fn a_life_out_of_order_breaks_lifecycle() {
    let no_creation = |run: &mut Run| drop(run.responses.remove(0));
    assert_eq!(broken_promise(no_creation), Some(Lifecycle));
    assert_eq!(broken_promise(|run| run.responses.clear()), Some(Lifecycle));
    let twice = |run: &mut Run| run.responses.insert(3, created(5));
    assert_eq!(broken_promise(twice), Some(Lifecycle));
    let events_after_the_end = |run: &mut Run| run.responses.swap(4, 5);
    assert_eq!(broken_promise(events_after_the_end), Some(Lifecycle));
    let progress_after_the_end = |run: &mut Run| run.responses.push(response(6));
    assert_eq!(broken_promise(progress_after_the_end), Some(Lifecycle));
    let other_watcher = |run: &mut Run| run.responses[2].watch_id = 8;
    assert_eq!(broken_promise(other_watcher), Some(Lifecycle));
    let other_id = |run: &mut Run| run.create.watch_id = 8;
    assert_eq!(broken_promise(other_id), Some(Lifecycle));
    let events_at_once = |run: &mut Run| {
        run.responses[0].events = run.responses[1].events.clone();
    };
    assert_eq!(broken_promise(events_at_once), Some(Lifecycle));
    let a_reason = |run: &mut Run| run.responses[0].cancel_reason = DUPLICATE_ID.into();
    assert_eq!(broken_promise(a_reason), Some(Lifecycle));
    let last_words = |run: &mut Run| {
        let last = run.responses.remove(4);
        run.responses[4].events = last.events;
    };
    assert_eq!(broken_promise(last_words), Some(Lifecycle));
    let unflagged = |run: &mut Run| run.responses[5].canceled = false;
    assert_eq!(broken_promise(unflagged), None, "that is progress");
    let unflagged = |run: &mut Run| {
        run.responses[5].canceled = false;
        run.responses[5].compact_revision = 3;
    };
    assert_eq!(broken_promise(unflagged), Some(Lifecycle));
}

#[test]
fn a_refusal_has_its_cause_and_a_cause_its_refusal() {
    let answered = |change: fn(&mut WatchCreateRequest), answer: WatchResponse| {
        broken_promise(|run| {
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
    assert_eq!(answered(inverted, refused(EMPTY_RANGE)), None);
    assert_eq!(answered(negative, refused(NEGATIVE_START)), None);
    assert_eq!(answered(|_| (), refused(DUPLICATE_ID)), None);
    assert_eq!(answered(|_| (), refused("permission denied")), None);
    assert_eq!(answered(inverted, created(4)), Some(Lifecycle));
    assert_eq!(answered(negative, created(4)), Some(Lifecycle));
    assert_eq!(answered(|_| (), refused(EMPTY_RANGE)), Some(Lifecycle));
    assert_eq!(answered(|_| (), refused(NEGATIVE_START)), Some(Lifecycle));
    assert_eq!(answered(|_| (), refused("")), Some(Lifecycle));
    let chosen = |create: &mut WatchCreateRequest| create.watch_id = 0;
    assert_eq!(answered(chosen, refused(DUPLICATE_ID)), Some(Lifecycle));
    let under_an_id = WatchResponse {
        watch_id: 7,
        ..refused(DUPLICATE_ID)
    };
    assert_eq!(answered(|_| (), under_an_id), Some(Lifecycle));
    let goes_on = |run: &mut Run| run.responses[0] = refused(DUPLICATE_ID);
    assert_eq!(broken_promise(goes_on), Some(Lifecycle));
}

#[test]
fn a_stream_is_taken_apart_by_watcher() {
    let of = |watch_id: i64, response: WatchResponse| WatchResponse {
        watch_id,
        ..response
    };
    let stream = [
        of(0, created(1)),
        of(1, created(1)),
        refused(DUPLICATE_ID),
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
    let told: Vec<Vec<i64>> = watchers.iter().map(revisions).collect();
    assert_eq!(
        told,
        [vec![1, 2, 3], vec![1, 2, 5], vec![4], vec![4, 5, 6]],
        "the third was refused, the fourth has the id of the first"
    );
    let silence = |after: usize, revision: i64| Silence { after, revision };
    let places = places_by_watcher(&stream).expect("every response has its watcher");
    assert_eq!(places[3], [5, 6, 7]);
    assert_eq!(
        silences_of(&places[3], &[silence(5, 3), silence(6, 4), silence(7, 5)]),
        [silence(1, 4), silence(2, 5)],
        "the first was before its creation"
    );
    assert_eq!(
        silences_of(&places[2], &[silence(4, 3), silence(8, 6)]),
        [silence(1, 6)],
        "nothing came in between for this one"
    );
    let orphan = by_watcher(&stream[4..]).expect_err("its watcher is not created here");
    assert_eq!(orphan.promise, Lifecycle);
}
