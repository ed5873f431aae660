//! Tests the model of the hub.

use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, WatchCreateRequest};
use metastore_proto::mvccpb::Event;

use super::{Due, WatchModel};
use crate::Model;

/// A store and a model with the same changes.
struct World {
    store: Model,
    model: WatchModel,
}

impl World {
    fn new() -> Self {
        World {
            store: Model::default(),
            model: WatchModel::default(),
        }
    }

    fn put(&mut self, key: &str) {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        self.store.put(&put).expect("a valid put");
        self.model.apply(self.store.changes(self.store.revision()));
    }

    fn delete(&mut self, key: &str, range_end: &str) {
        let delete = DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        };
        self.store.delete_range(&delete);
        self.model.apply(self.store.changes(self.store.revision()));
    }
}

fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

/// Formats events as `put a@2`, with the version of the previous value if there is one.
fn lines(events: &[Event]) -> Vec<String> {
    let line = |event: &Event| {
        let verb = if event.r#type == 0 { "put" } else { "delete" };
        let kv = event.kv.as_ref().expect("set");
        let key = String::from_utf8_lossy(&kv.key);
        let before = event.prev_kv.as_ref();
        let before = before.map_or(String::new(), |kv| format!(" after {}", kv.version));
        format!("{verb} {key}@{}{before}", kv.mod_revision)
    };
    events.iter().map(line).collect()
}

/// Puts a, b and a again, then deletes both. These are revisions 2 to 5.
fn four_revisions() -> World {
    let mut world = World::new();
    world.put("a");
    world.put("b");
    world.put("a");
    world.delete("a", "z");
    world
}

#[test]
fn a_watcher_receives_the_events_of_its_range_from_its_start_on() {
    let mut world = four_revisions();
    let mut all = |create| {
        let created = world.model.create(1, &create).expect("accepted");
        lines(&world.model.must_receive(created.handle))
    };
    assert_eq!(
        all(watch("", "\0", 1)),
        ["put a@2", "put b@3", "put a@4", "delete a@5", "delete b@5"]
    );
    assert_eq!(all(watch("a", "", 3)), ["put a@4", "delete a@5"]);
    assert_eq!(all(watch("b", "\0", 1)), ["put b@3", "delete b@5"]);
    assert_eq!(all(watch("", "", 1)), [""; 0], "the empty key is one key");
    assert_eq!(all(watch("a", "z", 0)), [""; 0], "from now on");
    let no_puts = WatchCreateRequest {
        filters: vec![0],
        ..watch("a", "b", 1)
    };
    assert_eq!(all(no_puts), ["delete a@5"]);
    let with_previous = WatchCreateRequest {
        prev_kv: true,
        filters: vec![7],
        ..watch("a", "b", 1)
    };
    assert_eq!(
        all(with_previous),
        ["put a@2", "put a@4 after 1", "delete a@5 after 2"]
    );
}

#[test]
fn a_watcher_receives_nothing_before_its_start() {
    let mut world = four_revisions();
    let created = world.model.create(1, &watch("a", "z", 7));
    let handle = created.expect("accepted").handle;
    world.put("a");
    assert_eq!(world.model.progress(1), Due::Never);
    assert_eq!(lines(&world.model.must_receive(handle)), [""; 0]);
    world.put("b");
    assert_eq!(lines(&world.model.must_receive(handle)), ["put b@7"]);
}

#[test]
fn chosen_ids_skip_those_in_use() {
    let mut model = WatchModel::default();
    let create = |model: &mut WatchModel, stream, watch_id| {
        let create = WatchCreateRequest {
            watch_id,
            ..watch("a", "", 0)
        };
        model
            .create(stream, &create)
            .map(|created| created.watch_id)
    };
    assert_eq!(create(&mut model, 1, 0), Ok(0));
    assert_eq!(create(&mut model, 1, 1), Ok(1));
    assert_eq!(create(&mut model, 1, 0), Ok(2));
    assert_eq!(model.cancel(1, 0), Some(0));
    assert_eq!(model.cancel(1, 0), None, "the watcher is cancelled");
    assert_eq!(
        create(&mut model, 1, 0),
        Ok(3),
        "freed ids are not chosen again"
    );
    let duplicate = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(create(&mut model, 1, 1), Err(vec![duplicate]));
    assert_eq!(create(&mut model, 2, 1), Ok(1), "ids are per stream");
    assert_eq!(model.cancel(1, 1), Some(1));
    assert_eq!(
        create(&mut model, 1, 1),
        Ok(1),
        "a freed id can be requested"
    );
}

#[test]
fn an_empty_range_and_a_negative_start_are_rejected() {
    let mut model = WatchModel::default();
    let empty = "mvcc: watcher range is empty";
    let negative = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!(model.create(1, &watch("b", "b", 0)), Err(vec![empty]));
    assert_eq!(model.create(1, &watch("b", "a", 0)), Err(vec![empty]));
    assert_eq!(model.create(1, &watch("b", "", -1)), Err(vec![negative]));
    assert_eq!(
        model.create(1, &watch("b", "a", -1)),
        Err(vec![empty, negative]),
        "any of them may be returned"
    );
    let first = model.create(1, &watch("b", "\0", 0)).expect("accepted");
    assert_eq!(first.watch_id, 0, "errors use no id");
    assert_eq!(first.revision, 1);
}

#[test]
fn a_compaction_cancels_only_unsynced_watchers() {
    let mut world = four_revisions();
    let model = &mut world.model;
    let slow = model
        .create(1, &watch("a", "z", 2))
        .expect("accepted")
        .handle;
    let caught_up = model
        .create(1, &watch("a", "z", 2))
        .expect("accepted")
        .handle;
    let at_compact_revision = model
        .create(1, &watch("a", "z", 4))
        .expect("accepted")
        .handle;
    model.delivered(slow, 2);
    model.delivered(caught_up, 5);
    model.compact(4);
    assert_eq!(model.compacted(slow), Due::Perhaps(vec![4]));
    assert_eq!(model.compacted(caught_up), Due::Never);
    assert_eq!(model.compacted(at_compact_revision), Due::Never);
    let late = model
        .create(1, &watch("a", "z", 3))
        .expect("accepted")
        .handle;
    assert_eq!(model.compacted(late), Due::Certainly(vec![4]));
    assert_eq!(model.must_receive(late), []);
    assert_eq!(model.progress(1), Due::Never, "one has a compacted start");

    assert!(model.cancel_compacted(caught_up, 4).is_err());
    assert!(
        model.cancel_compacted(slow, 3).is_err(),
        "no such compact revision"
    );
    model
        .cancel_compacted(slow, 4)
        .expect("an unsynced watcher");
    model
        .cancel_compacted(late, 4)
        .expect("a watcher with a compacted start");
    assert_eq!(model.compacted(slow), Due::Never, "already cancelled");
    let cancelled = model.cancel(1, 0);
    assert_eq!(
        cancelled,
        Some(slow),
        "the id is in use until the client cancels"
    );
    assert_eq!(model.cancel(1, 0), None, "the id is free");
    model.delivered(at_compact_revision, 5);
    assert_eq!(model.progress(1), Due::Certainly(5));
    world.put("c");
    assert_eq!(
        lines(&world.model.must_receive(slow)).len(),
        5,
        "events until the cancellation"
    );
}

#[test]
fn progress_is_sent_if_all_watchers_of_the_stream_are_synced() {
    let mut world = four_revisions();
    assert_eq!(world.model.progress(1), Due::Never, "no watcher");
    let old = world
        .model
        .create(1, &watch("a", "z", 2))
        .expect("accepted");
    world
        .model
        .create(1, &watch("a", "z", 0))
        .expect("accepted");
    assert_eq!(world.model.progress(1), Due::Perhaps(5));
    world.model.delivered(old.handle, 5);
    assert_eq!(world.model.progress(1), Due::Certainly(5));
    assert_eq!(world.model.progress(2), Due::Never);
}

#[test]
fn the_check_accepts_exactly_the_expected_events() {
    let mut world = four_revisions();
    let create = WatchCreateRequest {
        prev_kv: true,
        ..watch("a", "z", 2)
    };
    let handle = world.model.create(1, &create).expect("accepted").handle;
    let events = world.model.must_receive(handle);
    let check = |model: &WatchModel, events: &[Event], drained| {
        model.check(handle, events, drained).is_ok()
    };
    assert!(check(&world.model, &events, true));
    assert!(
        !check(&world.model, &events[..3], true),
        "drained but incomplete"
    );
    assert!(check(&world.model, &events[..3], false));
    assert!(
        !check(&world.model, &events[..4], false),
        "a split revision"
    );
    assert!(!check(&world.model, &events[1..], true), "a gap");
    let once_more = [&events[..], &events[4..]].concat();
    assert!(!check(&world.model, &once_more, true), "a duplicate event");
    let mut without_previous = events.clone();
    without_previous[2].prev_kv = None;
    assert!(
        !check(&world.model, &without_previous, true),
        "the previous value is expected"
    );
    world.model.compact(4);
    assert!(
        check(&world.model, &without_previous, true),
        "the previous value may be compacted"
    );

    world.model.delivered(handle, 3);
    assert!(world.model.cancel(1, 0).is_some());
    world.put("c");
    assert!(
        check(&world.model, &events, true),
        "queued before the cancellation"
    );
    assert!(check(&world.model, &events[..2], true));
    assert!(!check(&world.model, &events[..1], true), "3 was delivered");
}
