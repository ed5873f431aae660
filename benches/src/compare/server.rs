//! Starts and stops the servers that are measured.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use metastore_launcher::{Member, Process, check_health, initial_cluster};
use metastore_links::Links;

use super::cgroup::Cgroup;
use crate::client::request::{PreparedRequest, RangeOptions};
use crate::client::session::Target;
use crate::measurement::process::{self, Usage};
use crate::workloads::driver::{self, Plan};
use crate::workloads::kv::Workload;

/// A server program with its arguments, data directory and ports. Both servers take etcd's flags.
pub(crate) struct ServerConfig {
    member: Member,
    log: PathBuf,
    /// Limits the memory of the server from its next start.
    pub(super) cgroup: Option<Cgroup>,
}

/// A running server. Killed when dropped; [`stop`](Self::stop) ends it gracefully.
pub(crate) struct Server {
    process: Process,
    endpoint: SocketAddr,
    /// Time from the start of the process to its first successful linearizable read.
    pub(crate) first_response: Duration,
}

impl ServerConfig {
    /// Prepares a single server. `arguments` are added to the usual ones; data and log are stored in `directory`.
    pub(crate) fn new(binary: &Path, arguments: &[String], directory: PathBuf) -> io::Result<Self> {
        let mut alone = Self::cluster(binary, arguments, &directory, &["default"])?;
        Ok(alone.remove(0))
    }

    /// Like [`new`](Self::new), for the members of one cluster. Each has its own directory.
    pub(crate) fn cluster(
        binary: &Path,
        arguments: &[String],
        directory: &Path,
        names: &[&str],
    ) -> io::Result<Vec<Self>> {
        let mut magic = [0; 4];
        File::open(binary)?.read_exact(&mut magic)?;
        if magic != *b"\x7fELF" {
            // Otherwise the script would be measured instead of the server that it starts.
            let what = format!(
                "{} is a script; give the server program itself",
                binary.display()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
        }
        let mut configs = Vec::new();
        for name in names {
            let directory = directory.join(name);
            std::fs::create_dir_all(&directory)?;
            let mut member = Member::new(binary, name, directory.join("data"))?;
            member.flags.extend(FLAGS.map(str::to_owned));
            member.flags.extend_from_slice(arguments);
            let log = directory.join("log");
            configs.push(Self {
                member,
                log,
                cgroup: None,
            });
        }
        Self::introduce(&mut configs);
        Ok(configs)
    }

    /// Makes the members of a cluster reach each other through proxies.
    pub(crate) fn connect_through_proxies(configs: &mut [Self]) -> Links {
        let links = Links::open(&Vec::from_iter(configs.iter().map(|it| it.member.peer)));
        for (index, config) in configs.iter_mut().enumerate() {
            config.member.advertised_peer_url = Some(format!("http://{}", links.address(index)));
        }
        Self::introduce(configs);
        links
    }

    fn introduce(configs: &mut [Self]) {
        let members = initial_cluster(configs.iter().map(|it| &it.member));
        for config in configs {
            config.member.initial_cluster = Some(members.clone());
        }
    }

    /// Adds a flag that only this member gets.
    pub(crate) fn add_flag(&mut self, flag: &str) {
        self.member.flags.push(flag.to_owned());
    }

    /// Keeps the data in `directory`, apart from the log.
    pub(crate) fn store_in(&mut self, directory: &Path) {
        self.member.data_dir = directory.join(&self.member.name);
    }

    /// Removes all data.
    pub(crate) fn clear(&self) -> io::Result<()> {
        match std::fs::remove_dir_all(&self.member.data_dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Starts the server and waits until it is healthy.
    pub(crate) fn start(&self) -> io::Result<Server> {
        let start = Instant::now();
        let mut server = self.spawn()?;
        server.wait_until(responds)?;
        server.first_response = start.elapsed();
        server.wait_until(healthy)?;
        Ok(server)
    }

    /// Starts the server without waiting for it.
    pub(crate) fn spawn(&self) -> io::Result<Server> {
        let process = match &self.cgroup {
            Some(cgroup) => Process::start(&mut cgroup.wrap(&self.member.command()), &self.log),
            None => self.member.start(&self.log),
        };
        Ok(Server {
            process: process?,
            endpoint: self.member.client,
            first_response: Duration::ZERO,
        })
    }

    /// The client address.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.member.client
    }

    /// Total size of the data directory.
    pub(crate) fn data_bytes(&self) -> io::Result<u64> {
        directory_bytes(&self.member.data_dir)
    }
}

impl Server {
    /// The client address.
    pub(crate) fn endpoint(&self) -> SocketAddr {
        self.endpoint
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.process.child.id()
    }

    /// Processor time and memory of the process.
    pub(crate) fn usage(&self) -> io::Result<Usage> {
        process::usage(self.pid())
    }

    /// Stops the server gracefully. Kills it, with a message, if that takes too long.
    pub(crate) fn stop(mut self) -> io::Result<()> {
        process::end(self.pid(), false)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.process.child.try_wait()?.is_none() {
            if Instant::now() >= deadline {
                eprintln!(
                    "process {} did not end within {STOP_TIMEOUT:?} and is killed",
                    self.pid()
                );
                process::end(self.pid(), true)?;
                self.process.child.wait()?;
                break;
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Kills the server and waits until its process has ended.
    pub(crate) fn kill(mut self) -> io::Result<()> {
        self.process.child.kill()?;
        self.process.child.wait().map(drop)
    }

    /// Waits until the server answers linearizable reads and is healthy.
    pub(crate) fn wait_healthy(&mut self) -> io::Result<()> {
        self.wait_until(responds)?;
        self.wait_until(healthy)
    }

    /// Fails with the end of the log if the server has exited.
    pub(crate) fn check_running(&mut self) -> io::Result<()> {
        self.process.check_running()
    }

    fn wait_until(&mut self, probe: fn(SocketAddr) -> io::Result<()>) -> io::Result<()> {
        self.process
            .wait_until(START_TIMEOUT, || probe(self.endpoint))
    }
}

/// Whether the server answers a linearizable read.
fn responds(endpoint: SocketAddr) -> io::Result<()> {
    let plan = Plan::at(Target {
        endpoint,
        server_pid: None,
        timeout: ANSWER_TIMEOUT,
    });
    let message =
        PreparedRequest::fixed_range(&endpoint.to_string(), b"0", b"", RangeOptions::default());
    let measurement = driver::run(&plan, &mut Workload::fixed(message))?;
    match measurement.failures.into_keys().next() {
        Some(failure) => Err(io::Error::other(failure.to_string())),
        None => Ok(()),
    }
}

/// Whether `/health` reports a healthy server.
fn healthy(endpoint: SocketAddr) -> io::Result<()> {
    check_health(endpoint, "/health")
}

fn directory_bytes(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            directory_bytes(&entry.path())?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}

const POLL: Duration = Duration::from_millis(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The quota is 8 GiB, which is more than any comparison stores.
const FLAGS: [&str; 2] = [
    "--initial-cluster-token=metastore-bench",
    "--quota-backend-bytes=8589934592",
];

#[cfg(test)]
mod tests {
    use super::{ServerConfig, directory_bytes};
    use std::path::Path;

    #[test]
    fn a_script_is_rejected_as_server() {
        let directory = tempfile::tempdir().expect("a directory");
        let script = directory.path().join("etcd");
        std::fs::write(&script, "#!/bin/sh\n").expect("a script");
        let refused = ServerConfig::new(&script, &[], directory.path().join("x"))
            .err()
            .expect("it is refused");
        assert!(refused.to_string().contains("is a script"), "{refused}");
    }

    #[test]
    fn a_server_that_exits_at_once_is_reported_with_its_log() {
        let directory = tempfile::tempdir().expect("a directory");
        // `cat` rejects the flags and exits.
        let config = ServerConfig::new(Path::new("/bin/cat"), &[], directory.path().join("x"));
        let error = config
            .expect("a program")
            .start()
            .err()
            .expect("it is no server")
            .to_string();
        assert!(
            error.contains("exited with exit status: 1") && error.contains("--name=default"),
            "{error}"
        );
    }

    #[test]
    fn the_size_of_a_directory_includes_subdirectories() {
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(directory.path().join("a")).expect("a directory");
        std::fs::write(directory.path().join("a/b"), [0; 30]).expect("a file");
        std::fs::write(directory.path().join("c"), [0; 4]).expect("a file");
        assert_eq!(
            directory_bytes(directory.path()).expect("the directory is readable"),
            34
        );
    }
}
