//! A set of keys, as sorted intervals that neither overlap nor touch.

use std::ops::{Bound, Range};
use std::sync::Arc;

use crate::api::key::{KeyRange, Keys};

/// Each set has its own copy of the prefix, so its length is limited.
const PREFIX_BYTES_MAX: usize = 256;

/// An immutable set of keys. A lookup takes logarithmic time and mostly compares integers instead of byte strings.
#[derive(Default)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub(crate) struct IntervalSet {
    intervals: Vec<Interval>,
    /// What the starts of all intervals begin with.
    prefix: Box<[u8]>,
    /// The [`head`] of each start after that prefix.
    heads: Vec<u128>,
    /// The same of each end. The largest number stands for an end after all keys with the prefix.
    end_heads: Vec<u128>,
    /// The ranges before they were merged that contain no other one. Both their starts and their ends ascend.
    innermost: Vec<Range<Arc<[u8]>>>,
}

/// A range of keys. Clones share its bytes, so the sets of many users do not multiply the keys of a role.
#[derive(Clone)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub(crate) struct Interval {
    start: Arc<[u8]>,
    /// The first key after the interval. `None` if there is none.
    end: Option<Arc<[u8]>>,
}

impl Interval {
    /// The interval of these fields of a request. Only the end of a single key takes new memory.
    pub(crate) fn sharing(key: &Arc<[u8]>, range_end: &Arc<[u8]>) -> Self {
        Self {
            start: Arc::clone(key),
            end: match KeyRange::new(key, range_end) {
                KeyRange::One(key) => Some([key, &[0]].concat().into()),
                KeyRange::Between(..) => Some(Arc::clone(range_end)),
                KeyRange::From(_) => None,
            },
        }
    }
}

impl From<KeyRange<'_>> for Interval {
    fn from(range: KeyRange<'_>) -> Self {
        Self::sharing(&range.start().into(), &range.end().into())
    }
}

impl IntervalSet {
    /// Builds the union of `ranges`, which must all be non-empty.
    pub(crate) fn new(ranges: impl Iterator<Item = impl Into<Interval>>) -> Self {
        let mut ranges: Vec<Interval> = ranges.map(Into::into).collect();
        ranges.sort_by(|one, other| one.start.cmp(&other.start));
        let mut intervals: Vec<Interval> = Vec::new();
        let mut innermost: Vec<Range<Arc<[u8]>>> = Vec::new();
        for Interval { start, end } in ranges {
            if let Some(end) = &end {
                while innermost.pop_if(|outer| outer.end >= *end).is_some() {}
                innermost.push(Arc::clone(&start)..Arc::clone(end));
            }
            match intervals.last_mut() {
                Some(last) if last.end.as_deref().is_none_or(|it| *start <= *it) => {
                    last.end = last.end.take().zip(end).map(|(one, other)| one.max(other));
                }
                _ => intervals.push(Interval { start, end }),
            }
        }
        let (Some(first), Some(last)) = (intervals.first(), intervals.last()) else {
            return Self::default();
        };
        let common = first
            .start
            .iter()
            .zip(&*last.start)
            .take(PREFIX_BYTES_MAX)
            .take_while(|(a, b)| a == b)
            .count();
        let prefix = &first.start[..common];
        let end_head = |it: &Interval| Some(head(it.end.as_deref()?.strip_prefix(prefix)?));
        Self {
            prefix: prefix.into(),
            end_heads: intervals
                .iter()
                .map(|it| end_head(it).unwrap_or(u128::MAX))
                .collect(),
            heads: intervals
                .iter()
                .map(|it| head(&it.start[common..]))
                .collect(),
            intervals,
            innermost,
        }
    }

    /// Whether the set contains every key of `range`. As in etcd, an empty range is covered if its start is.
    pub(crate) fn covers(&self, range: KeyRange<'_>) -> bool {
        self.find(range.start())
            .is_some_and(|interval| match (range, &interval.end) {
                (KeyRange::One(_), _) | (_, None) => true,
                (KeyRange::Between(_, end), Some(own)) => end <= &**own,
                (KeyRange::From(_), Some(_)) => false,
            })
    }

    /// Whether the end of `range` lies so far below its start that one of the original ranges is between the two. etcd may
    /// deny such a range although its start is covered, depending on the shape of its interval tree.
    pub(super) fn is_inverted_across_a_range(&self, range: KeyRange<'_>) -> bool {
        let KeyRange::Between(start, end) = range else {
            return false;
        };
        let first = || self.innermost.partition_point(|it| *it.start < *end);
        end < start
            && self
                .innermost
                .get(first())
                .is_some_and(|it| *it.end <= *start)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Whether the set contains all of `keys`. It examines at most one key per interval.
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
        let mut candidates = &self.intervals[..];
        if let Some(own) = key.strip_prefix(&*self.prefix).map(head) {
            let last = count_up_to(&self.heads, own).checked_sub(1)?;
            // Mostly the numbers decide, and the interval itself is not read.
            if self.heads[last] < own && own < self.end_heads[last] {
                return Some(&candidates[last]);
            }
            let below = self.heads.partition_point(|it| *it < own);
            candidates = &candidates[below.saturating_sub(1)..=last];
        }
        let started = &candidates[..candidates.partition_point(|it| &*it.start <= key)];
        started
            .last()
            .filter(|it| it.end.as_deref().is_none_or(|end| key < end))
    }
}

/// How many of the sorted numbers are at most `own`. Each step reads three of them, which the processor does at once.
fn count_up_to(sorted: &[u128], own: u128) -> usize {
    let (mut first, mut length) = (0, sorted.len());
    while length >= 4 {
        let quarter = length / 4;
        first += quarter
            * (1..4)
                .filter(|it| sorted[first + it * quarter] <= own)
                .count();
        length -= 3 * quarter;
    }
    first
        + sorted[first..first + length]
            .iter()
            .filter(|it| **it <= own)
            .count()
}

/// The first bytes as a number, filled up with zeros. Keys with different heads are ordered as their heads are.
fn head(key: &[u8]) -> u128 {
    let key = &key[..key.len().min(16)];
    let word = |bytes: &[u8; 8]| u128::from(u64::from_be_bytes(*bytes));
    match (key.first_chunk(), key.last_chunk()) {
        // Where the two overlap they are equal.
        (Some(first), Some(last)) => word(first) << 64 | word(last) << (8 * (16 - key.len())),
        _ => key
            .iter()
            .rfold(0, |head, byte| head >> 8 | u128::from(*byte) << 120),
    }
}
