//! Read-only access to a member's internals, for tests, the simulator and the flight recorder.

use std::cell::Ref;

use super::Member;
use crate::raft::metrics;
use crate::raft::state_machine::StateMachineData;
use crate::raft::types::{Entry, LogId, StoredMembership};

impl Member {
    pub(crate) fn state_machine(&self) -> Ref<'_, StateMachineData> {
        self.cx.state_machine.borrow()
    }

    /// The entries in the log that are not applied yet.
    pub(crate) fn unapplied_entries(&self) -> Vec<Entry> {
        let next = self.state_machine().applied().map_or(0, |it| it + 1);
        self.cx.log.entries_from(next)
    }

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
