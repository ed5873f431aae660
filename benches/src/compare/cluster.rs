//! A cluster on this machine, and the measurements that need one.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use metastore_links::Links;

use crate::compare::server::{Server, ServerConfig};
use crate::measurement::Metric;

pub(crate) mod catch_up;
pub(crate) mod failover;
mod failover_clients;
pub(crate) mod member_status;
pub(crate) mod transfer;
mod trials;

/// The members of a cluster. Each has its own data directory and ports, and may be stopped.
pub(crate) struct Cluster {
    members: Vec<Member>,
    links: Option<Links>,
    /// The longest time to elect a leader, and for a member to catch up.
    pub(crate) timeout: Duration,
}

struct Member {
    /// It is dropped first, because a cgroup with a process cannot be removed.
    server: Option<Server>,
    config: ServerConfig,
}

/// Results of a measurement on a cluster.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Findings {
    pub(crate) metrics: Vec<Metric>,
    /// Errors. If there are any, the measurement has failed.
    pub(crate) failures: Vec<String>,
}

impl Findings {
    /// The result of a measurement that was aborted.
    pub(crate) fn of(error: io::Error) -> Self {
        Self {
            metrics: Vec::new(),
            failures: vec![error.to_string()],
        }
    }

    fn add(&mut self, more: Self) {
        self.metrics.extend(more.metrics);
        self.failures.extend(more.failures);
    }
}

impl Cluster {
    /// Prepares a cluster of the program `binary`. `arguments` are added to the usual ones; data and logs are stored in
    /// `directory`.
    pub(crate) fn new(binary: &Path, arguments: &[String], directory: &Path) -> io::Result<Self> {
        let configs = ServerConfig::cluster(binary, arguments, directory, &NAMES)?;
        Ok(Self::of(configs, None))
    }

    /// Prepares a cluster of these members, which may be behind proxies.
    pub(crate) fn of(configs: Vec<ServerConfig>, links: Option<Links>) -> Self {
        let members = configs.into_iter().map(|config| Member {
            config,
            server: None,
        });
        Self {
            members: members.collect(),
            links,
            timeout: TIMEOUT,
        }
    }

    /// Starts all members as a new cluster without data. Returns when all are healthy and in sync.
    pub(crate) fn start(&mut self) -> io::Result<()> {
        for member in 0..self.members.len() {
            self.members[member].config.clear()?;
            self.restart(member)?;
        }
        for server in self.running() {
            server.wait_healthy()?;
        }
        (0..self.members.len()).try_for_each(|member| self.await_in_sync(member).map(drop))
    }

    /// Stops all members gracefully.
    pub(crate) fn stop(&mut self) -> io::Result<()> {
        let mut servers = self.members.iter_mut().filter_map(|it| it.server.take());
        servers.try_for_each(Server::stop)
    }

    /// Kills the member `member` and waits until its process has ended.
    pub(crate) fn kill(&mut self, member: usize) -> io::Result<()> {
        let server = self.members[member].server.take();
        server.expect("only a running member is killed").kill()
    }

    /// Starts a killed member with its data. Does not wait for it.
    pub(crate) fn restart(&mut self, member: usize) -> io::Result<()> {
        let Member { config, server } = &mut self.members[member];
        assert!(server.is_none(), "a member runs once");
        let pid = server.insert(config.spawn()?).pid();
        if let Some(links) = &self.links {
            links.set_pid(member, pid);
        }
        Ok(())
    }

    /// Gives a member a flag from its next start on.
    pub(crate) fn add_flag(&mut self, member: usize, flag: &str) {
        self.members[member].config.add_flag(flag);
    }

    /// Deletes the data of a member, even while it runs.
    pub(crate) fn clear(&self, member: usize) -> io::Result<()> {
        self.members[member].config.clear()
    }

    /// The client addresses of all members, running or not.
    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        let members = self.members.iter();
        members.map(|it| it.config.endpoint()).collect()
    }

    /// The process ids of the members. All of them must be running.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let servers = self.members.iter().map(|it| it.server.as_ref());
        let pids = servers.map(|server| server.expect("every member runs").pid());
        pids.collect()
    }

    /// Total size of the data directory of the member `member`.
    pub(crate) fn data_bytes(&self, member: usize) -> io::Result<u64> {
        self.members[member].config.data_bytes()
    }

    /// Waits until all running members agree on a leader among them, and returns its index.
    pub(crate) fn leader(&mut self) -> io::Result<usize> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let running = self.members.iter().enumerate();
            let running = running.filter(|(_, it)| it.server.is_some());
            let (members, endpoints): (Vec<usize>, Vec<SocketAddr>) = running
                .map(|(index, it)| (index, it.config.endpoint()))
                .unzip();
            match member_status::agreed_leader(&endpoints) {
                Ok(leader) => return Ok(members[leader]),
                Err(reason) => self.wait(deadline, || format!("there is no leader: {reason}"))?,
            }
        }
    }

    /// Waits until the member `member` has caught up with the leader. Returns when that was seen.
    pub(crate) fn await_in_sync(&mut self, member: usize) -> io::Result<Instant> {
        let deadline = Instant::now() + self.timeout;
        let endpoints = self.endpoints();
        loop {
            let leader = self.leader()?;
            match member_status::lag(endpoints[member], endpoints[leader]) {
                Ok(None) => return Ok(Instant::now()),
                Ok(Some(lag)) => self.wait(deadline, || format!("a member is behind: {lag}"))?,
                Err(failure) => self.wait(deadline, || {
                    format!("the status of a member is unknown: {failure}")
                })?,
            }
        }
    }

    /// Sleeps briefly. Fails if the deadline has passed or a member has exited.
    fn wait(&mut self, deadline: Instant, state: impl Fn() -> String) -> io::Result<()> {
        for server in self.running() {
            server.check_running()?;
        }
        if Instant::now() >= deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, state()));
        }
        std::thread::sleep(POLL);
        Ok(())
    }

    pub(super) fn running(&mut self) -> impl Iterator<Item = &mut Server> {
        self.members.iter_mut().filter_map(|it| it.server.as_mut())
    }
}

pub(super) const NAMES: [&str; 3] = ["m1", "m2", "m3"];

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{Cluster, POLL};

    #[test]
    fn members_that_exit_at_once_are_reported_with_their_log() {
        let directory = tempfile::tempdir().expect("a directory");
        // `cat` rejects the flags and exits.
        let cluster = Cluster::new(Path::new("/bin/cat"), &[], directory.path());
        let mut cluster = cluster.expect("a program");
        let error = cluster.start().expect_err("it is no server").to_string();
        assert!(
            error.contains("exited with exit status: 1") && error.contains("--name=m"),
            "{error}"
        );
    }

    #[test]
    fn members_have_their_own_addresses_and_data_and_know_each_other() {
        let directory = tempfile::tempdir().expect("a directory");
        // `echo` prints its arguments and exits.
        let cluster = Cluster::new(Path::new("/bin/echo"), &[], directory.path());
        let mut cluster = cluster.expect("a program");
        let endpoints = cluster.endpoints();
        (0..endpoints.len()).for_each(|member| cluster.restart(member).expect("it starts"));
        for server in cluster.running() {
            while server.check_running().is_ok() {
                std::thread::sleep(POLL);
            }
        }
        let read_log = |name: &str| {
            let log = directory.path().join(name).join("log");
            std::fs::read_to_string(log).expect("each member has a log")
        };
        let initial_cluster = |log: &str| {
            let (_, after) = log.split_once("--initial-cluster=").expect("the flag");
            let (list, _) = after.split_once(' ').expect("another flag");
            list.to_owned()
        };
        let all = initial_cluster(&read_log("m1"));
        assert_eq!(all.matches("=http://127.0.0.1:").count(), endpoints.len());
        for (name, endpoint) in ["m1", "m2", "m3"].iter().zip(endpoints) {
            let log = read_log(name);
            assert!(log.contains(&format!("--name={name} ")), "{log}");
            assert!(
                log.contains(&format!("--listen-client-urls=http://{endpoint} ")),
                "{log}"
            );
            assert_eq!(initial_cluster(&log), all);
        }
    }
}
