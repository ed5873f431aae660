//! `cargo x power-loss`: a real process on a file system that loses what was not synced, and tears the last writes.
//!
//! `tools/faults/powerfs` is that file system. `METASTORE_TEST_RUNS` sets the number of power losses under load.

#[path = "crash/acknowledged_writes.rs"]
mod acknowledged_writes;
#[path = "crash/load.rs"]
mod load;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, panic, thread};

use acknowledged_writes::AcknowledgedWrites;
use metastore_proto::etcdserverpb::{DefragmentRequest, RangeRequest};
use metastore_proto::mvccpb::KeyValue;
use metastore_test_support::connection::{Connection, single_threaded_runtime};
use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::line_process::LineProcess;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use metastore_test_support::server_process::{
    ServerProcess, copy_directory, program_under_test, run_to_exit,
};
use tempfile::TempDir;

/// After this many power losses a new member begins, so that first starts are interrupted too.
const LOSSES_PER_MEMBER: u64 = 20;

/// A member and its disk, which are dropped in this order.
struct Machine {
    server: ServerProcess,
    disk: LineProcess,
    mount: TempDir,
}

impl Machine {
    fn new(seed: u64) -> Self {
        let mount = TempDir::new().unwrap();
        let mut disk =
            LineProcess::start("powerfs", |it| it.arg(mount.path()).arg(seed.to_string()));
        disk.ask("sync");
        let server = ServerProcess::metastore(&[
            &format!("--data-dir={}/lib/data", mount.path().display()),
            "--snapshot-count=100",
            "--value-memory-bytes=1000000",
            "--heartbeat-interval=20",
            "--election-timeout=200",
        ]);
        Self {
            server,
            disk,
            mount,
        }
    }

    fn call<T>(&self, test: impl AsyncFnOnce(&mut Connection) -> T) -> T {
        single_threaded_runtime().block_on(async { test(&mut self.server.connect().await).await })
    }

    /// Returns whether the member serves. Otherwise it has exited.
    fn try_start(&mut self) -> bool {
        let began = Instant::now();
        self.server.spawn();
        while self.server.reap().is_none() {
            if self
                .server
                .stderr()
                .contains("ready to serve client requests")
            {
                return true;
            }
            assert!(began.elapsed().as_secs() < 60, "the start hangs");
            thread::sleep(Duration::from_millis(5));
        }
        false
    }

    fn fail_after(&mut self, steps: u64) {
        self.disk.ask(&format!("fail-after {steps}"));
    }

    /// Returns the step at which the power has failed, or "idle".
    fn lose_power(&mut self) -> String {
        if self.server.is_started() {
            self.server.kill();
        }
        self.disk.ask("cycle")
    }

    /// Returns the steps at which the power has failed.
    fn run_load(&mut self, losses: u64, random: &mut Random) -> Vec<String> {
        let (mut writes, mut steps) = (AcknowledgedWrites::default(), Vec::new());
        self.fail_after(1 + random.below(60));
        self.try_start();
        steps.push(self.lose_power());
        self.server.start();
        self.call(async |it| load::open_accounts(it, &mut writes).await);
        for round in 1..=losses {
            let time = Duration::from_millis(10 + random.below(390));
            let disk = &mut self.disk;
            let arm = format!("fail-after {}", 1 + random.below(40));
            if random.percent(80) {
                load::run_until_killed(&mut self.server, &mut writes, random, round, time, || {
                    drop(disk.ask(&arm))
                });
            } else {
                // This collects all garbage.
                single_threaded_runtime().block_on(async {
                    let mut maintenance = self.server.connect().await.maintenance;
                    disk.ask(&format!("fail-after {}", 1 + random.below(12)));
                    let _ =
                        tokio::time::timeout(time, maintenance.defragment(DefragmentRequest {}))
                            .await;
                });
            }
            steps.push(self.lose_power());
            if random.percent(20) {
                self.fail_after(1 + random.below(20));
                self.try_start();
                steps.push(self.lose_power());
            }
            self.server.start();
            self.call(async |it| writes.check_and_adopt(it, random).await);
        }
        assert!(
            writes.acknowledged() > 2 * losses,
            "this proves little: {}",
            writes.summary()
        );
        steps
    }
}

#[test]
fn no_acknowledged_write_is_lost() {
    let losses = number_from_environment("METASTORE_TEST_RUNS").unwrap_or(40);
    let (mut random, mut kinds) = (
        Random::seeded(seed_of_this_run()),
        BTreeMap::<_, u64>::new(),
    );
    while kinds.values().sum::<u64>() < losses {
        for step in Machine::new(random.next_u64()).run_load(LOSSES_PER_MEMBER, &mut random) {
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
#[ignore = "`cargo x power-loss --mutants` runs it"]
fn a_disk_that_skips_one_kind_of_fsync_is_noticed() {
    for names in [
        r"\.wal$",
        "^wal$",
        "^snap$",
        r"\.values",
        r"\.index",
        "^lib$",
        "^/$",
        "^identity",
    ] {
        let fails = |seed| {
            let mut machine = Machine::new(seed);
            machine.disk.ask(&format!("ignore {names}"));
            let run = || machine.run_load(LOSSES_PER_MEMBER, &mut Random::seeded(seed));
            panic::catch_unwind(panic::AssertUnwindSafe(run)).is_err()
        };
        assert!((0..10).any(fails), "nothing needs the fsyncs of {names}");
    }
}

async fn all_keys(connection: &mut Connection) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    };
    connection.kv.range(all).await.unwrap().into_inner().kvs
}

/// Returns a killed etcd and its keys. Its snapshot is the file `snapshot` beside its data directory.
fn killed_etcd() -> (ServerProcess, Vec<KeyValue>) {
    let mut etcd = ServerProcess::of(&etcdctl().with_file_name("etcd"), &[]);
    etcd.start();
    let keys = single_threaded_runtime().block_on(async {
        let mut connection = etcd.connect().await;
        for key in 1..100 {
            connection
                .kv
                .put(load::put(vec![key], vec![key; usize::from(key) * 20]))
                .await
                .unwrap();
        }
        all_keys(&mut connection).await
    });
    assert!(snapshot(
        "save",
        &etcd,
        "--endpoints",
        etcd.client_url().as_ref()
    ));
    etcd.kill();
    (etcd, keys)
}

/// Runs a command on the snapshot of that etcd, and returns whether it has succeeded.
fn snapshot(verb: &str, etcd: &ServerProcess, flag: &str, value: &Path) -> bool {
    let (mut command, file) = (
        Command::new(program_under_test()),
        etcd.data_dir().with_file_name("snapshot"),
    );
    run_to_exit(
        command
            .args(["snapshot", verb])
            .arg(file)
            .arg(flag)
            .arg(value),
    )
    .status
    .success()
}

/// Lets the power fail at each step in turn, until `attempt` returns that it was idle by then.
fn at_every_step(what: &str, mut attempt: impl FnMut(&mut Machine, u64) -> String) {
    let mut random = Random::seeded(seed_of_this_run());
    let steps = (1..).find(|step| attempt(&mut Machine::new(random.next_u64()), *step) == "idle");
    assert!(steps > Some(20), "{steps:?}");
    println!("{} power losses during {what}", steps.unwrap());
}

#[test]
fn a_conversion_goes_on_after_a_power_loss_at_any_step() {
    let (etcd, keys) = killed_etcd();
    at_every_step("a conversion", |machine, step| {
        let parent = machine.mount.path().join("lib");
        fs::create_dir(&parent).unwrap();
        copy_directory(&etcd.data_dir(), &parent.join("data"));
        machine.disk.ask("sync");
        machine.fail_after(step);
        machine.try_start();
        let failed = machine.lose_power();
        assert!(machine.try_start(), "step {step}, {failed}");
        assert!(machine.call(all_keys) == keys, "step {step}, {failed}");
        failed
    });
}

#[test]
fn a_restore_is_durable_once_it_succeeds_and_never_partial() {
    let (etcd, keys) = killed_etcd();
    at_every_step("a restore and the first start", |machine, step| {
        machine.fail_after(step);
        let is_restored = snapshot(
            "restore",
            &etcd,
            "--data-dir",
            &machine.mount.path().join("lib/data"),
        );
        if is_restored {
            machine.try_start();
        }
        let failed = machine.lose_power();
        let found = machine
            .try_start()
            .then(|| machine.call(all_keys))
            .unwrap_or_default();
        assert!(
            found == keys || !is_restored && found.is_empty(),
            "step {step}, {failed}"
        );
        failed
    });
}
