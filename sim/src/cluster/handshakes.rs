//! The handshakes between members. A handshake carries the id of the sender's data directory, and the ids that the
//! sender knows for the other members.
//!
//! A server sends a handshake on each connection. Here one precedes the first message between two processes. Unlike a
//! server, the simulator rejects no handshake, so the core alone has to keep a wiped member out.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use metastore_checkers::Failure;
use metastore_core::config::MemberConfig;
use metastore_core::member::{Input, InputBatch};
use metastore_core::raft::PeerMessage;
use metastore_core::storage::directories::Directories;

use super::{Cluster, Process};
use crate::story::event::Kind;

/// The directory ids that members send in their handshakes, and the members that were refused.
#[derive(Default)]
pub(crate) struct Handshakes {
    /// The handshake data of each member's newest process.
    senders: RefCell<BTreeMap<u64, Sender>>,
    /// By receiver and sender: the incarnations of both at their last handshake.
    done: RefCell<BTreeMap<(u64, u64), (u32, u32)>>,
    /// The members whose disks were wiped.
    pub(super) wiped: RefCell<BTreeSet<u64>>,
    /// The wiped members that have found out that they were wiped.
    refused: RefCell<BTreeSet<u64>>,
}

struct Sender {
    incarnation: u32,
    directory: u64,
    known: Directories,
    version: u32,
}

impl Handshakes {
    /// Registers a process that is starting.
    pub(super) fn start(&self, config: &MemberConfig, incarnation: u32) {
        let sender = Sender {
            incarnation,
            directory: config.directory_id,
            known: Directories::new(),
            version: config.version,
        };
        self.senders.borrow_mut().insert(config.id, sender);
    }

    pub(super) fn set_known(&self, id: u64, known: &Directories) {
        if let Some(sender) = self.senders.borrow_mut().get_mut(&id) {
            sender.known.clone_from(known);
        }
    }

    /// Makes the next message from `from` to `to` follow a new handshake.
    pub(crate) fn forget(&self, from: u64, to: u64) {
        self.done.borrow_mut().remove(&(to, from));
    }

    /// Adds a message to the inputs of its receiver, after a handshake if it needs one.
    pub(super) fn receive(
        &self,
        to: &Process,
        from: u64,
        message: PeerMessage,
        batch: &mut InputBatch,
    ) {
        let senders = self.senders.borrow();
        // A sender that is no member makes up a directory.
        let directory = senders.get(&from).map_or(from, |it| it.directory);
        self.connect(to, from, batch);
        batch.push(Input::Peer {
            from,
            directory,
            message,
        });
    }

    /// Adds a handshake, unless these two processes have had one.
    fn connect(&self, to: &Process, from: u64, batch: &mut InputBatch) {
        if let Some(sender) = self.senders.borrow().get(&from) {
            let incarnations = (to.incarnation, sender.incarnation);
            if self.done.borrow_mut().insert((to.id, from), incarnations) != Some(incarnations) {
                batch.push(Input::Handshake {
                    from,
                    directory: sender.directory,
                    known: sender.known.clone(),
                    version: sender.version,
                });
            }
        }
    }

    /// Whether a wiped member has stopped because its peers know it by a different directory id.
    pub(crate) fn is_refused(&self, id: u64) -> bool {
        self.refused.borrow().contains(&id)
    }
}

impl Cluster {
    /// Servers connect to all members, even if they have nothing to send. That matters only to a process that waits for their versions.
    pub(super) fn connect_idle_peers(&self, to: &Process, batch: &mut InputBatch) {
        let view = to.published.borrow();
        if !(1..to.version).contains(&view.cluster.version) {
            return;
        }
        for from in view.members.iter().map(|it| it.id) {
            if from != to.id
                && self.process(from).is_some()
                && self.network.borrow().is_open((from, to.id))
            {
                self.handshakes.connect(to, from, batch);
            }
        }
    }

    /// Checks a member that has stopped because it previously had a different data directory.
    pub(super) fn lost_directory(&self, id: u64) {
        let words = format_args!("m{id} learns that it had another data directory, and stops");
        self.trace.tell(id, Kind::Left, words);
        self.handshakes.refused.borrow_mut().insert(id);
        if !self.handshakes.wiped.borrow().contains(&id) {
            let details = format!("m{id} is refused, and it has always had this disk");
            self.fail(Failure::new("lost-disk", details));
        }
    }
}
