//! A set of keys, as sorted intervals that neither overlap nor touch.

use std::ops::Bound;

use crate::api::key::{KeyRange, Keys};

/// An immutable set of keys. A lookup is a binary search, mostly on numbers.
#[derive(Default)]
pub(super) struct IntervalSet {
    intervals: Vec<Interval>,
    /// What the starts of all intervals begin with.
    prefix: Box<[u8]>,
    /// The [`head`] of each start after that prefix.
    heads: Vec<u128>,
}

struct Interval {
    start: Box<[u8]>,
    /// The first key after the interval. `None` if there is none.
    end: Option<Box<[u8]>>,
}

impl IntervalSet {
    /// The union of ranges, none of which is empty.
    pub(super) fn new<'a>(ranges: impl Iterator<Item = KeyRange<'a>>) -> Self {
        let mut ranges: Vec<KeyRange> = ranges.collect();
        ranges.sort_by_key(KeyRange::start);
        let mut intervals: Vec<Interval> = Vec::new();
        for range in ranges {
            let end: Option<Box<[u8]>> = match range {
                KeyRange::One(key) => Some([key, &[0]].concat().into()),
                KeyRange::Between(_, end) => Some(end.into()),
                KeyRange::From(_) => None,
            };
            match intervals.last_mut() {
                Some(last) if last.end.as_deref().is_none_or(|it| range.start() <= it) => {
                    last.end = last.end.take().zip(end).map(|(one, other)| one.max(other));
                }
                _ => intervals.push(Interval {
                    start: range.start().into(),
                    end,
                }),
            }
        }
        let (Some(first), Some(last)) = (intervals.first(), intervals.last()) else {
            return Self::default();
        };
        let common = first
            .start
            .iter()
            .zip(&last.start)
            .take_while(|(a, b)| a == b)
            .count();
        Self {
            prefix: first.start[..common].into(),
            heads: intervals
                .iter()
                .map(|it| head(&it.start[common..]))
                .collect(),
            intervals,
        }
    }

    /// Whether the set has every key of a range. Of an empty range it must have the start, as in etcd.
    pub(super) fn covers(&self, range: KeyRange<'_>) -> bool {
        self.find(range.start())
            .is_some_and(|interval| match (range, &interval.end) {
                (KeyRange::One(_), _) | (_, None) => true,
                (KeyRange::Between(_, end), Some(own)) => end <= &**own,
                (KeyRange::From(_), Some(_)) => false,
            })
    }

    /// Whether the set has all these keys. It looks at one key per interval, however many there are.
    pub(super) fn covers_all(&self, keys: &Keys) -> bool {
        let mut next = keys.0.get_min();
        while let Some(key) = next {
            let Some(interval) = self.find(key.as_bytes()) else {
                return false;
            };
            let from = |end| {
                keys.0
                    .range::<_, [u8]>((Bound::Included(end), Bound::Unbounded))
                    .next()
            };
            next = interval.end.as_deref().and_then(from);
        }
        true
    }

    fn find(&self, key: &[u8]) -> Option<&Interval> {
        let interval = &self.intervals[self.starts_up_to(key).checked_sub(1)?];
        interval
            .end
            .as_deref()
            .is_none_or(|end| key < end)
            .then_some(interval)
    }

    /// The number of intervals that start at or before a key.
    fn starts_up_to(&self, key: &[u8]) -> usize {
        let Some(rest) = key.strip_prefix(&*self.prefix) else {
            return if key < &*self.prefix {
                0
            } else {
                self.intervals.len()
            };
        };
        let own = head(rest);
        let up_to = self.heads.partition_point(|it| *it <= own);
        if up_to == 0 || self.heads[up_to - 1] < own || &*self.intervals[up_to - 1].start <= key {
            return up_to;
        }
        let below = self.heads[..up_to].partition_point(|it| *it < own);
        below + self.intervals[below..up_to].partition_point(|it| &*it.start <= key)
    }
}

/// The first bytes as a number, filled up with zeros. Keys with different heads are ordered as their heads are.
fn head(key: &[u8]) -> u128 {
    match key.first_chunk() {
        Some(bytes) => u128::from_be_bytes(*bytes),
        None => u128::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0))),
    }
}
