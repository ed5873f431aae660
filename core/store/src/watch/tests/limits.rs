//! Tests the limits of responses and queues.

use super::*;

#[test]
fn a_response_from_the_history_has_at_most_1000_revisions() {
    // Neither the size nor the number of changes limits the responses.
    let settings = HubConfig {
        stream_bytes_max: 1 << 30,
        changes_per_step: 1 << 20,
        ..SETTINGS
    };
    for (watch, events_of_a_revision) in [("watch a from 2", 1), ("watch a..c from 2", 2)] {
        let mut scenario = Scenario::with(settings);
        (0..2_500).for_each(|_| scenario.write("put a 1 + put b 2"));
        let responses = scenario.run(watch).responses;
        let revisions: Vec<usize> = responses
            .iter()
            .map(|it| it.events.len() / events_of_a_revision)
            .collect();
        assert_eq!(revisions, [0, 1_000, 1_000, 500], "{watch}");
    }
}

#[test]
fn a_large_response_is_fragmented_only_if_requested() {
    let value = "x".repeat(40);
    let writes = format!("put a {value} + put b {value} + put c {value}");
    let lines = Scenario::new()
        .run(&format!(
            "watch a..z fragment; watch a..z; {writes}; put d 1"
        ))
        .lines();
    let put = |key: &str| format!(" put {key}={value}@2");
    assert_eq!(
        lines,
        [
            "0@1 created".to_owned(),
            "1@1 created".to_owned(),
            format!("0@2{} ...", put("a")),
            format!("0@2{} ...", put("b")),
            format!("0@2{}", put("c")),
            format!("1@2{}{}{}", put("a"), put("b"), put("c")),
            "0@3 put d=1@3".to_owned(),
            "1@3 put d=1@3".to_owned(),
        ]
    );
    let lines = Scenario::new()
        .run(&format!(
            "{writes}; watch a..z from 2 fragment; read; put d 1"
        ))
        .lines();
    assert_eq!(
        lines[1..],
        [
            format!("0@2{} ...", put("a")),
            format!("0@2{} ...", put("b")),
            format!("0@2{}", put("c")),
            "0@3 put d=1@3".to_owned(),
        ]
    );
}

#[test]
fn a_slow_reader_uses_limited_memory_and_misses_nothing() {
    let mut scenario = Scenario::new();
    scenario.step("watch burst");
    scenario.step("watch burst..bursu");
    let value = "v".repeat(1000);
    let writes = 5000;
    for _ in 0..writes {
        scenario.write(&format!("put burst {value}"));
        scenario.step("advance");
    }
    let waiting = scenario.hub.waiting_bytes(scenario.stream);
    assert!(waiting < 2 * (256 << 10), "{waiting} bytes wait");
    scenario.read();
    for id in 0..2 {
        let revisions: Vec<i64> = scenario
            .responses
            .iter()
            .filter(|it| it.watch_id == id)
            .flat_map(|it| &it.events)
            .map(|it| it.kv.as_ref().expect("always set").mod_revision)
            .collect();
        assert_eq!(revisions, (2..2 + writes).collect::<Vec<i64>>(), "{id}");
    }
    assert_eq!(scenario.hub.waiting_bytes(scenario.stream), 0);
}

#[test]
fn a_stream_is_reported_ready_once_until_it_is_read_to_the_end() {
    let mut scenario = Scenario::new();
    scenario.step("watch a");
    let ready = |scenario: &mut Scenario| scenario.hub.take_ready().count();
    assert_eq!(ready(&mut scenario), 1);
    scenario.run_without_reading("put a 1; advance; put a 2; advance");
    assert_eq!(ready(&mut scenario), 0, "it was not read since");
    scenario.read();
    scenario.run_without_reading("put b 1; advance");
    assert_eq!(ready(&mut scenario), 0, "there is no response");
    scenario.run_without_reading("put a 3; advance");
    assert_eq!(ready(&mut scenario), 1);
    let stream = scenario.stream;
    scenario.hub.close(stream);
    assert_eq!((scenario.hub.watchers(), scenario.hub.streams()), (0, 0));
    scenario.run_without_reading("put a 4; advance");
    assert_eq!(ready(&mut scenario), 0);
}

#[test]
fn a_revision_with_too_many_events_is_read_from_the_history() {
    let settings = HubConfig {
        events_per_revision_max: 10,
        ..SETTINGS
    };
    let watchers = "watch a..z; watch a..z; watch a..z; watch a..z; watch a; advance";
    let mut scenario = Scenario::with(settings).run(watchers);
    scenario.responses.clear();
    // The first write has 13 events in total, the second one 9.
    for (write, unsynced) in [("put a 1+put b 1+put c 1", 5), ("put a 2+put b 2", 0)] {
        scenario.step(write);
        scenario.step("advance");
        assert_eq!(scenario.hub.unsynced(), unsynced, "{write}");
        scenario.read();
    }
    let events = |id: i64| {
        let responses = scenario.responses.iter().filter(|it| it.watch_id == id);
        responses.map(|it| it.events.len()).sum::<usize>()
    };
    assert_eq!([0, 1, 2, 3, 4].map(events), [5, 5, 5, 5, 2]);
}

#[test]
fn many_streams_share_the_memory_of_the_hub_and_miss_nothing() {
    let settings = HubConfig {
        hub_bytes_max: 100_000,
        ..SETTINGS
    };
    let mut scenario = Scenario::with(settings).run("watch burst");
    for _ in 1..100 {
        scenario.hub.open();
    }
    scenario.run_without_reading("burst 500; advance");
    assert!(scenario.hub.waiting_bytes(scenario.stream) < 1200);
    scenario.read();
    let events = scenario.responses.iter().map(|it| it.events.len());
    assert_eq!(events.sum::<usize>(), 500);
}

#[test]
fn a_large_revision_is_sent_in_steps_and_outlasts_its_compaction() {
    // Many deletes, a few with long previous values, and a transaction.
    for (keys, value_bytes, write) in [
        (1000, 1, "del from a"),
        (10, 20_000, "del from a"),
        (1000, 1, "del from a + put zz 1"),
    ] {
        let mut scenario = Scenario::new();
        (0..keys).for_each(|n| scenario.write(&format!("put k{n} {}", "v".repeat(value_bytes))));
        let mut scenario = scenario.run("watch a..z prev");
        scenario.run_without_reading(&format!(
            "{write}; advance; put zz 2; compact {}; advance; finish",
            keys + 3
        ));
        let (view, mut steps) = (scenario.store.view(), 0);
        let response = loop {
            match scenario.hub.next(&view, scenario.stream) {
                Next::Response(response) => break response,
                Next::Again => steps += 1,
                Next::Idle => panic!("no events"),
            }
        };
        assert!(steps >= keys / SETTINGS.step_changes());
        let (first, rest) = response
            .pieces(&ResponseHeader::default())
            .expect("it is large");
        let pieces = Vec::from_iter([first].into_iter().chain(rest.map(|it| it.into_bytes())));
        assert!(pieces.iter().all(|it| it.len() <= 64 << 10));
        let events = WatchResponse::decode(&pieces.concat()[..])
            .expect("a message")
            .events;
        assert_eq!(
            events.iter().filter(|it| it.prev_kv.is_some()).count(),
            keys
        );
    }
}

#[test]
fn a_large_response_does_not_make_those_of_other_watchers_large() {
    let value = "v".repeat(SETTINGS.step_bytes());
    let mut scenario = Scenario::new().run(&format!(
        "put a {value} + put b 1; watch a..z prev; watch b prev"
    ));
    scenario.run_without_reading("del from a; advance");
    assert_eq!(
        scenario.hub.waiting_bytes(scenario.stream) / SETTINGS.step_bytes(),
        1
    );
}
