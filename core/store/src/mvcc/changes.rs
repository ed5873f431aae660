//! The changes made by applied commands. Watchers, leases and the quota read them.

use super::record::Record;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The new record, with its key and revision. A delete leaves a tombstone.
    pub record: Record,
    /// The record it replaced. `None` if the key did not exist.
    pub previous: Option<Record>,
}

/// An append-only list of the changes that commands have made, in order.
#[derive(Clone, Debug, Default)]
pub struct Changes(Vec<Change>);

impl Changes {
    /// Creates an empty list.
    pub fn new() -> Self {
        Changes::default()
    }

    /// Removes all changes but keeps the capacity.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// The changes in the order they were made.
    pub fn as_slice(&self) -> &[Change] {
        &self.0
    }

    /// How many changes there are.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The changes in the order they were made.
    pub fn iter(&self) -> std::slice::Iter<'_, Change> {
        self.0.iter()
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.0.push(change);
    }

    /// Keeps only the first `length` changes.
    pub(crate) fn truncate(&mut self, length: usize) {
        self.0.truncate(length);
    }
}

impl<'a> IntoIterator for &'a Changes {
    type Item = &'a Change;
    type IntoIter = std::slice::Iter<'a, Change>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
