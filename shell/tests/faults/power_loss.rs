//! `cargo x power-loss`: real processes on a file system that loses what was not synced, and tears the last writes.
//!
//! `METASTORE_TEST_RUNS` sets the number of power losses of a single member under load. A cluster gets a fifth as many.

mod machine;
mod tasks;

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_proto::etcdserverpb::DefragmentRequest;
use metastore_test_support::random::{Random, number_from_environment};
use tokio::time::timeout;

use self::machine::Machine;
use crate::harness::{load, random};

/// After this many power losses a new member begins, so that first starts are interrupted too.
const LOSSES_PER_MEMBER: u64 = 20;

fn losses() -> u64 {
    number_from_environment("METASTORE_TEST_RUNS").unwrap_or(40)
}

/// Returns the steps at which the power has failed.
async fn lose_power_of_a_new_member(random: &mut Random) -> Vec<String> {
    let mut machine = Machine::new(random.next_u64());
    let mut steps = vec![machine.lose_power_in_start(1 + random.below(60))];
    machine.server.start();
    let mut history = load::first_writes(&machine.server, random).await;
    for round in 1..=LOSSES_PER_MEMBER {
        let time = Duration::from_millis(10 + random.below(390));
        if random.percent(80) {
            let command = format!("fail-after {}", 1 + random.below(40));
            let arm = || drop(machine.disk.ask(&command));
            load::until_killed(&history, &mut machine.server, (round, time), arm).await;
        } else {
            // This collects all garbage.
            let mut maintenance = machine.server.connect().await.maintenance;
            machine.fail_after(1 + random.below(12));
            let _ = timeout(time, maintenance.defragment(DefragmentRequest {})).await;
        }
        steps.push(machine.lose_power());
        if random.percent(20) {
            steps.push(machine.lose_power_in_start(1 + random.below(20)));
        }
        machine.server.start();
        history.check_after_restart().await;
    }
    let is_enough = history.acknowledged.get() > 2 * LOSSES_PER_MEMBER;
    assert!(is_enough, "this proves little: {}", history.summary());
    steps
}

#[tokio::test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
async fn no_acknowledged_write_is_lost() {
    let (mut random, mut kinds, mut count) = (random(), BTreeMap::<_, u64>::new(), 0);
    while count < losses() {
        for step in lose_power_of_a_new_member(&mut random).await {
            let words = step.split([' ', '.', '-']);
            let kind = Vec::from_iter(words.filter(|it| u64::from_str_radix(it, 16).is_err()));
            *kinds.entry(kind.join(" ")).or_default() += 1;
            count += 1;
        }
    }
    println!("{count} power losses survived: {kinds:#?}");
}

#[tokio::test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
async fn any_quorum_has_every_write_after_the_whole_cluster_loses_power() {
    let (mut random, rounds) = (random(), losses().div_ceil(5));
    let mut machines = Machine::cluster(&mut random, "new");
    let mut history = load::first_writes(&machines[0].server, &mut random).await;
    for round in 1..=rounds {
        let [first, _, last] = &mut machines;
        // The last member catches up meanwhile, unless it stays down and will need a snapshot.
        last.fail_after(1 + random.below(60));
        if !last.server.is_started() && random.percent(70) {
            last.server.spawn();
        }
        let time = Duration::from_millis(100 + random.below(900));
        load::until_killed(&history, &mut first.server, (round, time), || {}).await;
        machines.iter_mut().for_each(|it| it.fail_after(0));
        machines.iter_mut().for_each(|it| drop(it.lose_power()));
        machines.rotate_left(random.index(3));
        Machine::start_together(&mut machines[..2]);
        history.endpoints = vec![machines[0].server.endpoint()];
        history.check_after_restart().await;
    }
    println!("{rounds} power losses of a cluster: {}", history.summary());
    assert!(
        history.acknowledged.get() > 10 * rounds,
        "this proves little"
    );
}

#[tokio::test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
async fn a_start_with_fsyncs_secures_what_was_written_without() {
    let mut random = random();
    let mut machine = Machine::new(random.next_u64());
    machine.server.start();
    let mut history = load::first_writes(&machine.server, &mut random).await;
    for round in 0..4 {
        machine.server.kill();
        machine.set_flags(&["--unsafe-no-fsync", "--snapshot-count=100000"][..1 + round % 2]);
        machine.server.start();
        let time = Duration::from_millis(500);
        load::until_killed(&history, &mut machine.server, (round as u64, time), || {}).await;
        machine.set_flags(&[]);
        machine.server.start();
        machine.lose_power();
        machine.server.start();
        history.check_after_restart().await;
    }
}
