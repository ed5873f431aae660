//! Sends the same requests to this server and to a real etcd, and compares every response.
//!
//! The etcd is the one that `cargo x etcd` builds, or the one that `METASTORE_TEST_ETCD` names;
//! `METASTORE_TEST_SEED` replays a run, `METASTORE_TEST_OPS` sets its length.

mod auth;
mod comparison;
mod comparison_tests;
mod gateway;
mod generator;
mod lease_expiry;
mod lease_generator;
mod long_histories;
mod notifications;
mod pair;
mod releases;
mod run;
mod shrink;
mod transcript;
mod txn_generator;
mod watch_comparison;
mod watch_generator;
mod watch_tests;
mod watchers;

use long_histories::KEYS;
use metastore_test_support::{etcd_programs::etcd, random::seed_of_this_run};
use notifications::{BUSY, FUTURE, IDLE, UNASKED};
use pair::{Pair, Subject};
use run::{Run, operations_of_this_run};

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn every_response_equals_etcds() {
    let etcd = etcd();
    let run = Run {
        test: "every_response_equals_etcds",
        subject: Subject::Metastore,
        etcd: &etcd,
        seed: seed_of_this_run(),
        operations: operations_of_this_run(),
        restart_every: OPERATIONS_BETWEEN_RESTARTS,
    };
    run.compare();
}

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn etcd_never_differs_from_itself() {
    let etcd = etcd();
    let run = Run {
        test: "etcd_never_differs_from_itself",
        subject: Subject::Reference(&etcd),
        etcd: &etcd,
        seed: seed_of_this_run(),
        operations: operations_of_this_run().min(OPERATIONS_OF_THE_SELF_CHECK),
        // Without syncs etcd loses writes when it is killed, since it buffers them in its own memory.
        restart_every: u64::MAX,
    };
    run.compare();
}

/// One run of the reference against itself is enough to show that the test finds no false differences.
#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn leases_expire_with_their_keys_as_on_etcd() {
    let etcd = etcd();
    for (subject, restart) in [
        (Subject::Reference(&etcd), false),
        (Subject::Metastore, false),
        (Subject::Metastore, true),
    ] {
        let mut pair = Pair::start(subject, &etcd);
        let [actual, reference] = pair.expire_leases(restart);
        assert_eq!(actual, reference, "with a restart: {restart}");
        assert_eq!(reference.revisions, LEASES_THAT_END_WITH_KEYS);
        assert_eq!(reference.deletions.len(), 4);
    }
}

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn a_long_history_is_watched_as_on_etcd() {
    let etcd = etcd();
    for subject in [Subject::Reference(&etcd), Subject::Metastore] {
        let mut pair = Pair::start(subject, &etcd);
        let [actual, reference] = pair.watch_a_long_history(PUTS, 1, false);
        assert_eq!(actual.events, reference.events);
        assert_eq!(reference.events.len(), PUTS + KEYS);
        for reported in [actual, reference] {
            assert!(reported.responses > 1, "{} with events", reported.responses);
            assert!(
                reported.revisions_max <= REVISIONS_OF_A_RESPONSE,
                "{} revisions in one response",
                reported.revisions_max
            );
        }
    }
}

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn a_large_response_is_sent_in_fragments_if_requested() {
    let etcd = etcd();
    for subject in [Subject::Reference(&etcd), Subject::Metastore] {
        for fragment in [true, false] {
            let mut pair = Pair::start(subject, &etcd);
            let reported = pair.watch_a_long_history(KEYS, 1_000_000, fragment);
            assert_eq!(reported[0].events, reported[1].events);
            for (name, reported) in ["the subject", "etcd"].into_iter().zip(reported) {
                assert_eq!(reported.events.len(), 2 * KEYS);
                assert_eq!(
                    reported.parts > 0,
                    fragment,
                    "{name}: {} parts",
                    reported.parts
                );
                assert!(!fragment || reported.bytes_max < PART_BYTES_MAX);
            }
        }
    }
}

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn progress_is_notified_as_on_etcd() {
    let etcd = etcd();
    for subject in [Subject::Reference(&etcd), Subject::Metastore] {
        let mut pair = Pair::start_notifying(subject, &etcd);
        let [actual, reference] = pair.read_notifications();
        for id in [IDLE, BUSY] {
            assert_eq!(actual[&id].last(), reference[&id].last());
        }
        for received in [&actual, &reference] {
            assert!(!received.contains_key(&UNASKED), "{received:?}");
            // Its start revision is in the future.
            assert!(!received.contains_key(&FUTURE), "{received:?}");
        }
    }
}

/// The largest number of revisions in one response, and more than that.
const REVISIONS_OF_A_RESPONSE: usize = 1_000;
const PUTS: usize = 1_200;
const LEASES_THAT_END_WITH_KEYS: i64 = 4;
/// The largest response with several events: the largest request plus half a MiB.
const PART_BYTES_MAX: usize = (1024 + 512 + 512) * 1024;
const OPERATIONS_BETWEEN_RESTARTS: u64 = 900;
const OPERATIONS_OF_THE_SELF_CHECK: u64 = 2_000;
