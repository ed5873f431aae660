//! Checks that at the same applied index, all members have the same hash of the keys and the same hash of the full
//! replicated state, including after restarts.
//!
//! Computing a hash reads everything that a view retains, so it is done only where it can prove something new: at the
//! first view of a process, at a new compact revision, and at regular intervals of entries. In between, every change is
//! compared with the revision history.
//!
//! The full state also includes the leases with their recorded remaining TTLs, the members and the removed members.
//! Views do not contain these, so the hash comes from the member itself. It is taken once more when a process exits, to
//! be compared with the state after the restart.

use std::collections::BTreeMap;

use metastore_core::state::published::Published;

use super::Failure;
use super::monotonic::LastPublished;

/// All hashes so far.
#[derive(Default)]
pub struct StateHashes {
    /// Hashes of the keys, by revision and compact revision.
    by_revision: BTreeMap<(i64, i64), u32>,
    /// Hashes of the keys, by applied index.
    by_index: BTreeMap<u64, u32>,
    /// Hashes of the full state, by applied index.
    full_state: BTreeMap<u64, u64>,
}

/// The index at which the full state of a process was last checked.
#[derive(Debug, Clone, Copy, Default)]
pub struct LastChecked(Option<u64>);

/// Entries between two hashes. Members tend to publish the same indexes, those at the end of the leader's batches.
const ENTRIES: u64 = 32;

impl StateHashes {
    /// Forgets all hashes.
    pub fn forget(&mut self) {
        *self = Self::default();
    }

    /// Compares the hash of a published view with earlier hashes, if a comparison is due. `before` is the previous
    /// publication of the same process.
    pub fn compare(
        &mut self,
        before: &LastPublished,
        published: &Published,
    ) -> Result<(), Failure> {
        let view = &published.view;
        let due = !before.any
            || view.compact_revision() != before.compact_revision
            || published.applied / ENTRIES != before.applied / ENTRIES
            || self.by_index.contains_key(&published.applied);
        if !due || before.applied == published.applied && before.any {
            return Ok(());
        }
        let hash = view.state_hash();
        let revision = (view.revision(), view.compact_revision());
        let at_revision = *self.by_revision.entry(revision).or_insert(hash);
        let at_index = *self.by_index.entry(published.applied).or_insert(hash);
        if hash == at_revision && hash == at_index {
            return Ok(());
        }
        let details = format!(
            "at entry {} and revisions {revision:?} the hash is {hash:08x}; there it has been {at_index:08x} and {at_revision:08x}",
            published.applied
        );
        Err(Failure::new("equal-states", details))
    }

    /// Compares the full state of a member at the index `applied` with earlier hashes, if a comparison is due. `last`
    /// tracks the previous check of the same process.
    ///
    /// # Errors
    /// Fails if a member had a different state at this index.
    pub fn check(
        &mut self,
        last: &mut LastChecked,
        applied: u64,
        hash: impl FnOnce() -> u64,
    ) -> Result<(), Failure> {
        let before = last.0.replace(applied);
        let due = before.is_none_or(|before| {
            let known = self.full_state.contains_key(&applied);
            before != applied && (known || before / ENTRIES != applied / ENTRIES)
        });
        match due {
            true => self.compare_hash(applied, hash()),
            false => Ok(()),
        }
    }

    /// Records and checks the hash of a member's full state when its process exits.
    ///
    /// # Errors
    /// Fails like [`StateHashes::check`].
    pub fn incarnation_ended(&mut self, applied: u64, hash: u64) -> Result<(), Failure> {
        self.compare_hash(applied, hash)
    }

    fn compare_hash(&mut self, applied: u64, hash: u64) -> Result<(), Failure> {
        let known = *self.full_state.entry(applied).or_insert(hash);
        if hash == known {
            return Ok(());
        }
        let details = format!(
            "at entry {applied} the hash of the full state is {hash:016x}; there it has been {known:016x}"
        );
        Err(Failure::new("equal-states", details))
    }
}

#[cfg(test)]
mod tests {
    use super::super::revision_history::tests::{shown, shown_by, store_with};
    use super::*;

    #[test]
    fn different_keys_at_one_index_are_noticed() {
        let mut state_hashes = StateHashes::default();
        let first = LastPublished::default();
        assert_eq!(state_hashes.compare(&first, &shown(0, 1)), Ok(()));
        assert_eq!(
            state_hashes.compare(&first, &shown_by(&store_with("a"), 7, 1)),
            Ok(())
        );
        assert_eq!(
            state_hashes.compare(&first, &shown_by(&store_with("a"), 7, 1)),
            Ok(())
        );
        let other = state_hashes.compare(&first, &shown_by(&store_with("b"), 7, 1));
        assert_eq!(other.map_err(|it| it.checker), Err("equal-states"));
    }

    #[test]
    fn different_full_states_at_one_index_are_noticed() {
        let mut state_hashes = StateHashes::default();
        let (mut one, mut other) = (LastChecked::default(), LastChecked::default());
        let mut verdict = |process: &mut LastChecked, applied, hash| {
            let checked = state_hashes.check(process, applied, || hash);
            checked.map_err(|failure| failure.checker)
        };
        assert_eq!(verdict(&mut one, 3, 30), Ok(()), "the first of a process");
        assert_eq!(verdict(&mut one, 40, 400), Ok(()), "32 entries later");
        assert_eq!(verdict(&mut one, 41, 410), Ok(()));
        assert_eq!(verdict(&mut other, 2, 20), Ok(()));
        assert_eq!(verdict(&mut other, 41, 411), Ok(()), "another step");
        let mut third = LastChecked::default();
        assert_eq!(verdict(&mut third, 40, 401), Err("equal-states"));
        assert_eq!(verdict(&mut third, 40, 401), Ok(()), "nothing moved");
        let mut fourth = LastChecked::default();
        assert_eq!(verdict(&mut fourth, 39, 390), Ok(()));
        assert_eq!(verdict(&mut fourth, 40, 402), Err("equal-states"));
        assert_eq!(state_hashes.incarnation_ended(50, 500), Ok(()));
        let replayed = state_hashes.check(&mut LastChecked::default(), 50, || 501);
        assert_eq!(replayed.map_err(|it| it.checker), Err("equal-states"));
    }
}
