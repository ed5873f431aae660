//! Tests progress notifications.

use std::collections::BTreeSet;

use super::*;

#[test]
fn before_its_start_a_watcher_receives_nothing_and_no_progress() {
    check(
        "watch a from 4 progress; put a 1; progress; wait 700; put a 2; put a 3; progress; wait 700; wait 700",
        &["0@1 created", "0@4 put a=3@4", "-1@4", "0@4"],
    );
}

#[test]
fn progress_is_sent_if_all_watchers_of_the_stream_are_synced() {
    check(
        "progress; put a 1; watch a; watch a from 2; progress; read; progress; put b 1; progress",
        &[
            "0@2 created",
            "1@2 created",
            "1@2 put a=1@2",
            "-1@2",
            "-1@3",
        ],
    );
}

#[test]
fn progress_notifications_go_only_to_watchers_without_events() {
    check(
        "watch a progress; watch b progress; watch c; wait 700; put a 1; wait 700; wait 700",
        &[
            "0@1 created",
            "1@1 created",
            "2@1 created",
            "0@1",
            "1@1",
            "0@2 put a=1@2",
            "1@2",
            "0@2",
            "1@2",
        ],
    );
}

#[test]
fn progress_notifications_are_sent_after_their_interval_or_up_to_10_percent_later() {
    let interval = SETTINGS.progress_interval;
    let mut scenario = Scenario::new();
    let mut waits = BTreeSet::new();
    // Each stream has its own interval. It is open alone with a single watcher.
    for _ in 0..200 {
        scenario.step("watch a progress");
        let mut last = scenario.now;
        for round in 0..3 {
            let due = scenario.hub.poll_timeout().expect("progress is due");
            let wait = due - last;
            assert!(wait >= interval, "{wait:?} in round {round}");
            assert!(
                wait <= interval + interval / 10,
                "{wait:?} in round {round}"
            );
            waits.insert(wait);
            last = due;
            scenario.read();
            scenario.responses.clear();
            let view = scenario.store.view();
            scenario
                .hub
                .handle_timeout(&view, due - Duration::from_nanos(1));
            scenario.read();
            assert_eq!(scenario.lines(), [""; 0], "before it is due");
            scenario.hub.handle_timeout(&view, due);
            scenario.read();
            assert_eq!(scenario.lines(), ["0@1"]);
        }
        scenario.now = last;
        scenario.step("cancel 0");
        assert_eq!(scenario.hub.poll_timeout(), None);
        scenario.stream = scenario.hub.open();
    }
    assert!(waits.len() > 50, "{} waits of 200 streams", waits.len());
}
