//! One server for a suite, on free ports of the loopback interface, with an empty data directory.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metastore_launcher::{Member, Process, check_health};

use super::tls::broken;
use crate::command::{Child, Failure, at_root};

/// The server to run the suites against: ours, built now, or the program in
/// `METASTORE_TEST_PROGRAM`. A real etcd there shows whether a failing test is at fault itself.
pub(super) fn program() -> Result<PathBuf, Failure> {
    if let Some(program) = std::env::var_os("METASTORE_TEST_PROGRAM") {
        return Ok(program.into());
    }
    Child::cargo("build --profile test --target-dir target --package metastore --bin metastore")
        .run()?;
    Ok(at_root("target/debug/metastore"))
}

/// A running server. Dropping it kills the process.
pub(super) struct Server {
    pub(super) member: Member,
    _process: Process,
}

impl Server {
    /// Starts `program` with its data and its log in `folder`, which is emptied first, and waits until it is healthy.
    pub(super) fn start(program: &Path, folder: &Path, flags: &[&str]) -> Result<Self, Failure> {
        let mut member = member_in(program, "one", folder)?;
        member.flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut process = member.start(&folder.join(LOG)).map_err(broken(folder))?;
        let healthy = process.wait_until(START_LIMIT, || check_health(member.client, "/health"));
        healthy.map_err(broken(folder))?;
        Ok(Self {
            member,
            _process: process,
        })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.member.client
    }
}

/// Empties `folder` and describes a member that keeps its data there.
pub(super) fn member_in(program: &Path, name: &str, folder: &Path) -> Result<Member, Failure> {
    if folder.exists() {
        fs::remove_dir_all(folder).map_err(broken(folder))?;
    }
    fs::create_dir_all(folder).map_err(broken(folder))?;
    Member::new(program, name, folder.join("data")).map_err(broken(folder))
}

pub(super) const LOG: &str = "server.log";
pub(super) const START_LIMIT: Duration = Duration::from_secs(30);
