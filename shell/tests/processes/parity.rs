//! What works against etcd must work against MetaStore. Each test runs its cases against both, so it also shows that it
//! describes etcd correctly.

mod authority;
mod certificates;
mod configuration;
mod peers;
mod responses;

use std::path::{Path, PathBuf};

use metastore_test_support::etcd_programs::etcd;
use metastore_test_support::server_process::{ServerProcess, program_under_test};

/// With these flags, a single etcd elects itself without a delay.
const QUICK: [&str; 2] = ["--heartbeat-interval=10", "--election-timeout=100"];

fn both() -> [PathBuf; 2] {
    [etcd(), program_under_test()]
}

fn started(program: &Path, flags: &[&str]) -> ServerProcess {
    let mut server = ServerProcess::of(program, &[&QUICK, flags].concat());
    server.start();
    server
}
