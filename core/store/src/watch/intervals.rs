//! Intervals: finds all watched ranges that contain a key, in logarithmic time.

use std::cmp::Ordering;

use slab::Slab;

use crate::api::key::Key;

/// The end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum End {
    /// The range ends before this key.
    Before(Key),
    /// The range has no end.
    Open,
}

impl End {
    /// Whether the end is after `key`.
    pub(super) fn is_beyond(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < end.as_bytes(),
            End::Open => true,
        }
    }
}

/// Maps key ranges to sets of watchers. Equal ranges share one set.
///
/// This is an interval tree (Cormen et al., Introduction to Algorithms, 14.3): a treap ordered by start and end, in
/// which each node has the greatest end in its subtree. The priorities are computed from a counter, so equal operations
/// give equal trees.
#[derive(Debug)]
pub(super) struct Intervals {
    nodes: Slab<Node>,
    root: Link,
    /// Number of priorities used so far.
    priorities_used: u64,
}

#[derive(Debug)]
struct Node {
    start: Key,
    end: End,
    /// The greatest end in the subtree of this node.
    max_end: End,
    priority: u64,
    left: Link,
    right: Link,
    watchers: Vec<u32>,
}

type Link = Option<usize>;

impl Intervals {
    pub(super) fn new() -> Self {
        Intervals {
            nodes: Slab::new(),
            root: None,
            priorities_used: 0,
        }
    }

    /// Adds a watcher to the range [start, end). Returns its position among the watchers of that range.
    pub(super) fn insert(&mut self, start: &Key, end: &End, watcher: u32) -> usize {
        let node = match self.find(start, end) {
            Some(node) => node,
            None => self.add(start, end),
        };
        let watchers = &mut self.nodes[node].watchers;
        watchers.push(watcher);
        watchers.len() - 1
    }

    /// Removes the watcher at `position`. Returns the watcher that has this position now, if there is one.
    pub(super) fn remove(&mut self, start: &Key, end: &End, position: usize) -> Option<u32> {
        let node = self.find(start, end).expect("the watcher has this range");
        let watchers = &mut self.nodes[node].watchers;
        watchers.swap_remove(position);
        let moved = watchers.get(position).copied();
        if watchers.is_empty() {
            self.root = self.remove_node(self.root, start, end);
            self.nodes.remove(node);
        }
        moved
    }

    /// Calls `visit` with the watchers of every range that contains `key`.
    pub(super) fn containing(&self, key: &[u8], visit: &mut dyn FnMut(&[u32])) {
        self.visit(self.root, key, visit);
    }

    fn visit(&self, link: Link, key: &[u8], visit: &mut dyn FnMut(&[u32])) {
        let Some(node) = link.map(|index| &self.nodes[index]) else {
            return;
        };
        if !node.max_end.is_beyond(key) {
            return;
        }
        self.visit(node.left, key, visit);
        if node.start.as_bytes() <= key {
            if node.end.is_beyond(key) {
                visit(&node.watchers);
            }
            self.visit(node.right, key, visit);
        }
    }

    fn find(&self, start: &Key, end: &End) -> Link {
        let mut link = self.root;
        while let Some(index) = link {
            link = match self.order(start, end, index) {
                Ordering::Less => self.nodes[index].left,
                Ordering::Greater => self.nodes[index].right,
                Ordering::Equal => return Some(index),
            };
        }
        None
    }

    fn add(&mut self, start: &Key, end: &End) -> usize {
        self.priorities_used += 1;
        let node = self.nodes.insert(Node {
            start: start.clone(),
            end: end.clone(),
            max_end: end.clone(),
            priority: split_mix(self.priorities_used),
            left: None,
            right: None,
            watchers: Vec::new(),
        });
        let (before, after) = self.split(self.root, start, end);
        let left = self.join(before, Some(node));
        self.root = self.join(left, after);
        node
    }

    /// Removes the node of this range from the subtree `link`.
    fn remove_node(&mut self, link: Link, start: &Key, end: &End) -> Link {
        let index = link.expect("the tree contains the range");
        match self.order(start, end, index) {
            Ordering::Equal => return self.join(self.nodes[index].left, self.nodes[index].right),
            Ordering::Less => {
                self.nodes[index].left = self.remove_node(self.nodes[index].left, start, end);
            }
            Ordering::Greater => {
                self.nodes[index].right = self.remove_node(self.nodes[index].right, start, end);
            }
        }
        self.update_max_end(index);
        link
    }

    /// Splits a tree into the ranges before and after the given one.
    fn split(&mut self, link: Link, start: &Key, end: &End) -> (Link, Link) {
        let Some(index) = link else {
            return (None, None);
        };
        if self.order(start, end, index).is_lt() {
            let (before, after) = self.split(self.nodes[index].left, start, end);
            self.nodes[index].left = after;
            self.update_max_end(index);
            (before, link)
        } else {
            let (before, after) = self.split(self.nodes[index].right, start, end);
            self.nodes[index].right = before;
            self.update_max_end(index);
            (link, after)
        }
    }

    /// Joins two trees. All ranges of the first must be before those of the second.
    fn join(&mut self, before: Link, after: Link) -> Link {
        let (Some(left), Some(right)) = (before, after) else {
            return before.or(after);
        };
        if self.nodes[left].priority >= self.nodes[right].priority {
            self.nodes[left].right = self.join(self.nodes[left].right, after);
            self.update_max_end(left);
            before
        } else {
            self.nodes[right].left = self.join(before, self.nodes[right].left);
            self.update_max_end(right);
            after
        }
    }

    fn update_max_end(&mut self, index: usize) {
        let node = &self.nodes[index];
        let below = [node.left, node.right];
        let max_end = below
            .into_iter()
            .flatten()
            .map(|child| &self.nodes[child].max_end)
            .fold(&node.end, Ord::max)
            .clone();
        self.nodes[index].max_end = max_end;
    }

    fn order(&self, start: &Key, end: &End, index: usize) -> Ordering {
        let node = &self.nodes[index];
        start.cmp(&node.start).then_with(|| end.cmp(&node.end))
    }
}

/// Maps consecutive numbers to evenly distributed ones (the finalizer of SplitMix64).
pub(super) fn split_mix(number: u64) -> u64 {
    let mut mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> Key {
        Key::from(&[number][..])
    }

    fn end(number: u8) -> End {
        match number {
            20.. => End::Open,
            _ => End::Before(key(number)),
        }
    }

    fn containing(intervals: &Intervals, at: u8) -> Vec<u32> {
        let mut found = Vec::new();
        intervals.containing(&[at], &mut |watchers| found.extend_from_slice(watchers));
        found.sort_unstable();
        found
    }

    #[test]
    fn a_range_contains_its_start_but_not_its_end() {
        let mut intervals = Intervals::new();
        intervals.insert(&key(3), &end(5), 7);
        intervals.insert(&key(4), &End::Open, 8);
        assert_eq!(
            [2, 3, 4, 5, 200].map(|at| containing(&intervals, at)),
            [vec![], vec![7], vec![7, 8], vec![8], vec![8]]
        );
    }

    #[test]
    fn the_tree_is_shallow() {
        let mut intervals = Intervals::new();
        for number in 0..4096_u32 {
            let start = Key::from(&number.to_be_bytes()[..]);
            intervals.insert(&start, &End::Open, number);
        }
        let depth = depth(&intervals, intervals.root);
        assert!(depth < 48, "4,096 ranges in order are {depth} deep");
    }

    fn depth(intervals: &Intervals, link: Link) -> usize {
        link.map_or(0, |index| {
            let node = &intervals.nodes[index];
            1 + depth(intervals, node.left).max(depth(intervals, node.right))
        })
    }

    proptest! {
        #[test]
        fn the_tree_finds_the_same_ranges_as_a_list(
            steps in prop::collection::vec((0u8..20, 1u8..24, any::<bool>(), 0usize..64), 1..200)
        ) {
            let mut intervals = Intervals::new();
            // Range, watcher and its position. Removing other watchers may change the position.
            let mut listed: Vec<(u8, u8, u32, usize)> = Vec::new();
            for (watcher, (from, width, remove, which)) in (0u32..).zip(steps) {
                if remove && !listed.is_empty() {
                    let (from, to, _, position) = listed.swap_remove(which % listed.len());
                    if let Some(moved) = intervals.remove(&key(from), &end(to), position) {
                        let it = listed.iter_mut().find(|it| it.2 == moved).expect("a listed watcher");
                        it.3 = position;
                    }
                } else {
                    let to = from + width;
                    let position = intervals.insert(&key(from), &end(to), watcher);
                    listed.push((from, to, watcher, position));
                }
                for at in 0..24 {
                    let mut expected: Vec<u32> = listed
                        .iter()
                        .filter(|it| it.0 <= at && end(it.1).is_beyond(&[at]))
                        .map(|it| it.2)
                        .collect();
                    expected.sort_unstable();
                    prop_assert_eq!(containing(&intervals, at), expected);
                }
            }
            prop_assert_eq!(intervals.nodes.len(), {
                let mut ranges: Vec<_> = listed.iter().map(|it| (it.0, it.1.min(20))).collect();
                ranges.sort_unstable();
                ranges.dedup();
                ranges.len()
            });
        }
    }
}
