//! Keyspace: the histories of all keys in key order, as a persistent map of leaves.

mod bound;

use std::iter::Peekable;
use std::ops::Bound;
use std::slice;

use arrayvec::ArrayVec;
use im::OrdMap;
use triomphe::Arc;

use self::bound::LeafBound;
use super::history::History;
use super::record::Record;
use crate::api::key::{Key, KeyRange};
use crate::sizes::Size;

/// All histories, ordered by key. Cloning is O(1) and shares everything.
///
/// The persistent map orders leaves by a lower bound of their keys. A leaf is a sorted array. This needs half the
/// memory of one map entry per key. A leaf also counts its live keys, so counting a large range reads no records.
///
/// Invariants: a leaf at bound `b` has only keys at or after `b` and before the next bound. The first bound is the
/// empty key. Only the first leaf may be empty.
#[derive(Clone, Debug)]
pub struct Keyspace {
    leaves: OrdMap<LeafBound, Arc<Leaf>>,
    keys: usize,
}

#[derive(Clone, Debug, Default)]
struct Leaf {
    /// Inline, to save every lookup a cache miss.
    histories: ArrayVec<History, LEAF_KEYS>,
    /// The tag of each history's key, in the same order. Entries after the last history are unused.
    tags: [u8; LEAF_KEYS],
    /// Number of histories whose newest record is not a tombstone.
    live: usize,
    /// At least the newest mod revision in the leaf.
    mod_revision_max: i64,
}

/// Adjacent histories of one leaf.
#[derive(Clone, Copy, Debug)]
pub struct Run<'a> {
    /// The histories, in key order.
    pub histories: &'a [History],
    whole: Option<&'a Leaf>,
}

impl Keyspace {
    /// An empty keyspace.
    pub fn new() -> Self {
        Keyspace {
            leaves: OrdMap::unit(LeafBound::empty(), Arc::default()),
            keys: 0,
        }
    }

    /// Number of keys with a history, including deleted keys.
    pub fn len(&self) -> usize {
        self.keys
    }

    /// Whether no key has a history.
    pub fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// The history of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&History> {
        let (_, leaf) = self.leaf_of(key);
        leaf.find(key).map(|index| &leaf.histories[index])
    }

    /// Adds the newest record of its key.
    pub fn push(&mut self, record: Record) {
        let kept = record.clone();
        self.push_with(kept.key(), |_| record);
    }

    /// Appends a record to the history of `key` and returns it. `make` builds the record from the existing history.
    pub fn push_with(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<&History>) -> Record,
    ) -> Record {
        let bound = self.leaf_of(key).0.clone();
        let leaf = Arc::make_mut(
            self.leaves
                .get_mut(&bound)
                .expect("the bound was just found"),
        );
        let place = leaf.find(key);
        let record = make(place.map(|index| &leaf.histories[index]));
        assert!(record.key() == key, "the record has the key of its history");
        match place {
            Some(index) => leaf.push_at(index, record.clone()),
            None => {
                self.keys += 1;
                if let Some(right) = leaf.insert_or_split(record.clone()) {
                    let right_bound = leaf.bound_before(right.histories[0].key());
                    self.leaves.insert(right_bound.clone(), Arc::new(right));
                    self.merge_left(&bound);
                    let after = (Bound::Excluded(right_bound.as_bytes()), Bound::Unbounded);
                    if let Some((next, _)) = self.leaves.range::<_, [u8]>(after).next() {
                        self.merge_left(&next.clone());
                    }
                }
            }
        }
        record
    }

    /// Calls `make` with the newest record of each key in the leaf that covers `from`, and appends the record that it
    /// returns, if any. Returns the start of the next leaf.
    ///
    /// This is several times as fast as changing the keys one by one.
    pub fn push_to_leaf(
        &mut self,
        from: &[u8],
        mut make: impl FnMut(&Record) -> Option<Record>,
    ) -> Option<Key> {
        let (bound, leaf) = self.leaf_of(from);
        let after = (Bound::Excluded(bound.as_bytes()), Bound::Unbounded);
        let next = self.leaves.range::<_, [u8]>(after).next();
        let next = next.map(|(bound, _)| Key::from(bound.as_bytes()));
        if leaf.live == 0 {
            return next;
        }
        let (_, leaf) = self
            .leaves
            .get_prev_mut(from)
            .expect("the leaf was just found");
        let leaf = Arc::make_mut(leaf);
        for index in 0..leaf.histories.len() {
            let newest = leaf.histories[index].newest();
            if let Some(record) = make(newest) {
                assert!(
                    newest.key() == record.key(),
                    "the record has the key of its history"
                );
                leaf.push_at(index, record);
            }
        }
        next
    }

    /// Changes the history of `key`, if there is one. If `edit` returns `false`, the key is removed.
    pub fn edit<T>(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(&mut History) -> (bool, T),
    ) -> Option<T> {
        let (bound, leaf) = self.leaf_of(key);
        let index = leaf.find(key)?;
        let bound = bound.clone();
        let leaf = Arc::make_mut(
            self.leaves
                .get_mut(&bound)
                .expect("the bound was just found"),
        );
        let was_live = !leaf.histories[index].newest().is_tombstone();
        let (keep, result) = edit(&mut leaf.histories[index]);
        assert!(keep || !was_live, "only deleted keys are removed");
        if !keep {
            leaf.remove_at(index);
            self.keys -= 1;
            if leaf.histories.len() <= leaf_keys() / 4 {
                self.join(&bound);
            }
            if bound.as_bytes().len() > LONG_BOUND_BYTES {
                self.shorten(&bound);
            }
        }
        Some(result)
    }

    /// The histories in `range` in key order, grouped by leaf.
    pub fn runs<'a>(&'a self, range: KeyRange<'a>) -> Runs<'a> {
        let leaves_until = |to| {
            let from = Bound::Included(self.leaf_of(range.start()).0.as_bytes());
            Some(self.leaves.range::<_, [u8]>((from, to)).peekable())
        };
        let (one, leaves) = match range {
            // One key needs one search of the map instead of three, and no binary search of its leaf.
            KeyRange::One(key) => (self.get(key), None),
            KeyRange::Between(start, end) if end <= start => (None, None),
            KeyRange::Between(_, end) => (None, leaves_until(Bound::Excluded(end))),
            KeyRange::From(_) => (None, leaves_until(Bound::Unbounded)),
        };
        Runs {
            one,
            leaves,
            range,
            at_first: true,
        }
    }

    /// The histories in `range`, in key order.
    pub fn histories<'a>(&'a self, range: KeyRange<'a>) -> impl Iterator<Item = &'a History> {
        self.runs(range).flat_map(|run| run.histories)
    }

    /// Number of keys in `range` that exist at revision `at`.
    pub fn count(&self, range: KeyRange<'_>, at: i64) -> usize {
        self.runs(range).map(|run| run.live_at(at)).sum()
    }

    /// Panics if an invariant of the structure is broken.
    pub fn validate(&self) {
        let mut keys = 0;
        let mut previous: Option<&[u8]> = None;
        for (index, (bound, leaf)) in self.leaves.iter().enumerate() {
            assert!(
                index > 0 || bound.as_bytes().is_empty(),
                "the first bound is the empty key"
            );
            assert!(
                index == 0 || !leaf.histories.is_empty(),
                "only the first leaf may be empty"
            );
            assert!(
                leaf.histories.len() <= leaf_keys(),
                "a leaf is not too large"
            );
            let live = leaf
                .histories
                .iter()
                .filter(|history| !history.newest().is_tombstone())
                .count();
            assert_eq!(leaf.live, live, "the number of live keys is correct");
            assert!(
                index == 0 || previous < Some(bound.as_bytes()),
                "the keys of a leaf are below the next bound"
            );
            for (history, tag) in leaf.histories.iter().zip(leaf.tags) {
                let key = history.key();
                assert!(previous < Some(key), "keys are strictly ascending");
                assert_eq!(tag, tag_of(key), "each key has its tag");
                assert!(
                    bound.as_bytes() <= key,
                    "a key is at or after the bound of its leaf"
                );
                assert!(
                    history.newest().mod_revision() <= leaf.mod_revision_max,
                    "no record is newer than its leaf's newest revision"
                );
                previous = Some(key);
            }
            keys += leaf.histories.len();
        }
        assert_eq!(keys, self.keys, "the number of keys is correct");
    }

    fn leaf_of(&self, key: &[u8]) -> (&LeafBound, &Leaf) {
        let found = match LeafBound::inline(key) {
            // Two inline bounds compare faster than slices.
            Some(short) => self.leaves.get_prev(&short),
            None => self.leaves.get_prev(key),
        };
        let (bound, leaf) = found.expect("the first bound is before every key");
        (bound, leaf)
    }

    /// Replaces a bound that is longer than the first key of its leaf. A bound is a copy of the beginning of a key, and
    /// nothing counts its memory once that key is removed.
    fn shorten(&mut self, bound: &LeafBound) {
        let Some(first) = self.leaves.get(bound).and_then(|it| it.histories.first()) else {
            return;
        };
        if bound.as_bytes().len() <= first.key().len() {
            return;
        }
        let before = (Bound::Unbounded, Bound::Excluded(bound.as_bytes()));
        let left = self.leaves.range::<_, [u8]>(before).next_back();
        let last = left.and_then(|(_, leaf)| leaf.histories.last());
        let shorter = LeafBound::between(last.map_or(&[], History::key), first.key());
        let leaf = self.leaves.remove(bound).expect("it was just found");
        self.leaves.insert(shorter, leaf);
    }

    /// Merges a leaf into its left neighbour if it fits. Without this after each split, the keys of
    /// concurrent clients, which arrive almost in order, would leave every leaf half empty.
    fn merge_left(&mut self, bound: &LeafBound) {
        let before = (Bound::Unbounded, Bound::Excluded(bound.as_bytes()));
        let left = self.leaves.range::<_, [u8]>(before).next_back();
        let count = self.leaves[bound].histories.len();
        let Some((left, _)) = left.filter(|it| it.1.histories.len() + count <= leaf_keys()) else {
            return;
        };
        self.merge(&left.clone(), bound);
    }

    /// Moves all keys of a leaf to its left neighbour.
    fn merge(&mut self, left: &LeafBound, right: &LeafBound) {
        let right = self.leaves.remove(right).expect("the bound is present");
        Arc::make_mut(self.leaves.get_mut(left).expect("the bound is present")).append(&right);
    }

    /// Merges a small leaf with a neighbour if the result leaves room for more keys.
    fn join(&mut self, bound: &LeafBound) {
        let from = (Bound::Included(bound.as_bytes()), Bound::Unbounded);
        let before = (Bound::Unbounded, Bound::Excluded(bound.as_bytes()));
        let mut here = self.leaves.range::<_, [u8]>(from);
        let (_, leaf) = here.next().expect("the bound is present");
        let fits =
            |other: &Arc<Leaf>| leaf.histories.len() + other.histories.len() <= leaf_keys() * 3 / 4;
        let right = here.next().filter(|(_, right)| fits(right));
        let left = self.leaves.range::<_, [u8]>(before).next_back();
        let pair = match (right, left.filter(|(_, left)| fits(left))) {
            (Some((right, _)), _) => Some((bound.clone(), right.clone())),
            (None, Some((left, _))) => Some((left.clone(), bound.clone())),
            (None, None) => None,
        };
        if let Some((left, right)) = pair {
            self.merge(&left, &right);
        } else if leaf.histories.is_empty() && !bound.as_bytes().is_empty() {
            self.leaves.remove(bound);
        }
    }
}

impl Default for Keyspace {
    fn default() -> Self {
        Keyspace::new()
    }
}

/// Builds a keyspace from histories in strictly ascending key order.
#[derive(Debug)]
pub(crate) struct KeyspaceBuilder {
    keyspace: Keyspace,
    /// The last leaf, which is not in the keyspace yet.
    leaf: Leaf,
    bound: LeafBound,
}

impl KeyspaceBuilder {
    /// Adds the history of the next key. Keys must come in ascending order.
    pub(crate) fn push(&mut self, history: History) {
        if self.leaf.histories.len() == leaf_keys() {
            let next = self.leaf.bound_before(history.key());
            let bound = std::mem::replace(&mut self.bound, next);
            let full = Arc::new(std::mem::take(&mut self.leaf));
            self.keyspace.leaves.insert(bound, full);
        }
        self.leaf.insert_at(self.leaf.histories.len(), history);
        self.keyspace.keys += 1;
    }

    /// The keyspace of all histories that were pushed.
    pub(crate) fn finish(mut self) -> Keyspace {
        self.keyspace.leaves.insert(self.bound, Arc::new(self.leaf));
        self.keyspace
    }
}

impl Default for KeyspaceBuilder {
    fn default() -> Self {
        KeyspaceBuilder {
            keyspace: Keyspace::new(),
            leaf: Leaf::default(),
            bound: LeafBound::empty(),
        }
    }
}

impl Leaf {
    /// The bound of the next leaf, whose first key is `key`.
    fn bound_before(&self, key: &[u8]) -> LeafBound {
        let last = self
            .histories
            .last()
            .expect("a split leaves keys on the left");
        LeafBound::between(last.key(), key)
    }

    /// The index of `key`, if it has a history.
    ///
    /// Comparing one key costs up to four cache misses, so a binary search would cost about twenty. The tags are
    /// adjacent in memory. They nearly always leave only one key to compare, and the caller needs its record anyway.
    fn find(&self, key: &[u8]) -> Option<usize> {
        let tag = tag_of(key);
        let tags = &self.tags[..self.histories.len()];
        (0..tags.len()).find(|&index| tags[index] == tag && self.histories[index].key() == key)
    }

    fn remove_at(&mut self, index: usize) {
        self.histories.remove(index);
        self.tags.copy_within(index + 1.., index);
    }

    /// Appends the histories of the leaf to the right.
    fn append(&mut self, right: &Leaf) {
        let (middle, end) = (
            self.histories.len(),
            self.histories.len() + right.histories.len(),
        );
        self.histories.extend(right.histories.iter().cloned());
        self.tags[middle..end].copy_from_slice(&right.tags[..end - middle]);
        self.live += right.live;
        self.mod_revision_max = self.mod_revision_max.max(right.mod_revision_max);
    }

    fn push_at(&mut self, index: usize, record: Record) {
        let history = &mut self.histories[index];
        self.live -= usize::from(!history.newest().is_tombstone());
        self.live += usize::from(!record.is_tombstone());
        self.mod_revision_max = self.mod_revision_max.max(record.mod_revision());
        history.push(record);
    }

    /// Inserts the first record of a key. Returns the right half if the leaf had to be split.
    fn insert_or_split(&mut self, record: Record) -> Option<Leaf> {
        let is_before = |history: &History| history.key() < record.key();
        // Keys often arrive in order. Then one comparison is enough.
        let index = match self.histories.last().is_some_and(is_before) {
            true => self.histories.len(),
            false => self.histories.partition_point(is_before),
        };
        if !Size::LeafKeys.is_reached(self.histories.len(), LEAF_KEYS) {
            self.insert_at(index, History::Few(record, None));
            return None;
        }
        let mut right = self.split_for(index);
        match index.checked_sub(self.histories.len()) {
            Some(index) => right.insert_at(index, History::Few(record, None)),
            None => self.insert_at(index, History::Few(record, None)),
        }
        Some(right)
    }

    fn insert_at(&mut self, index: usize, history: History) {
        let record = history.newest();
        self.live += usize::from(!record.is_tombstone());
        self.mod_revision_max = self.mod_revision_max.max(record.mod_revision());
        self.tags
            .copy_within(index..self.histories.len(), index + 1);
        self.tags[index] = tag_of(record.key());
        self.histories.insert(index, history);
    }

    /// Splits a full leaf before a key is inserted at `index`. Returns the right half.
    ///
    /// If the key goes to the end, the right half is empty. So keys that arrive in order fill their leaves.
    fn split_for(&mut self, index: usize) -> Leaf {
        let middle = if index == self.histories.len() {
            index
        } else {
            self.histories.len() / 2
        };
        let mut right = Leaf {
            mod_revision_max: self.mod_revision_max,
            ..Leaf::default()
        };
        for (index, history) in self.histories.drain(middle..).enumerate() {
            right.insert_at(index, history);
        }
        self.live -= right.live;
        right
    }
}

impl<'a> Run<'a> {
    /// The number of keys in the run whose newest record survives a compaction at `compact`.
    pub fn retained_keys(&self, compact: i64) -> usize {
        match self.whole {
            Some(leaf) if leaf.live == leaf.histories.len() => leaf.live,
            _ if self.is_compacted(compact) => 0,
            _ => {
                let newest = self.histories.iter().map(History::newest);
                newest.filter(|record| record.is_retained(compact)).count()
            }
        }
    }

    /// Whether a compaction at `compact` removes all keys of the run. Only the leaf's summary is consulted, so false
    /// negatives are possible.
    pub fn is_compacted(&self, compact: i64) -> bool {
        self.whole
            .is_some_and(|leaf| leaf.live == 0 && leaf.mod_revision_max < compact)
    }

    /// Whether [`Run::live_at`] can answer from the leaf's summary, without reading the keys.
    pub fn has_count_at(&self, at: i64) -> bool {
        self.whole.is_some_and(|leaf| leaf.mod_revision_max <= at)
    }

    /// Number of keys in the run that exist at revision `at`.
    pub fn live_at(&self, at: i64) -> usize {
        match self.whole {
            Some(leaf) if leaf.mod_revision_max <= at => leaf.live,
            _ => self
                .histories
                .iter()
                .filter(|history| history.live_at(at).is_some())
                .count(),
        }
    }
}

/// The iterator of [`Keyspace::runs`].
pub struct Runs<'a> {
    /// The history of a single key. Then there are no leaves.
    one: Option<&'a History>,
    leaves: Option<
        Peekable<
            im::ordmap::RangedIter<'a, LeafBound, Arc<Leaf>, im::shared_ptr::DefaultSharedPtr>,
        >,
    >,
    range: KeyRange<'a>,
    at_first: bool,
}

impl<'a> Iterator for Runs<'a> {
    type Item = Run<'a>;

    fn next(&mut self) -> Option<Run<'a>> {
        if let Some(history) = self.one.take() {
            return Some(Run {
                histories: slice::from_ref(history),
                whole: None,
            });
        }
        let leaves = self.leaves.as_mut()?;
        let (_, leaf) = leaves.next()?;
        let histories = leaf.histories.as_slice();
        // Only the first and the last leaf can reach beyond the range, so only their keys are compared.
        let from = if self.at_first {
            histories.partition_point(|history| history.key() < self.range.start())
        } else {
            0
        };
        self.at_first = false;
        let to = match (self.range, leaves.peek()) {
            (KeyRange::Between(_, end), None) => {
                histories.partition_point(|history| history.key() < end)
            }
            _ => histories.len(),
        };
        let whole = (from == 0 && to == histories.len()).then_some(&**leaf);
        Some(Run {
            histories: histories.get(from..to).unwrap_or(&[]),
            whole,
        })
    }
}

impl<'a> Run<'a> {
    /// The histories of the run, in key order.
    pub fn iter(&self) -> slice::Iter<'a, History> {
        self.histories.iter()
    }
}

/// A hash that differs for most keys of a leaf. For short keys it is faster than a CRC.
fn tag_of(key: &[u8]) -> u8 {
    /// 2^64 divided by the golden ratio.
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |hash: u64, word: u64| (hash.rotate_left(32) ^ word).wrapping_mul(FACTOR);
    let (words, rest) = key.as_chunks();
    let rest = rest
        .iter()
        .fold(0, |word, &byte| word << 8 | u64::from(byte));
    let hash = words.iter().copied().map(u64::from_be_bytes).fold(0, mix);
    mix(hash, rest).to_be_bytes()[0]
}

#[inline(always)]
fn leaf_keys() -> usize {
    Size::LeafKeys.or(LEAF_KEYS)
}

/// Maximum number of keys in a leaf. Most puts copy a leaf and increment a reference count for each key, each in its
/// own cache line. Smaller leaves make puts faster, larger ones need less memory.
const LEAF_KEYS: usize = 16;

/// Shorter bounds are left as they are: the memory that is counted for the keys of their leaf covers them.
const LONG_BOUND_BYTES: usize = 64;

#[cfg(test)]
mod tests;
