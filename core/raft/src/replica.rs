//! A state machine without raft, for the simulator.

use super::state_machine::StateMachineData;
use super::types::{Entry, StoredMembership, command_of};
use metastore_store::api::error::ApplyError;
use metastore_store::api::response::CommandResponse;
use metastore_store::state::State;

/// A replica that applies every committed entry in one step, and never restarts or installs a snapshot. Every member
/// must have the same state as this replica at the same index.
pub struct Replica(StateMachineData);

impl Default for Replica {
    fn default() -> Self {
        Self(StateMachineData::new())
    }
}

impl Replica {
    /// Applies the next entry. Returns the result of its command, if it has one.
    ///
    /// # Panics
    /// If the entry does not follow the last one.
    pub fn apply(&mut self, entry: &Entry) -> Option<Result<CommandResponse, ApplyError>> {
        let Some(command) = command_of(entry) else {
            self.0
                .apply_offline(entry)
                .expect("only commands read values");
            return None;
        };
        let result = self.0.state.apply(entry.log_id.index(), command);
        self.0.state.remove_compacted(usize::MAX);
        Some(result)
    }

    /// The state after the last entry.
    pub fn state(&self) -> &State {
        &self.0.state
    }

    /// The last membership that was applied.
    pub fn membership(&self) -> &StoredMembership {
        &self.0.membership
    }
}
