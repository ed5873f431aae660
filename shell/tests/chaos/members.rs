//! The members of a cluster as processes behind proxies.

use std::cell::{RefCell, RefMut};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use metastore_links::Links;
use metastore_test_support::cluster::Cluster;
use metastore_test_support::server_process::ServerProcess;
use tokio::time::{Instant, sleep};

/// The members by their index. Each may be running or not.
pub(crate) struct Members {
    members: Vec<RefCell<Member>>,
    pub(crate) links: Links,
}

struct Member {
    server: ServerProcess,
    /// How often the member was replaced. It is part of the name.
    generation: u32,
    /// Whether it has not joined the cluster yet.
    joins: bool,
    /// Whether it was asked to stop and has not exited yet.
    stops: bool,
}

impl Members {
    /// A cluster that is not yet started.
    pub(crate) fn new(count: usize) -> Self {
        let server = |index| ServerProcess::metastore(FLAGS).named(&name(index, 0));
        let mut cluster = Cluster {
            members: (0..count).map(server).collect(),
        };
        let peers: Vec<_> = cluster
            .members
            .iter()
            .map(ServerProcess::peer_address)
            .collect();
        let links = Links::open(&peers);
        for (index, server) in cluster.members.iter_mut().enumerate() {
            server.advertise_peer_url(&format!("http://{}", links.address(index)));
        }
        cluster.set_initial_clusters("new");
        let member = |server| {
            RefCell::new(Member {
                server,
                generation: 0,
                joins: false,
                stops: false,
            })
        };
        let members = cluster.members.into_iter().map(member).collect();
        Self { members, links }
    }

    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// The client address of a member.
    pub(crate) fn client_address(&self, index: usize) -> SocketAddr {
        self.server(index).client_address()
    }

    /// The current name of a member.
    pub(crate) fn name(&self, index: usize) -> String {
        self.server(index).name().to_owned()
    }

    /// The peer URL that a member advertises.
    pub(crate) fn peer_url(&self, index: usize) -> String {
        self.server(index).peer_url()
    }

    /// Starts a member, unless it is running.
    pub(crate) fn start(&self, index: usize) {
        let mut server = self.server(index);
        if !server.is_started() {
            server.spawn();
            self.links.set_pid(index, server.pid().cast_unsigned());
        }
    }

    /// Sends SIGKILL, if it is running.
    pub(crate) fn kill(&self, index: usize) {
        let mut server = self.server(index);
        if server.is_started() {
            server.kill();
        }
    }

    /// Sends SIGTERM and waits until it exits. An error describes a timeout.
    pub(crate) async fn stop(&self, index: usize) -> Result<(), String> {
        self.signal(index, libc::SIGTERM);
        // While the member stops, `crashed` must not mistake its exit for a crash.
        self.members[index].borrow_mut().stops = true;
        let deadline = Instant::now() + STOP_LIMIT;
        let is_running = || {
            let mut server = self.server(index);
            server.is_started() && server.is_running()
        };
        while is_running() && Instant::now() <= deadline {
            sleep(Duration::from_millis(5)).await;
        }
        let hangs = is_running();
        self.kill(index);
        self.members[index].borrow_mut().stops = false;
        match hangs {
            true => Err(format!("{index} did not stop within {STOP_LIMIT:?}")),
            false => Ok(()),
        }
    }

    /// Sends SIGSTOP, if it is running.
    pub(crate) fn pause(&self, index: usize) {
        self.signal(index, libc::SIGSTOP);
    }

    /// Sends SIGCONT, if it is running.
    pub(crate) fn resume(&self, index: usize) {
        self.signal(index, libc::SIGCONT);
    }

    /// Replaces a member by a new one with an empty disk, which is not yet started. `others` are the names and URLs
    /// of the members that it joins.
    pub(crate) fn replace(&self, index: usize, others: &[(String, String)]) {
        self.kill(index);
        let mut member = self.members[index].borrow_mut();
        let _ = fs::remove_dir_all(member.server.data_dir());
        member.generation += 1;
        member.joins = true;
        let own = (name(index, member.generation), member.server.peer_url());
        let all = others.iter().chain([&own]);
        let all: Vec<String> = all.map(|(name, url)| format!("{name}={url}")).collect();
        member.server.set_name(&own.0);
        member.server.set_cluster(&all.join(","), "existing");
    }

    /// Marks a member as joined.
    pub(crate) fn joined(&self, index: usize) {
        self.members[index].borrow_mut().joins = false;
    }

    /// The members that exited unexpectedly, with the end of their stderr. A new member that reaches no other exits
    /// by design, and has to be started again.
    pub(crate) fn crashed(&self) -> Vec<String> {
        let mut crashed = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            let mut member = member.borrow_mut();
            if !member.stops
                && let Some(exit) = member.server.reap()
                && !(member.joins && member.server.stderr().contains(REACHES_NOBODY))
            {
                crashed.push(format!("{index}: {exit}"));
            }
        }
        crashed
    }

    /// Keeps the logs and data of the members; returns their folders.
    pub(crate) fn keep(&self) -> Vec<PathBuf> {
        let keep = |index| self.server(index).keep().to_owned();
        (0..self.count()).map(keep).collect()
    }

    pub(crate) fn data_dir(&self, index: usize) -> PathBuf {
        self.server(index).data_dir()
    }

    /// What the last process of a member has logged.
    pub(crate) fn log(&self, index: usize) -> String {
        self.server(index).stderr()
    }

    fn server(&self, index: usize) -> RefMut<'_, ServerProcess> {
        RefMut::map(self.members[index].borrow_mut(), |it| &mut it.server)
    }

    fn signal(&self, index: usize, signal: i32) {
        let server = self.server(index);
        if server.is_started() {
            server.signal(signal);
        }
    }
}

fn name(index: usize, generation: u32) -> String {
    format!("m{index}g{generation}")
}

const FLAGS: &[&str] = &["--initial-cluster-token=chaos", "--snapshot-count=500"];
const STOP_LIMIT: Duration = Duration::from_secs(20);
/// The error of a new member that cannot reach the cluster.
const REACHES_NOBODY: &str = "cannot fetch cluster info from peer urls";
