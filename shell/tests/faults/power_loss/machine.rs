//! A member on the file system of `tools/faults/powerfs`.

use std::time::{Duration, Instant};
use std::{fs, thread};

use metastore_test_support::connection::{Connection, single_threaded_runtime};
use metastore_test_support::line_process::LineProcess;
use metastore_test_support::random::Random;
use metastore_test_support::server_process::{ServerProcess, copy_directory};
use tempfile::TempDir;

/// The data directory. The member has to create its parent too.
pub(super) const DATA: &str = "lib/data";

/// A member and its disk, which are dropped in this order.
pub(super) struct Machine {
    pub(super) server: ServerProcess,
    pub(super) disk: LineProcess,
    mount: TempDir,
}

impl Machine {
    pub(super) fn new(seed: u64) -> Self {
        let mount = TempDir::new().unwrap();
        let mut disk =
            LineProcess::start("powerfs", |it| it.arg(mount.path()).arg(seed.to_string()));
        disk.ask("sync");
        let server = ServerProcess::metastore(&[]);
        let mut machine = Self {
            server,
            disk,
            mount,
        };
        machine.set_flags(&[]);
        machine
    }

    /// Three healthy members with this `--initial-cluster-state`.
    pub(super) fn cluster(random: &mut Random, state: &'static str) -> [Self; 3] {
        let mut machines = [(); 3].map(|()| Self::new(random.next_u64()));
        let list = [0, 1, 2].map(|it| format!("m{it}={}", machines[it].server.peer_url()));
        for (index, machine) in machines.iter_mut().enumerate() {
            machine.set_flags(&["--heartbeat-interval=100", "--election-timeout=1000"]);
            machine.server.set_name(&format!("m{index}"));
            machine.server.set_cluster(&list.join(","), state);
        }
        Self::start_together(&mut machines);
        machines
    }

    /// Starts members that need each other for a quorum, and waits until they are healthy.
    pub(super) fn start_together(machines: &mut [Self]) {
        machines.iter_mut().for_each(|it| it.server.spawn());
        for machine in machines {
            machine.server.wait_until_healthy();
        }
    }

    pub(super) fn set_flags(&mut self, more: &[&str]) {
        let usual = [
            &format!("--data-dir={}", self.path(DATA)),
            "--snapshot-count=100",
            "--snapshot-catchup-entries=20",
            "--value-memory-bytes=1000000",
            "--heartbeat-interval=20",
            "--election-timeout=200",
        ];
        self.server.set_extra_flags(&[&usual, more].concat());
    }

    /// A path on its disk.
    pub(super) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.mount.path().display())
    }

    /// Durably copies the data directory of a stopped server to its own, and returns that.
    pub(super) fn copy_data(&mut self, from: &ServerProcess) -> String {
        let data = self.path(DATA);
        fs::create_dir_all(&data).unwrap();
        copy_directory(&from.data_dir(), data.as_ref());
        self.disk.ask("sync");
        data
    }

    pub(super) fn call<T>(&self, test: impl AsyncFnOnce(&mut Connection) -> T) -> T {
        single_threaded_runtime().block_on(async { test(&mut self.server.connect().await).await })
    }

    /// Returns whether the member serves. Otherwise it has exited.
    pub(super) fn try_start(&mut self) -> bool {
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

    pub(super) fn fail_after(&mut self, steps: u64) {
        self.disk.ask(&format!("fail-after {steps}"));
    }

    /// Lets the power fail after so many steps of a start, and returns like [`Self::lose_power`].
    pub(super) fn lose_power_in_start(&mut self, steps: u64) -> String {
        self.fail_after(steps);
        self.try_start();
        self.lose_power()
    }

    /// Returns the step at which the power has failed, or "idle".
    pub(super) fn lose_power(&mut self) -> String {
        if self.server.is_started() {
            self.server.kill();
        }
        self.disk.ask("cycle")
    }
}
