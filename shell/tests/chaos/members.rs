//! The members of a cluster as processes behind proxies.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use metastore_test_support::etcd_programs::clean_command;
use metastore_test_support::server_process::{
    free_addresses, kill_with_parent_thread, program_under_test, spawn,
};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::links::Links;

/// The members by their index. Each may be running or not.
pub(crate) struct Members {
    program: PathBuf,
    folder: TempDir,
    kept: Cell<bool>,
    members: Vec<RefCell<Member>>,
    pub(crate) links: Links,
}

struct Member {
    client: SocketAddr,
    peer: SocketAddr,
    /// Number of replacements. It is part of the name and of the data directory.
    generation: u32,
    /// `--initial-cluster` of the current generation, and whether the cluster already existed.
    initial_cluster: String,
    existing: bool,
    /// Whether it has not joined the cluster yet.
    joins: bool,
    starts: u32,
    child: Option<Child>,
    paused: bool,
}

impl Members {
    /// A cluster that is not yet started.
    pub(crate) fn new(count: usize) -> Self {
        let addresses = free_addresses(2 * count);
        let peers = &addresses[count..];
        let links = Links::open(peers);
        let initial_cluster: Vec<String> = (0..count)
            .map(|index| format!("{}=http://{}", name(index, 0), links.address(index)))
            .collect();
        let member = |index: usize| {
            RefCell::new(Member {
                client: addresses[index],
                peer: peers[index],
                generation: 0,
                initial_cluster: initial_cluster.join(","),
                existing: false,
                joins: false,
                starts: 0,
                child: None,
                paused: false,
            })
        };
        Self {
            program: program_under_test(),
            folder: TempDir::new().expect("a temporary folder"),
            kept: Cell::new(false),
            members: (0..count).map(member).collect(),
            links,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// The client address of a member.
    pub(crate) fn client_address(&self, index: usize) -> SocketAddr {
        self.members[index].borrow().client
    }

    /// The current name of a member.
    pub(crate) fn name(&self, index: usize) -> String {
        name(index, self.members[index].borrow().generation)
    }

    /// The peer URL that a member advertises.
    pub(crate) fn peer_url(&self, index: usize) -> String {
        format!("http://{}", self.links.address(index))
    }

    /// Starts a member, unless it is running.
    pub(crate) fn start(&self, index: usize) {
        let mut member = self.members[index].borrow_mut();
        if member.child.is_some() {
            return;
        }
        member.starts += 1;
        let data = self.data(index, member.generation);
        let stderr = self
            .folder
            .path()
            .join(format!("stderr.{index}.{}", member.starts));
        let state = if member.existing { "existing" } else { "new" };
        let (client, peer) = (member.client, member.peer);
        let mut command = clean_command(&self.program);
        command
            .arg(format!("--name={}", name(index, member.generation)))
            .arg(format!("--data-dir={}", data.display()))
            .arg(format!("--listen-client-urls=http://{client}"))
            .arg(format!("--advertise-client-urls=http://{client}"))
            .arg(format!("--listen-peer-urls=http://{peer}"))
            .arg(format!(
                "--initial-advertise-peer-urls={}",
                self.peer_url(index)
            ))
            .arg(format!("--initial-cluster={}", member.initial_cluster))
            .arg(format!("--initial-cluster-state={state}"))
            .arg("--initial-cluster-token=chaos")
            .arg("--snapshot-count=500")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(stderr).expect("a file for stderr"));
        kill_with_parent_thread(&mut command);
        let child = spawn(&mut command);
        let child = child.unwrap_or_else(|error| panic!("{}: {error}", self.program.display()));
        self.links.set_pid(index, child.id());
        member.child = Some(child);
        member.paused = false;
    }

    /// Sends SIGKILL, if it is running.
    pub(crate) fn kill(&self, index: usize) {
        let mut member = self.members[index].borrow_mut();
        if let Some(mut child) = member.child.take() {
            child.kill().expect("the child can be killed");
            child.wait().expect("the child can be awaited");
        }
    }

    /// Sends SIGTERM and waits until it exits. An error describes a timeout.
    pub(crate) async fn stop(&self, index: usize) -> Result<(), String> {
        let child = self.members[index].borrow_mut().child.take();
        let Some(mut child) = child else {
            return Ok(());
        };
        signal(&child, libc::SIGTERM);
        let deadline = Instant::now() + STOP_LIMIT;
        while child.try_wait().expect("the child can be asked").is_none() {
            if Instant::now() > deadline {
                child.kill().expect("the child can be killed");
                child.wait().expect("the child can be awaited");
                return Err(format!("{index} did not stop within {STOP_LIMIT:?}"));
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Sends SIGSTOP, if it is running.
    pub(crate) fn pause(&self, index: usize) {
        let mut member = self.members[index].borrow_mut();
        if let Some(child) = &member.child {
            signal(child, libc::SIGSTOP);
            member.paused = true;
        }
    }

    /// Sends SIGCONT, if it was paused.
    pub(crate) fn go_on(&self, index: usize) {
        let mut member = self.members[index].borrow_mut();
        if let (Some(child), true) = (&member.child, member.paused) {
            signal(child, libc::SIGCONT);
            member.paused = false;
        }
    }

    /// Replaces a member by a new one with an empty disk, which is not yet started. `others` are the names and URLs
    /// of the members that it joins.
    pub(crate) fn replace(&self, index: usize, others: &[(String, String)]) {
        self.kill(index);
        let mut member = self.members[index].borrow_mut();
        let _ = fs::remove_dir_all(self.data(index, member.generation));
        member.generation += 1;
        member.existing = true;
        member.joins = true;
        let own = (name(index, member.generation), self.peer_url(index));
        let all = others.iter().chain([&own]);
        let all: Vec<String> = all.map(|(name, url)| format!("{name}={url}")).collect();
        member.initial_cluster = all.join(",");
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
            let Some(child) = &mut member.child else {
                continue;
            };
            if let Some(status) = child.try_wait().expect("the child can be asked") {
                member.child = None;
                let stderr = format!("stderr.{index}.{}", member.starts);
                let text = fs::read_to_string(self.folder.path().join(stderr));
                let text = text.unwrap_or_default();
                if member.joins && text.contains(REACHES_NOBODY) {
                    continue;
                }
                let lines: Vec<&str> = text.lines().rev().take(LINES_SHOWN).collect();
                let lines: Vec<&str> = lines.into_iter().rev().collect();
                crashed.push(format!(
                    "{index} ended with {status}:\n{}",
                    lines.join("\n")
                ));
            }
        }
        crashed
    }

    /// Keeps the logs and data of the members; returns their folder.
    pub(crate) fn keep(&self) -> PathBuf {
        self.kept.set(true);
        self.folder.path().to_owned()
    }

    fn data(&self, index: usize, generation: u32) -> PathBuf {
        self.folder.path().join(name(index, generation))
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for index in 0..self.count() {
            self.kill(index);
        }
        self.folder.disable_cleanup(self.kept.get());
    }
}

fn name(index: usize, generation: u32) -> String {
    format!("m{index}g{generation}")
}

fn signal(child: &Child, signal: i32) {
    let pid = i32::try_from(child.id()).expect("a pid is small");
    // SAFETY: sends a signal to a child that has not been awaited, so the pid is still its own.
    let sent = unsafe { libc::kill(pid, signal) };
    assert_eq!(sent, 0, "the child can be signalled");
}

const STOP_LIMIT: Duration = Duration::from_secs(20);
const LINES_SHOWN: usize = 30;
/// The error of a new member that cannot reach the cluster.
const REACHES_NOBODY: &str = "cannot fetch cluster info from peer urls";
