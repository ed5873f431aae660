//! `cargo x power-loss`: real processes on a file system that loses what was not synced, and tears the last writes.
//!
//! `METASTORE_TEST_RUNS` sets the number of power losses of a single member under load. A cluster gets a fifth as many.

#[path = "../crash/acknowledged_writes.rs"]
mod acknowledged_writes;
#[path = "../crash/load.rs"]
mod load;
mod machine;
mod tasks;

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_proto::etcdserverpb::DefragmentRequest;
use metastore_test_support::connection::single_threaded_runtime;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};

use self::acknowledged_writes::AcknowledgedWrites;
use self::machine::Machine;

/// After this many power losses a new member begins, so that first starts are interrupted too.
const LOSSES_PER_MEMBER: u64 = 20;

fn losses() -> u64 {
    number_from_environment("METASTORE_TEST_RUNS").unwrap_or(40)
}

fn random() -> Random {
    let seed = seed_of_this_run();
    println!("seed {seed}");
    Random::seeded(seed)
}

/// Returns the steps at which the power has failed.
fn run_load(machine: &mut Machine, losses: u64, random: &mut Random) -> Vec<String> {
    let (mut writes, mut steps) = (AcknowledgedWrites::default(), Vec::new());
    machine.fail_after(1 + random.below(60));
    machine.try_start();
    steps.push(machine.lose_power());
    machine.server.start();
    machine.call(async |it| load::open_accounts(it, &mut writes).await);
    for round in 1..=losses {
        let time = Duration::from_millis(10 + random.below(390));
        let disk = &mut machine.disk;
        let arm = format!("fail-after {}", 1 + random.below(40));
        if random.percent(80) {
            load::run_until_killed(
                &mut machine.server,
                &mut writes,
                random,
                round,
                time,
                || drop(disk.ask(&arm)),
            );
        } else {
            // This collects all garbage.
            single_threaded_runtime().block_on(async {
                let mut maintenance = machine.server.connect().await.maintenance;
                disk.ask(&format!("fail-after {}", 1 + random.below(12)));
                let _ =
                    tokio::time::timeout(time, maintenance.defragment(DefragmentRequest {})).await;
            });
        }
        steps.push(machine.lose_power());
        if random.percent(20) {
            machine.fail_after(1 + random.below(20));
            machine.try_start();
            steps.push(machine.lose_power());
        }
        machine.server.start();
        machine.call(async |it| writes.check_and_adopt(it, random).await);
    }
    assert!(
        writes.acknowledged() > 2 * losses,
        "this proves little: {}",
        writes.summary()
    );
    steps
}

#[test]
fn no_acknowledged_write_is_lost() {
    let (mut random, mut kinds) = (random(), BTreeMap::<_, u64>::new());
    while kinds.values().sum::<u64>() < losses() {
        for step in run_load(
            &mut Machine::new(random.next_u64()),
            LOSSES_PER_MEMBER,
            &mut random,
        ) {
            let words = step
                .split([' ', '.', '-'])
                .filter(|it| u64::from_str_radix(it, 16).is_err());
            *kinds.entry(Vec::from_iter(words).join(" ")).or_default() += 1;
        }
    }
    println!(
        "{} power losses survived: {kinds:#?}",
        kinds.values().sum::<u64>()
    );
}

#[test]
fn any_quorum_has_every_write_after_the_whole_cluster_loses_power() {
    let (mut random, mut writes) = (random(), AcknowledgedWrites::default());
    let mut machines = Machine::cluster(&mut random, "new");
    machines[0].call(async |it| load::open_accounts(it, &mut writes).await);
    let rounds = losses().div_ceil(5);
    for round in 1..=rounds {
        let (time, steps) = (
            Duration::from_millis(100 + random.below(900)),
            1 + random.below(60),
        );
        let [first, _, last] = &mut machines;
        // The last member catches up meanwhile, unless it stays down and will need a snapshot.
        last.fail_after(steps);
        if !last.server.is_started() && random.percent(70) {
            last.server.spawn();
        }
        load::run_until_killed(
            &mut first.server,
            &mut writes,
            &mut random,
            round,
            time,
            || {},
        );
        machines.iter_mut().for_each(|it| it.fail_after(0));
        machines.iter_mut().for_each(|it| drop(it.lose_power()));
        machines.rotate_left(random.index(3));
        let quorum = &mut machines[..2];
        quorum.iter_mut().for_each(|it| it.server.spawn());
        quorum
            .iter_mut()
            .for_each(|it| it.server.wait_until_healthy());
        quorum[0].call(async |it| writes.check_and_adopt(it, &mut random).await);
    }
    assert!(writes.acknowledged() > 10 * rounds, "{}", writes.summary());
    println!("{rounds} power losses of a cluster: {}", writes.summary());
}

#[test]
fn a_start_with_fsyncs_secures_what_was_written_without() {
    let (mut random, mut writes) = (random(), AcknowledgedWrites::default());
    let mut machine = Machine::new(random.next_u64());
    machine.server.start();
    machine.call(async |it| load::open_accounts(it, &mut writes).await);
    for round in 0..4 {
        machine.server.kill();
        machine.set_flags(&["--unsafe-no-fsync", "--snapshot-count=100000"][..1 + round % 2]);
        machine.server.start();
        let time = Duration::from_millis(500);
        load::run_until_killed(
            &mut machine.server,
            &mut writes,
            &mut random,
            round as u64,
            time,
            || {},
        );
        machine.set_flags(&[]);
        machine.server.start();
        machine.lose_power();
        machine.server.start();
        machine.call(async |it| writes.check_and_adopt(it, &mut random).await);
    }
}
