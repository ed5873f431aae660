//! Tests watchers of compacted revisions.

use super::*;

#[test]
fn a_watcher_from_the_compact_revision_receives_its_delete_event() {
    check(
        "put a 1; del a; compact 3; finish; watch a from 3",
        &["0@3 created", "0@3 del a@3"],
    );
}

#[test]
fn a_synced_watcher_is_not_cancelled_by_a_compaction() {
    // The hub gets the first view of each compaction before any record is removed, see `ViewQueue`.
    check(
        "watch a; put a 1; put a 2; compact 3; advance; put b 1; put b 2; compact 5; advance; finish; advance; put a 3",
        &[
            "0@1 created",
            "0@2 put a=1@2",
            "0@3 put a=2@3",
            "0@6 put a=3@6",
        ],
    );
}

#[test]
fn watchers_read_the_history_if_the_view_lacks_the_next_revisions() {
    // This happens after a snapshot from another member: the events in between are missing.
    let steps = "watch a; watch a from 900; read; burst 200; compact 150; finish";
    let lines = Scenario::new().run(steps).lines();
    assert_eq!(
        lines,
        ["0@1 created", "1@1 created", "0@0 canceled compacted 150"]
    );
    check(
        "put a 1; watch a; advance; put a 2; put b 1; compact 2; finish; advance",
        &["0@2 created", "0@3 put a=2@3"],
    );
}

#[test]
fn an_unsynced_watcher_keeps_its_position_when_views_are_skipped() {
    // The first watcher is unsynced from the start. The other one on its stream is synced.
    check(
        "burst 20; watch burst from 2; watch a; advance; burst 200; compact 150; finish",
        &[
            "0@21 created",
            "0@0 canceled compacted 150",
            "1@21 created",
            "1@0 canceled compacted 150",
        ],
    );
    // This watcher became unsynced because its stream was full. It has no events after the compact revision either.
    let mut scenario = Scenario::new();
    scenario.step("watch burst..bursu");
    let value = "v".repeat(1000);
    for _ in 0..300 {
        scenario.write(&format!("put burst {value}"));
        scenario.step("advance");
    }
    let lines = scenario
        .run("burst 200; compact 450; finish; advance")
        .lines();
    let last = lines.last().expect("at least one response");
    assert_eq!(last, "0@0 canceled compacted 450");
    let event = lines.iter().rev().nth(1).expect("a queued event");
    let (_, revision) = event.rsplit_once('@').expect("an event");
    assert!((100..302).contains(&number(revision)), "{event}");
}
