//! The parts that the configurations share.
//!
//! A [`fault::Fault`] hits a [`cluster::Cluster`] while the clients of a [`load`] record their calls in a
//! [`history::History`], which the simulator's checkers then verify. Everything runs on the thread of the test. A
//! failed check panics, which keeps the members' files and prints the ends of their logs.

pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod fault;
pub(crate) mod history;
pub(crate) mod load;
pub(crate) mod watchers;

use std::process::Command;
use std::time::Duration;

use metastore_test_support::random::{Random, seed_of_this_run};
use metastore_test_support::server_process::{ProcessOutput, program_under_test, run_to_exit};

/// The time that a cluster has to recover from a fault. It suffices to send a snapshot to a member.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Prints the seed of this run, and returns its random numbers.
pub(crate) fn random() -> Random {
    let seed = seed_of_this_run();
    println!("seed {seed}");
    Random::seeded(seed)
}

/// Runs a command of the binary under test. Spaces separate its arguments.
pub(crate) fn metastore(arguments: &str) -> ProcessOutput {
    run_to_exit(Command::new(program_under_test()).args(arguments.split(' ')))
}

/// Runs `metastore snapshot`, and returns its output or its error.
pub(crate) fn snapshot(arguments: &str) -> Result<String, String> {
    let output = metastore(&format!("snapshot {arguments}"));
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(output.stderr),
    }
}
