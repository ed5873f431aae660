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

/// The responses to `steps` after a progress request on a stream with these watchers.
fn in_window(settings: HubConfig, watchers: &str, steps: &str) -> Vec<String> {
    let mut scenario = Scenario::with(settings).run(watchers).run("progress");
    scenario.responses.clear();
    scenario.run(steps).lines()
}

#[test]
fn a_window_notifies_the_started_watchers_that_want_progress_after_their_events() {
    let watchers = "watch a progress; watch b progress; watch c; watch d from 3 progress";
    assert_eq!(
        in_window(
            SETTINGS,
            watchers,
            "ms 5; read; put a 1; ms 0; read; ms 5; read; put z 1; ms 0"
        ),
        ["0@2 put a=1@2", "0@2", "1@2", "0@3", "1@3", "3@3"]
    );
}

#[test]
fn a_window_pauses_between_notifications_and_closes_unless_it_is_extended() {
    let run = |steps| in_window(SETTINGS, "watch a progress", steps);
    assert_eq!(
        run("put z 1; ms 0; read; put z 2; ms 1; read; put z 3; ms 1"),
        ["0@2", "0@4"]
    );
    assert_eq!(run("put z 1; ms 148; read; put z 2; ms 2"), ["0@2"]);
    assert_eq!(run("ms 100; progress; put z 1; ms 149"), ["-1@1", "0@2"]);
}

#[test]
fn there_is_no_window_without_a_request_or_if_it_is_turned_off() {
    let off = HubConfig {
        progress_window: Duration::ZERO,
        ..SETTINGS
    };
    assert_eq!(in_window(off, "watch a progress", "put z 1; ms 0"), [""; 0]);
    let mut scenario = Scenario::new().run("watch a progress; progress");
    scenario.hub.close(scenario.stream);
    (scenario.stream, scenario.responses) = (scenario.hub.open(), Vec::new());
    assert_eq!(
        scenario.run("watch a progress; put z 1; ms 5").lines(),
        ["0@1 created"]
    );
}

#[test]
fn a_slow_reader_gets_only_the_newest_revision_of_a_window() {
    let steps = "put z 1; ms 5; put z 2; ms 5; put z 3; read; ms 5";
    assert_eq!(in_window(SETTINGS, "watch a progress", steps), ["0@4"]);
}

#[test]
fn a_window_never_overtakes_the_events_of_a_watcher_that_fell_behind() {
    let small = HubConfig {
        stream_bytes_max: 1,
        ..SETTINGS
    };
    assert_eq!(
        in_window(
            small,
            "watch a progress; watch b progress",
            "put a 1; put a 2; ms 5"
        ),
        ["0@2 put a=1@2", "0@3 put a=2@3", "1@3"]
    );
}

#[test]
fn a_stream_with_many_watchers_pauses_for_longer() {
    let count = |steps| in_window(SETTINGS, &"watch a progress;".repeat(300), steps).len();
    assert_eq!(count("put z 1; ms 0; read; put z 2; ms 2; ms 2"), 300);
    assert_eq!(count("put z 1; ms 0; read; put z 2; ms 2; ms 2; ms 2"), 600);
}
