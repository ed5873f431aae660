//! Access to a member's internals, for the tests and the simulator.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use super::membership::attributes::AttributePublisher;
use super::requests::membership_change::remaining_members;
use super::{Kept, Member, Stop, Timer};
use crate::api::command::Command;
use crate::config::MemberConfig;
use crate::raft::Raft;
use crate::raft::log_storage::LogStorage;
use crate::raft::metrics;
use crate::raft::network::Reply;
use crate::raft::outbox::SharedOutbox;
use crate::raft::state_machine::StateMachineData;
use crate::raft::types::{LogId, StoredMembership};

/// The internals of the member that `M` refers to. The server has no use for them.
#[derive(Clone, Copy)]
pub struct Inspect<M>(M);

impl Member {
    /// Its internals.
    pub fn inspect(&self) -> Inspect<&Self> {
        Inspect(self)
    }

    #[doc(hidden)]
    pub fn inspect_mut(&mut self) -> Inspect<&mut Self> {
        Inspect(self)
    }
}

impl Inspect<&Member> {
    /// Whether raft is in the leader state. A member can be the last known leader without being in that state.
    pub fn leads(self) -> bool {
        metrics::leads(&self.0.cx.raft)
    }

    /// The log ids of the last applied membership and of the newest one in the log, which may not be committed. Cheap enough
    /// to call after each input.
    pub fn memberships_at(self) -> (Option<LogId>, Option<LogId>) {
        let newest = *self.0.cx.newest_membership().log_id();
        let state_machine = self.0.cx.state_machine.borrow();
        (*state_machine.membership.log_id(), newest)
    }

    /// The last applied membership, and the newest one in the log.
    pub fn memberships(self) -> (StoredMembership, StoredMembership) {
        let newest = StoredMembership::clone(&self.0.cx.newest_membership());
        let state_machine = self.0.cx.state_machine.borrow();
        (state_machine.membership.clone(), newest)
    }

    /// The hash of the replicated state, see [`crate::state::State::hash`].
    pub fn state_hash(self) -> u64 {
        self.0.cx.state_machine.borrow().state.hash()
    }

    /// Every field of the replicated state.
    #[cfg(feature = "simulation")]
    pub fn whole_state(self) -> crate::state::whole::WholeState {
        self.0.cx.state_machine.borrow().state.whole()
    }

    /// Whether an entry that deletes many keys is being applied.
    pub fn is_deleting(self) -> bool {
        self.0.cx.state_machine.borrow().is_deleting
    }

    /// The approximate size of the log entries in memory, in bytes.
    pub fn log_bytes(self) -> usize {
        self.0.storage.log_compaction.log_bytes()
    }

    /// Whether some entries of the log are only in the WAL.
    pub fn has_unloaded_entries(self) -> bool {
        self.0.cx.log.id_bytes() > 0
    }

    /// Lists all per-member state that this member holds outside the log and the replicated state.
    pub fn kept(self) -> Kept {
        let cx = &self.0.cx;
        let mut kept = Kept {
            entries: Vec::new(),
            replicated_to: metrics::replicated_to(&cx.raft),
        };
        kept.add("the time of a heartbeat", metrics::heartbeats_to(&cx.raft));
        kept.add("a pending call", cx.outbox.borrow().called());
        kept.add(
            "entries for a snapshot",
            self.0.storage.log_compaction.retained_for(),
        );
        kept.add("numbers of requests", cx.request_numbers.senders());
        kept.add("lease responses", cx.lease_responses.keys().copied());
        self.0.requests.proposals.list_kept(&mut kept);
        self.0.requests.read_index.list_kept(&mut kept);
        self.0.requests.lease_requests.list_kept(&mut kept);
        self.0.requests.membership_changes.list_kept(&mut kept);
        self.0.leadership.leader_transfer.list_kept(&mut kept);
        self.0.leadership.check_quorum.list_kept(&mut kept);
        self.0.membership.member_discovery.list_kept(&mut kept);
        self.0.membership.peer_directories.list_kept(&mut kept);
        self.0.integrity.corruption_check.list_kept(&mut kept);
        kept
    }

    /// Whether this is a member that votes, or a learner, as far as it has applied the log.
    pub fn has_finished_joining(self) -> bool {
        self.0.cx.has_finished_joining()
    }

    /// Checks the invariants of the replicated state.
    ///
    /// # Panics
    /// If one is broken.
    pub fn validate(self) {
        self.0.cx.state_machine.borrow().state.validate();
    }
}

/// What only the member's own tests use, to look at one protocol or to reach a state that no input leads to.
#[doc(hidden)]
impl<'a> Inspect<&'a Member> {
    pub fn config(self) -> &'a MemberConfig {
        &self.0.cx.config
    }

    pub fn raft(self) -> &'a Raft {
        &self.0.cx.raft
    }

    pub fn log(self) -> &'a LogStorage {
        &self.0.cx.log
    }

    pub fn shared_state(self) -> &'a Rc<RefCell<StateMachineData>> {
        &self.0.cx.state_machine
    }

    pub fn outbox(self) -> &'a SharedOutbox {
        &self.0.cx.outbox
    }

    pub fn deadline_of(self, timer: Timer) -> Option<Duration> {
        self.0.timers().into_iter().find(|it| it.0 == timer)?.1
    }

    pub fn proposal_counts(self) -> (usize, usize) {
        self.0.requests.proposals.counts()
    }

    pub fn has_no_lock_calls(self) -> bool {
        self.0.requests.lock_keys.is_idle()
    }

    pub fn is_receiving_snapshot(self) -> bool {
        self.0.storage.snapshot_install.is_receiving()
    }

    pub fn keeps_log_for(self, peer: u64) -> bool {
        self.0.storage.log_compaction.retained_for().contains(&peer)
    }

    pub fn can_list_members_after(self, index: u64) -> bool {
        remaining_members(&self.0.cx, index).is_some()
    }

    pub fn send_snapshot_unasked(self, to: u64) {
        self.0.integrity.value_repair.send_snapshot(&self.0.cx, to);
    }

    pub fn directory_claim_of(self, peer: u64) -> Option<Stop> {
        let directories = &self.0.membership.peer_directories;
        directories.check_claim(&self.0.cx, peer, true).err()
    }
}

#[doc(hidden)]
impl<'a> Inspect<&'a mut Member> {
    pub fn config_mut(self) -> &'a mut MemberConfig {
        &mut self.0.cx.config
    }

    pub fn set_released_bytes_min(self, bytes: u64) {
        self.0.storage.eviction.released_bytes_min = bytes;
    }

    pub fn would_publish_attributes(self, is_mute: bool) -> bool {
        let proposal = AttributePublisher::default().poll(&mut self.0.cx, is_mute, true);
        proposal.is_some()
    }

    pub fn inject_discovery_reply(self, from: u64, reply: &Reply) {
        let discovery = &mut self.0.membership.member_discovery;
        discovery.handle_reply(&self.0.cx, from, reply);
    }

    pub fn inject_forwarded_proposal(
        self,
        (from, call): (u64, u64),
        term: u64,
        proposal: (u64, Command),
    ) {
        let proposals = &mut self.0.requests.proposals;
        proposals.accept(&self.0.cx, from, call, term, proposal);
    }
}
