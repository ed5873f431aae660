//! `metastore-bench` generates load for servers that implement the etcd v3 API, and compares etcd with MetaStore.
//!
//! The load generator uses one thread and pre-encoded requests, so it needs only a small fraction of the CPU time that
//! the server spends on the same requests.

mod arguments;
mod client;
mod compare;
mod measurement;
mod workloads;

use std::io;
use std::process::ExitCode;

use clap::Parser as _;

use crate::arguments::{Arguments, Command, LoadArgs};
use crate::measurement::Measurement;
use crate::measurement::report::Report;
use crate::workloads::driver;
use crate::workloads::kv::Workload;

fn main() -> ExitCode {
    let Arguments { security, command } = Arguments::parse();
    match security.install().and_then(|()| perform(command)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("metastore-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the command. Returns whether all requests succeeded.
fn perform(command: Command) -> io::Result<bool> {
    match command {
        Command::Put(put) => run("put", &put.load, put.workload(&put.load)?),
        Command::Range(range) => run("range", &range.load, range.workload(&range.load)?),
        Command::TxnPut(txn) => run("txn-put", &txn.load, txn.workload(&txn.load)?),
        Command::Mixed(mixed) => run("mixed", &mixed.load, mixed.workload(&mixed.load)?),
        Command::Fill(fill) => {
            let measurement = driver::run(&fill.plan()?, &mut fill.workload()?)?;
            Ok(show("fill", &measurement, false))
        }
        Command::Watch(it) => Ok(show("watch", &it.measure()?, it.run.json)),
        Command::WatchLatency(it) => Ok(show("watch-latency", &it.measure()?, it.run.json)),
        Command::WatchCreate(it) => Ok(show("watch-create", &it.measure()?, it.run.json)),
        Command::SlowWatchers(it) => Ok(show("slow-watchers", &it.measure()?, it.run.json)),
        Command::LeaseGrant(grant) => run("lease-grant", &grant.load, grant.workload(&grant.load)),
        Command::LeaseKeepalive(it) => Ok(show("lease-keepalive", &it.measure()?, it.run.json)),
        Command::LeaseExpiry(it) => Ok(show("lease-expiry", &it.measure()?, it.run.json)),
        Command::Stm(it) => Ok(show("stm", &it.measure()?, it.run.json)),
        Command::Compare(options) => compare::compare(&options),
    }
}

fn run(name: &str, load: &LoadArgs, mut workload: Workload) -> io::Result<bool> {
    let measurement = driver::run(&load.plan()?, &mut workload)?;
    Ok(show(name, &measurement, load.json) || load.allow_errors)
}

/// Prints the measurement. Returns whether nothing failed.
fn show(name: &str, measurement: &Measurement, json: bool) -> bool {
    let report = Report { name, measurement };
    if json {
        println!("{}", report.json());
    } else {
        print!("{report}");
    }
    measurement.failures.is_empty()
}
