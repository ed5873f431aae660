//! Access to a member's internals, for the tests and the simulator.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::cluster::attributes::AttributePublisher;
use super::requests::membership_change::remaining_members;
use super::{Member, Stop, Timer};
use crate::api::command::Command;
use crate::config::MemberConfig;
use crate::raft::Raft;
use crate::raft::log_storage::LogStorage;
use crate::raft::metrics;
use crate::raft::network::Reply;
use crate::raft::outbox::SharedOutbox;
use crate::raft::state_machine::StateMachineData;
use crate::raft::types::{LogId, StoredMembership};

impl Member {
    /// Whether raft is in the leader state. A member can be the last known leader without being in that state.
    pub fn leads(&self) -> bool {
        metrics::leads(&self.cx.raft)
    }

    /// The log ids of the last applied membership and of the newest one in the log, which may not be committed. Cheap enough
    /// to call after each input.
    pub fn memberships_at(&self) -> (Option<LogId>, Option<LogId>) {
        let newest = *self.cx.newest_membership().log_id();
        let state_machine = self.cx.state_machine.borrow();
        (*state_machine.membership.log_id(), newest)
    }

    /// The last applied membership, and the newest one in the log.
    pub fn memberships(&self) -> (StoredMembership, StoredMembership) {
        let newest = StoredMembership::clone(&self.cx.newest_membership());
        let state_machine = self.cx.state_machine.borrow();
        (state_machine.membership.clone(), newest)
    }

    /// The hash of the replicated state, see [`crate::state::State::hash`].
    pub fn state_hash(&self) -> u64 {
        self.cx.state_machine.borrow().state.hash()
    }

    /// Every field of the replicated state.
    #[cfg(feature = "simulation")]
    pub fn whole_state(&self) -> crate::state::whole::WholeState {
        self.cx.state_machine.borrow().state.whole()
    }

    /// Whether an entry that deletes many keys is being applied.
    pub fn is_deleting(&self) -> bool {
        self.cx.state_machine.borrow().is_deleting
    }

    /// The approximate size of the log entries in memory, in bytes.
    pub fn log_bytes(&self) -> usize {
        self.storage.log_compaction.log_bytes()
    }

    /// Whether some entries of the log are only in the WAL.
    pub fn has_unloaded_entries(&self) -> bool {
        self.cx.log.id_bytes() > 0
    }

    /// Checks the invariants of the replicated state.
    ///
    /// # Panics
    /// If one is broken.
    pub fn validate(&self) {
        self.cx.state_machine.borrow().state.validate();
    }
}

/// What only the member's own tests use, to look at one protocol or to reach a state that no input leads to.
#[doc(hidden)]
impl Member {
    pub fn config(&self) -> &MemberConfig {
        &self.cx.config
    }

    pub fn raft(&self) -> &Raft {
        &self.cx.raft
    }

    pub fn log(&self) -> &LogStorage {
        &self.cx.log
    }

    pub fn shared_state(&self) -> &Rc<RefCell<StateMachineData>> {
        &self.cx.state_machine
    }

    pub fn outbox(&self) -> &SharedOutbox {
        &self.cx.outbox
    }

    pub fn deadline_of(&self, timer: Timer) -> Option<Duration> {
        self.timers().into_iter().find(|it| it.0 == timer)?.1
    }

    pub fn proposal_counts(&self) -> (usize, usize) {
        self.requests.proposals.counts()
    }

    pub fn has_no_lock_calls(&self) -> bool {
        self.requests.lock_keys.is_idle()
    }

    pub fn is_receiving_snapshot(&self) -> bool {
        self.storage.snapshot_install.is_receiving()
    }

    pub fn keeps_log_for(&self, peer: u64) -> bool {
        self.storage.log_compaction.retained_for().contains(&peer)
    }

    pub fn can_list_members_after(&self, index: u64) -> bool {
        remaining_members(&self.cx, index).is_some()
    }

    pub fn directory_claim_of(&self, peer: u64) -> Option<Stop> {
        self.cluster.peer_directories.claim_of(&self.cx, peer)
    }

    pub fn config_mut(&mut self) -> &mut MemberConfig {
        &mut self.cx.config
    }

    pub fn set_released_bytes_min(&mut self, bytes: u64) {
        self.storage.eviction.released_bytes_min = bytes;
    }

    pub fn would_publish_attributes(&mut self, is_mute: bool) -> bool {
        let proposal = AttributePublisher::default().poll(&mut self.cx, is_mute, true);
        proposal.is_some()
    }

    pub fn send_snapshot_unasked(&self, to: u64) {
        self.storage.value_repair.send_snapshot(&self.cx, to);
    }

    pub fn inject_discovery_reply(&mut self, from: u64, reply: &Reply) {
        let discovery = &mut self.cluster.member_discovery;
        discovery.handle_reply(&self.cx, from, reply);
    }

    pub fn inject_serving_peer(&mut self, peer: u64) {
        self.stop_if_outgrown(peer, true);
    }

    pub fn inject_forwarded_proposal(
        &mut self,
        (from, call): (u64, u64),
        term: u64,
        proposal: (u64, Command),
    ) {
        let proposals = &mut self.requests.proposals;
        proposals.accept(&self.cx, from, call, term, proposal);
    }
}
