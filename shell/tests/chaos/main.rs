//! A cluster of real processes under load and random faults: killed, paused, restarted and replaced members, links
//! that are cut, delayed or throttled. The clients record a history of all calls, and the simulator's checkers verify
//! it at the end.
//!
//! A second test gives such a cluster to the simulator's careless operator.
//!
//! `METASTORE_TEST_SEED` sets the seed, `METASTORE_TEST_CHAOS_SECONDS` the duration of the faults, and
//! `METASTORE_TEST_MEMBERS` the number of members. A seed gives the same fault schedule, but not the same run: the
//! scheduling of threads and processes differs.

mod careless;
mod client;
mod faults;
mod health;
mod members;
mod phases;
mod plan;
mod run;
mod watchers;
mod workload;

use std::time::Duration;

use members::Members;
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::random::{number_from_environment, seed_of_this_run};
use plan::Plan;
use run::Run;
use tokio::task::LocalSet;

#[test]
fn a_cluster_of_processes_keeps_every_guarantee_under_faults() {
    let first_seed = seed_of_this_run();
    let wanted = number_from_environment("METASTORE_TEST_CHAOS_SECONDS").unwrap_or(20);
    let members = number_from_environment("METASTORE_TEST_MEMBERS").unwrap_or(3);
    let members = usize::try_from(members).expect("a number of members");
    let mut done = 0;
    for seed in first_seed.. {
        let length = (wanted - done).min(ROUND_SECONDS);
        println!("seed {seed}: {members} members, faults for {length} s");
        round(seed, members, Duration::from_secs(length));
        done += length;
        if done >= wanted {
            break;
        }
    }
    println!("{done} seconds of faults");
}

/// One round with a new cluster. A round lasts a minute at most, since the linearizability checker needs short
/// histories.
fn round(seed: u64, count: usize, length: Duration) {
    let plan = Plan::draw(seed, count, length);
    LocalSet::new().block_on(&single_threaded_runtime(), async {
        let run = Run::new(seed, Members::new(count));
        if let Err(failure) = phases::run_phases(&run, plan, (seed, length)).await {
            let kept = run.members.keep();
            panic!(
                "{}: {}\nseed {seed}; the members' files are kept in {kept:?}",
                failure.checker, failure.details,
            );
        }
    });
}

const ROUND_SECONDS: u64 = 60;
