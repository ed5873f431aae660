//! A second account of what the peers have acknowledged, with which a leader checks raft's commits.
//!
//! openraft decides what is committed. This module sees the same replies on their way in, and asserts before each view that
//! a quorum has made its last entry durable. No response to a client precedes that view.

use std::collections::BTreeMap;

use metastore_store::quorum::is_quorum;
use openraft::EntryPayload;

use super::log_storage::LogStorage;
use super::state_machine::StateMachineData;

/// The highest index that each peer has acknowledged to this process. It is never lowered, so it may overrate a peer after a
/// change of the leader. The assertion can therefore miss a fault, but never fails without one.
#[derive(Default)]
pub struct Acknowledgements(BTreeMap<u64, u64>);

impl Acknowledgements {
    /// Records that a peer has said that its log is durable up to `index`.
    pub(super) fn record(&mut self, peer: u64, index: u64) {
        let highest = self.0.entry(peer).or_default();
        *highest = index.max(*highest);
    }

    /// Asserts that a quorum has the last applied entry, if this process has appended it as the leader with the id `own`.
    pub fn assert_quorum(&self, own: u64, log: &LogStorage, data: &StateMachineData) {
        let Some(applied) = data.last_applied.filter(|it| log.has_led(own, *it)) else {
            return;
        };
        let has_it = |id: u64| match id == own {
            true => !log.is_unsynced(applied),
            false => self.0.get(&id).is_some_and(|it| *it >= applied.index()),
        };
        let voter_sets = data.membership.membership().get_joint_config();
        // A membership takes effect when it is appended, so the voters of a later one may have committed the entry.
        let has_later_membership = || {
            let later = log.entries_from(applied.index() + 1);
            later
                .iter()
                .any(|it| matches!(it.payload, EntryPayload::Membership(_)))
        };
        assert!(
            is_quorum(voter_sets, has_it) || has_later_membership(),
            "a leader shows an entry only after a quorum's fsync"
        );
    }
}
