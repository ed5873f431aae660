//! Data directory ids, which keep a member that has lost its data from rejoining under its old identity.
//!
//! Such a member has forgotten its votes and the entries that it acknowledged. If it voted again, it could elect a
//! leader that lacks committed entries. Every data directory therefore has a random id, which the member sends in each
//! handshake, and members reject a peer whose id has changed. Nothing here depends on a timeout.
//!
//! A member learns a peer's directory id from three sources:
//!
//! - The peer's own handshake. The peer's messages are held until the id is durable, so a member that has counted a
//!   vote or an acknowledgement always remembers which directory it came from.
//! - The handshakes of other peers, which list all ids that they know.
//! - The attributes in the replicated state. Only this source can replace an id that is already known.
//!
//! A member stops if a member's handshake or the replicated state has a different id for its own directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::member_discovery::is_removed;
use crate::member::context::Context;
use crate::member::kept::Kept;
use crate::member::{Output, Stop};
use crate::raft::{PeerMessage, metrics};
use crate::storage::directories::Directories;

/// Messages that are held for all peers together. Further ones count as lost.
const HELD_MAX: usize = 256;

/// Disputes that are kept before those of unknown senders are dropped. No real cluster has so many members.
const DISPUTES_MAX: usize = 64;

/// The data directory ids that a member expects from its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryCheck {
    /// The known directory ids of the peers. This member also lists them in its own handshakes.
    pub known: Directories,
}

impl DirectoryCheck {
    /// The id that is recorded for `member`, if it is not the one that this member has sent. It has then lost its data, and all
    /// its messages must be rejected.
    pub fn contradiction(&self, member: u64, directory: u64) -> Option<u64> {
        self.known
            .get(&member)
            .copied()
            .filter(|known| *known != directory)
    }
}

/// The directory ids of the peers, and the messages that are held until those ids are durable.
pub(crate) struct PeerDirectories {
    check: DirectoryCheck,
    /// The peers whose ids are not durable yet, each with the ticket of its write.
    unsaved: BTreeMap<u64, u64>,
    /// Their messages in the order of arrival, each with the sender and its directory.
    held: Vec<(u64, u64, PeerMessage)>,
    /// By peer: a member for which its last handshake listed another directory than the one known then. It stays if
    /// that peer's log replaces the known one.
    disputes: BTreeMap<u64, u64>,
    /// By sender that is no member: the other directory that its last handshake listed for this member.
    claims: BTreeMap<u64, u64>,
}

impl PeerDirectories {
    /// `saved` holds the ids recovered from this member's disk.
    pub(crate) fn new(cx: &mut Context, saved: Directories) -> Self {
        let this = Self {
            check: DirectoryCheck { known: saved },
            unsaved: BTreeMap::new(),
            held: Vec::new(),
            disputes: BTreeMap::new(),
            claims: BTreeMap::new(),
        };
        this.announce(cx);
        this
    }

    /// Handles a peer's handshake. `is_member` tells whether an id belongs to a known member.
    ///
    /// # Errors
    /// The reason for which this member must stop, if the peer has recorded a different directory id for it.
    pub(crate) fn handle_handshake(
        &mut self,
        cx: &mut Context,
        (from, directory): (u64, u64),
        listed: Directories,
        is_member: impl Fn(&Context, u64) -> bool,
    ) -> Result<(), Stop> {
        if from == cx.id || is_removed(cx, from) {
            return Ok(());
        }
        if self.check.contradiction(from, directory).is_some() {
            return Ok(());
        }
        if self.disputes.len() >= DISPUTES_MAX {
            self.disputes.retain(|id, _| is_member(cx, *id));
            self.claims.clear();
        }
        self.claims.remove(&from);
        if let Some(&known) = listed
            .get(&cx.id)
            .filter(|it| **it != cx.config.directory_id)
        {
            if is_member(cx, from) {
                let peer = Some(from);
                return Err(Stop::LostDirectory { known, peer });
            }
            self.claims.insert(from, known);
        }
        let differs = |(id, it): &(&u64, &u64)| self.check.contradiction(**id, **it).is_some();
        match listed.iter().find(differs) {
            Some((member, _)) => self.disputes.insert(from, *member),
            None => self.disputes.remove(&from),
        };
        if is_member(cx, from) {
            let mut known = self.check.known.clone();
            for (&id, &directory) in [(&from, &directory)].into_iter().chain(&listed) {
                if id != cx.id && is_member(cx, id) && !is_removed(cx, id) {
                    known.entry(id).or_insert(directory);
                }
            }
            self.save(cx, known);
        }
        Ok(())
    }

    /// Returns the message of a peer if it may be handled now. Otherwise it is held or dropped.
    pub(crate) fn admit(
        &mut self,
        cx: &mut Context,
        (from, directory): (u64, u64),
        message: PeerMessage,
        is_member: impl Fn(&Context, u64) -> bool,
    ) -> Option<PeerMessage> {
        if from == cx.id {
            return Some(message);
        }
        if self.check.contradiction(from, directory).is_some() {
            return None;
        }
        let is_new = !self.check.known.contains_key(&from);
        // Nothing that other senders say counts for a quorum.
        if is_new && is_member(cx, from) && !is_removed(cx, from) {
            let mut known = self.check.known.clone();
            known.insert(from, directory);
            self.save(cx, known);
        }
        if !self.unsaved.contains_key(&from) {
            // The id of a member's directory is durable by now, so its vote or acknowledgement may count.
            return Some(message);
        }
        if self.held.len() < HELD_MAX {
            self.held.push((from, directory, message));
        }
        None
    }

    /// Records that all writes up to ticket `up_to` are durable. Returns the held messages, which must be admitted
    /// again.
    pub(crate) fn handle_synced(&mut self, up_to: u64) -> Vec<(u64, u64, PeerMessage)> {
        if self.unsaved.is_empty() && self.held.is_empty() {
            return Vec::new();
        }
        self.unsaved.retain(|_, ticket| *ticket > up_to);
        std::mem::take(&mut self.held)
    }

    /// Adopts the directory ids from the replicated state.
    ///
    /// # Errors
    /// The reason for which this member must stop, if the state has a different directory id for it.
    pub(crate) fn handle_state(
        &mut self,
        cx: &mut Context,
        is_member: impl Fn(&Context, u64) -> bool,
    ) -> Result<(), Stop> {
        let data = cx.state_machine.borrow();
        // An entry of an earlier term may be followed by a forced new cluster, which resets the ids.
        let is_current = data.has_applied_term(cx.term());
        let mut known = self.check.known.clone();
        for (id, directory) in data.state.directories() {
            if id != cx.id && (is_current || !known.contains_key(&id)) {
                known.insert(id, directory);
            } else if id == cx.id && is_current && directory != cx.config.directory_id {
                let (known, peer) = (directory, None);
                return Err(Stop::LostDirectory { known, peer });
            }
        }
        // A sender may also be no member because the entry that added it was truncated.
        let stays = |id: u64| !is_removed(cx, id) && (!is_current || is_member(cx, id));
        known.retain(|id, _| stays(*id));
        self.disputes
            .retain(|peer, member| !is_removed(cx, *peer) && !is_removed(cx, *member));
        drop(data);
        self.save(cx, known);
        Ok(())
    }

    /// Stops the first member of a cluster that has grown, if it has lost its data and has bootstrapped again. It then knows
    /// no address to ask, so it has only the claim in the handshake of `sender`, which is no member.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(crate) fn check_claim(
        &self,
        cx: &Context,
        sender: u64,
        serves_with_this_member: bool,
    ) -> Result<(), Stop> {
        let Some(&known) = self.claims.get(&sender) else {
            return Ok(());
        };
        // An old volume makes the same claim against a reinstalled cluster. So a member that has had a key believes only a
        // sender whose cluster serves and lists it.
        let data = cx.state_machine.borrow();
        let is_unused = data.state.kv().revision() == 1 && data.has_applied_term(cx.term());
        match has_bootstrapped_alone(cx) && (is_unused || serves_with_this_member) {
            true => Err(Stop::LostDirectory {
                known,
                peer: Some(sender),
            }),
            false => Ok(()),
        }
    }

    /// A member for which `peer` and this member have recorded different directory ids. If there is one, either `peer`
    /// or this member has counted the votes of a member that lost its data.
    pub(crate) fn disputed_with(&self, peer: u64) -> Option<u64> {
        self.disputes.get(&peer).copied()
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("the id of a directory", self.check.known.keys().copied());
        kept.add("a held message", self.held.iter().map(|it| it.0));
    }

    /// Makes these the known directories, and writes them if they have changed.
    fn save(&mut self, cx: &mut Context, known: Directories) {
        if known == self.check.known {
            return;
        }
        let ticket = cx.outbox.borrow_mut().write_directories(known.clone());
        let is_new = |(id, it): &(&u64, &u64)| self.check.known.get(id) != Some(it);
        let new = known.iter().filter(is_new);
        self.unsaved.extend(new.map(|(id, _)| (*id, ticket)));
        self.check.known = known;
        self.announce(cx);
    }

    fn announce(&self, cx: &mut Context) {
        cx.output(Output::Directories(Arc::new(self.check.clone())));
    }
}

/// Whether this member has been the only one since its first start. If the cluster that it once bootstrapped has grown,
/// and it has lost its data, it does not know the members that can tell it so.
fn has_bootstrapped_alone(cx: &Context) -> bool {
    let membership = cx.newest_membership();
    let is_first = |index| index <= crate::raft::RESTORED_INDEX;
    metrics::is_only_voter(&membership, cx.id)
        && membership.log_id().is_some_and(|id| is_first(id.index()))
}
