//! A member that joins the cluster of a server as soon as a test has added it to that cluster.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use metastore_launcher::initial_cluster;

use super::server::{LOG, Server, member_in};
use crate::command::Failure;

/// A member that is restarted whenever it exits, which it does until the cluster knows it. Dropping it kills it.
pub(super) struct Joiner {
    peer_url: String,
    /// The thread that restarts the member. It stops when the sender is dropped.
    starter: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Joiner {
    /// Keeps starting `program` with its data in `folder`, which is emptied first.
    pub(super) fn start(program: &Path, folder: &Path, server: &Server) -> Result<Self, Failure> {
        let mut member = member_in(program, "four", folder)?;
        member.initial_cluster = Some(initial_cluster([&server.member, &member]));
        member.initial_cluster_state = "existing";
        let (peer_url, log) = (member.peer_url(), folder.join(LOG));
        let (stop, stopped) = mpsc::channel();
        let starter = thread::spawn(move || {
            // If the member cannot be started, the test that needs it fails.
            let mut process = member.start(&log);
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if !process.as_mut().is_ok_and(|it| it.check_running().is_ok()) {
                    process = member.start(&log);
                }
            }
        });
        Ok(Self {
            peer_url,
            starter: Some((stop, starter)),
        })
    }

    /// The URL at which the other members reach this one.
    pub(super) fn peer_url(&self) -> String {
        self.peer_url.clone()
    }
}

impl Drop for Joiner {
    fn drop(&mut self) {
        if let Some((stop, starter)) = self.starter.take() {
            drop(stop);
            starter.join().expect("starting a member does not panic");
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
