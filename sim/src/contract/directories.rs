//! A member learns the data directory ids of its peers, and stores each before it acts on that peer's messages.

use std::sync::Arc;

use metastore_core::member::{DirectoryCheck, Input, Member, Output, Recovered};
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::storage::directories::Directories;

use super::{Monitor, Step, Verdict};

#[derive(Default)]
pub(super) struct PeerDirectories {
    /// What the member has told its caller to check in handshakes.
    announced: Arc<DirectoryCheck>,
    /// What it has last given to its disk, and the writes that are not durable yet with their tickets.
    written: Directories,
    unsynced: Vec<(Option<u64>, Directories)>,
    durable: Directories,
    /// The members whose ids the input of this step has named.
    named: Vec<u64>,
    /// The sender of this step's message, if its id is not durable.
    unsaved_sender: Option<u64>,
}

impl PeerDirectories {
    pub(super) fn new(recovered: &Recovered) -> Self {
        Self {
            written: recovered.directories.clone(),
            durable: recovered.directories.clone(),
            ..Self::default()
        }
    }
}

impl Monitor for PeerDirectories {
    fn input(&mut self, step: &Step<'_>, input: &Input) {
        (self.named, self.unsaved_sender) = (Vec::new(), None);
        match input {
            Input::Written { up_to, .. } => {
                for (_, directories) in self.unsynced.extract_if(.., |it| it.0 <= Some(*up_to)) {
                    self.durable = directories;
                }
            }
            Input::Handshake {
                from,
                directory: directory @ 1..,
                known,
                ..
            } if is_peer(step, *from)
                && self
                    .announced
                    .known
                    .get(from)
                    .is_none_or(|it| it == directory) =>
            {
                self.named
                    .extend(known.keys().chain([from]).filter(|id| is_peer(step, **id)));
            }
            Input::Peer {
                from,
                directory: 1..,
                ..
            } if !self.durable.contains_key(from) && is_peer(step, *from) => {
                (self.named, self.unsaved_sender) = (vec![*from], Some(*from));
            }
            _ => {}
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        match output {
            Output::Directories(check) => {
                let is_valid =
                    |(id, directory): (&u64, &u64)| *id != step.config.id && *directory != 0;
                ensure!(check.known.iter().all(is_valid), "it announces {check:?}");
                self.announced = Arc::clone(check);
            }
            Output::Disk(DiskOp::Directories(directories)) => {
                ensure!(
                    *directories != self.written,
                    "it writes the same directory ids again"
                );
                self.written.clone_from(directories);
                self.unsynced.push((None, directories.clone()));
            }
            Output::Disk(DiskOp::Write { ticket, .. }) => {
                if let Some(last) = self.unsynced.last_mut() {
                    last.0.get_or_insert(*ticket);
                }
            }
            Output::Publish(new) if new.leader.is_some() && new.leader != step.published.leader => {
                ensure!(
                    new.leader != self.unsaved_sender,
                    "it follows {:?} before that member's directory id is durable",
                    new.leader
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, _: &Member) -> Verdict {
        let known = &self.announced.known;
        ensure!(
            *known == self.written,
            "it announces the directory ids {known:?}, but has written {:?}",
            self.written
        );
        for id in self.named.iter().filter(|id| is_peer(step, **id)) {
            ensure!(
                known.contains_key(id),
                "it ignores the directory id of m{id}"
            );
        }
        Ok(())
    }
}

/// Whether the member keeps a directory id for `id`.
fn is_peer(step: &Step<'_>, id: u64) -> bool {
    id != step.config.id && step.published.members.iter().any(|it| it.id == id)
}
