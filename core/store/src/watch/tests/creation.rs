//! Tests creating and cancelling watchers.

use super::*;

#[test]
fn a_stream_works_after_rejected_watches() {
    check(
        "put a 1; watch b..a; watch a..a; watch a from -1; watch a id 5; watch b id 5; watch b; put b 1",
        &[
            "-1@2 created canceled (mvcc: watcher range is empty)",
            "-1@2 created canceled (mvcc: watcher range is empty)",
            "-1@2 created canceled (etcdserver: mvcc: required revision has been compacted)",
            "5@2 created",
            "-1@2 created canceled (mvcc: duplicate watch ID provided on the WatchStream)",
            "0@2 created",
            "0@3 put b=1@3",
        ],
    );
}

#[test]
fn chosen_ids_skip_those_in_use_and_are_not_reused() {
    check(
        "watch a id 1; watch a; watch a; cancel 0; cancel 1; watch a; watch a id 1",
        &[
            "1@1 created",
            "0@1 created",
            "2@1 created",
            "0@1 canceled",
            "1@1 canceled",
            "3@1 created",
            "1@1 created",
        ],
    );
}

#[test]
fn a_cancelled_watcher_receives_nothing_and_unknown_ids_are_ignored() {
    check(
        "watch a; put a 1; cancel 0; put a 2; cancel 0; cancel 9",
        &["0@1 created", "0@2 put a=1@2", "0@2 canceled"],
    );
}

#[test]
fn a_watcher_with_a_compacted_start_is_created_then_cancelled() {
    check(
        "put a 1; put a 2; put a 3; compact 3; watch a from 2; watch a from 3; put a 4",
        &[
            "0@4 created",
            "0@0 canceled compacted 3",
            "1@4 created",
            "1@5 put a=2@3 put a=3@4 put a=4@5",
        ],
    );
}

#[test]
fn a_compacted_watcher_keeps_its_id_until_the_client_cancels_it() {
    check(
        "put a 1; put a 2; compact 3; watch a from 2 id 1; read; watch a id 1; watch a; watch a; cancel 1; cancel 1; watch a id 1",
        &[
            "1@3 created",
            "1@0 canceled compacted 3",
            "-1@3 created canceled (mvcc: duplicate watch ID provided on the WatchStream)",
            "0@3 created",
            "2@3 created",
            "1@3 canceled",
            "1@3 created",
        ],
    );
}

#[test]
fn a_cancelled_watcher_does_not_count_as_unsynced_when_its_place_is_reused() {
    let mut scenario = Scenario::new();
    scenario.run_without_reading("burst 3; watch a from 2; cancel 0; watch a from 2");
    assert_eq!(scenario.hub.lags().collect::<Vec<_>>(), [3]);
}
