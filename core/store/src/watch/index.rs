//! Index: finds the watchers of a changed key.

use std::collections::BTreeMap;

use super::intervals::{End, Intervals};
use crate::api::key::{Key, KeyRange};

/// The keys of a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WatchRange {
    pub(super) start: Key,
    /// `None` for a single key.
    pub(super) end: Option<End>,
}

impl WatchRange {
    pub(super) fn as_range(&self) -> KeyRange<'_> {
        let start = self.start.as_bytes();
        match &self.end {
            None => KeyRange::One(start),
            Some(End::Before(end)) => KeyRange::Between(start, end.as_bytes()),
            Some(End::Open) => KeyRange::From(start),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            None => self.start.as_bytes() == key,
            Some(end) => self.start.as_bytes() <= key && end.is_beyond(key),
        }
    }
}

/// All watchers by their keys. Watchers of a single key are separate from those of a range.
#[derive(Debug)]
pub(super) struct Index {
    keys: BTreeMap<Key, Vec<u32>>,
    ranges: Intervals,
}

impl Index {
    pub(super) fn new() -> Self {
        Index {
            keys: BTreeMap::new(),
            ranges: Intervals::new(),
        }
    }

    /// Adds a watcher and returns its position, which [`Index::remove`] needs. Removing another watcher may change it.
    pub(super) fn insert(&mut self, range: &WatchRange, watcher: u32) -> usize {
        let Some(end) = &range.end else {
            let watchers = self.keys.entry(range.start.clone()).or_default();
            watchers.push(watcher);
            return watchers.len() - 1;
        };
        self.ranges.insert(&range.start, end, watcher)
    }

    /// Removes a watcher. Returns the watcher that has its position now, if there is one.
    pub(super) fn remove(&mut self, range: &WatchRange, position: usize) -> Option<u32> {
        let Some(end) = &range.end else {
            let watchers = self
                .keys
                .get_mut(&range.start)
                .expect("the watcher is in the index");
            watchers.swap_remove(position);
            let moved = watchers.get(position).copied();
            if watchers.is_empty() {
                self.keys.remove(&range.start);
            }
            return moved;
        };
        self.ranges.remove(&range.start, end, position)
    }

    /// Appends all watchers of `key` to `found`. The order depends only on the calls so far, so it is deterministic.
    pub(super) fn watchers_of(&self, key: &[u8], found: &mut Vec<u32>) {
        if let Some(watchers) = self.keys.get(key) {
            found.extend_from_slice(watchers);
        }
        self.ranges
            .containing(key, &mut |watchers| found.extend_from_slice(watchers));
    }
}
