//! A cluster under the mixed load, while faults of processes and faults of links happen at the same time.
//!
//! `METASTORE_TEST_CHAOS_SECONDS` sets the duration of the faults, and `METASTORE_TEST_MEMBERS` the number of members.

mod careless;
mod health;

use std::cell::Cell;
use std::iter;
use std::time::Duration;

use futures_util::future::join_all;
use metastore_checkers::history::Ending;
use metastore_checkers::leases;
use metastore_checkers::model::Op;
use metastore_test_support::eventually::within;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use tokio::time::{Instant, sleep, timeout_at};

use crate::harness::cluster::Cluster;
use crate::harness::fault::Fault::{self, *};
use crate::harness::history::History;
use crate::harness::{RECOVERY_LIMIT, load, watchers};

/// The faults of each of the two schedules, with their weights.
#[rustfmt::skip]
const SCHEDULES: [&[(Fault, usize)]; 2] = [
    &[(KillLeader, 20), (KillFollower, 10), (KillAll, 5), (Pause, 25), (Restart, 15), (ReplaceMember, 10),
      (Transfer, 15)],
    &[(Partition, 30), (DropIncoming, 10), (DropOutgoing, 10), (CutLink, 25), (Delay, 15), (Throttle, 10)],
];
const FLAGS: [&str; 2] = ["--initial-cluster-token=chaos", "--snapshot-count=500"];
/// Each round has a new cluster, since the checkers need short histories.
const ROUND_SECONDS: u64 = 60;

#[tokio::test]
async fn a_cluster_of_processes_keeps_every_guarantee_under_faults() {
    let seconds = number_from_environment("METASTORE_TEST_CHAOS_SECONDS").unwrap_or(20);
    let size = number_from_environment("METASTORE_TEST_MEMBERS").unwrap_or(3);
    for (round, seed) in (0..seconds.div_ceil(ROUND_SECONDS)).zip(seed_of_this_run()..) {
        let length = ROUND_SECONDS.min(seconds - round * ROUND_SECONDS);
        println!("seed {seed}: {size} members, faults for {length} s");
        let cluster = Cluster::new(size.try_into().unwrap(), &FLAGS);
        run_round(&cluster, Duration::from_secs(length), Random::seeded(seed)).await;
    }
    println!("{seconds} seconds of faults");
}

async fn run_round(cluster: &Cluster, length: Duration, mut random: Random) {
    let history = &History::new(cluster.endpoints(), &mut random);
    cluster.start(cluster.all());
    wait_for_writes(cluster, history).await;
    let (end, at_rest) = (Instant::now() + length, &Cell::new(false));
    let faults = SCHEDULES.map(|it| follow(cluster, history, schedule(it, random.next_u64()), end));
    // These futures are too large for the stack of a debug build.
    let faults = faults.map(Box::pin);
    let recovery = Box::pin(recover(cluster, history, &mut random));
    let watching = (100..104).map(|it| watchers::watch(history.client(it), at_rest));
    tokio::join!(join_all(watching), async {
        load::mixed(history, async { drop(join_all(faults).await) }).await;
        watchers::record_during(history, recovery).await;
        at_rest.set(true);
    });
    history.catch_up().await;
    cluster.check_no_exits();

    let registers = history.check();
    let sessions = history.watch_sessions.borrow();
    let complete = sessions.iter().filter(|it| it.to_the_end).count();
    println!("{}; registers: {registers:?}", history.summary());
    println!("{complete} of {} watches ran to the end", sessions.len());
    assert!(complete > 0 && registers.decided > 0, "too little to check");
}

#[derive(Debug, PartialEq)]
struct Planned {
    fault: Fault,
    /// The time since the end of the fault before it.
    after: Duration,
    lasts: Duration,
    /// The seed of its victim and its strength.
    seed: u64,
}

fn schedule(weights: &[(Fault, usize)], seed: u64) -> impl Iterator<Item = Planned> {
    let faults = Vec::from_iter(weights.iter().flat_map(|it| iter::repeat_n(it.0, it.1)));
    let mut random = Random::seeded(seed);
    iter::repeat_with(move || {
        let (least, spread) = *random.pick(&[(20, 300), (300, 2000), (2000, 5000)]);
        Planned {
            fault: *random.pick(&faults),
            after: Duration::from_millis(300 + random.below(3000)),
            lasts: Duration::from_millis(least + random.below(spread)),
            seed: random.next_u64(),
        }
    })
}

#[test]
fn one_seed_is_one_schedule() {
    let draw = |seed| Vec::from_iter(schedule(SCHEDULES[0], seed).take(10));
    assert_eq!(draw(7), draw(7));
    assert_ne!(draw(7), draw(8));
}

/// Injects the faults in turn. One that has begun by `end` is completed.
async fn follow(
    cluster: &Cluster,
    history: &History,
    schedule: impl Iterator<Item = Planned>,
    end: Instant,
) {
    for planned in schedule {
        if timeout_at(end, sleep(planned.after)).await.is_err() {
            return;
        }
        let (random, size) = (&mut Random::seeded(planned.seed), cluster.all().len());
        let leader = cluster.leader().await.unwrap_or(0);
        let roles = [leader, (leader + 1 + random.index(size - 1)) % size];
        let Planned { fault, lasts, .. } = planned;
        let time = history.time().as_secs_f64();
        println!("{time:9.3} {fault:?} for {lasts:?}; leader and follower: {roles:?}");
        fault.inject(cluster, roles, lasts, random).await;
    }
}

/// Checks that the cluster recovers completely after the last fault.
async fn recover(cluster: &Cluster, history: &History, random: &mut Random) {
    wait_for_writes(cluster, history).await;
    health::check_status(cluster, random.index(cluster.all().len())).await;
    wait_for_writes(cluster, history).await;
    within(RECOVERY_LIMIT, "the expiry of all leases", async || {
        history.catch_up().await;
        let keys = history.revisions.borrow().keys(history.last_revision());
        leases::all_ended(&keys.unwrap()).map_err(|it| it.details)
    })
    .await;
    history.check_members_agree().await;
}

/// Waits until every member has served a write.
async fn wait_for_writes(cluster: &Cluster, history: &History) {
    let (mut client, mut served) = (history.client(1000), 0);
    within(RECOVERY_LIMIT, "a write to each member", async || {
        cluster.check_no_exits();
        while cluster.all().contains(&served) {
            client.use_member(served);
            let put = Op::put(b"k00".to_vec(), client.unique_value());
            match client.perform(put).await {
                Ok(Ending::Wrote(_)) => served += 1,
                other => return Err(format!("member {served}: {other:?}")),
            }
        }
        Ok(())
    })
    .await;
}
