//! Usage: the space that the retained records take, in total and under each prefix with a quota.
//!
//! Apply rejects entries based on these numbers, so they must be the same on all members. They therefore drop as soon
//! as a compaction is applied, regardless of how long its records stay in memory. To make that cheap, each write notes
//! in a queue which compaction will free the record that it replaces.

use std::collections::VecDeque;

use super::{INLINE_BYTES_MAX, PrefixSizes, Record, View, footprint};
use crate::api::key::KeyRange;

/// The memory that an evicted value still takes: its length, its checksum and its location.
const EVICTED_VALUE_BYTES: usize = 32;

/// The memory that is freed when a large value is evicted, and 0 for any other record.
fn evictable_bytes(record: &Record) -> u64 {
    match record.value_len() {
        ..=INLINE_BYTES_MAX => 0,
        len => (len - EVICTED_VALUE_BYTES) as u64,
    }
}

/// The space of some records, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    /// The sum of their [`Record::size`]s.
    pub(super) record_bytes: u64,
    /// The sum of their [`evictable_bytes`].
    pub(super) evictable_bytes: u64,
    /// The [`footprint`] of the puts and their keys.
    pub(super) taken_bytes: u64,
    /// That of the tombstones. A key is charged for its tombstone from its creation on, because no delete is refused.
    pub(super) tombstone_bytes: u64,
}

/// The usage of a store. It depends only on the retained records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    pub(super) total: Amount,
    queue: GarbageQueue,
    pub(super) prefix_sizes: PrefixSizes,
    /// One for each prefix, in the same order.
    prefix_queues: Vec<GarbageQueue>,
}

/// What future compactions will free, in the order of their revisions.
#[derive(Clone, Debug, Default)]
struct GarbageQueue(VecDeque<Garbage>);

/// A compaction at this revision or a later one frees so many bytes. There is one for most overwrites, so it is small.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct Garbage {
    revision: i64,
    record_bytes: u32,
    evictable_bytes: u32,
    taken_bytes: u32,
    tombstone_bytes: u32,
}

impl Usage {
    /// Computes the usage of a whole store, without tracking any prefixes.
    pub(super) fn of(view: &View) -> Self {
        let (total, queue) = count(view, b"");
        Self {
            total,
            queue,
            ..Self::default()
        }
    }

    /// Replaces the set of tracked prefixes, which must be in ascending order. This reads all records under each new
    /// prefix.
    pub(super) fn set_prefixes<'a>(
        &mut self,
        view: &View,
        prefixes: impl Iterator<Item = &'a [u8]>,
    ) {
        let mut old_queues = std::mem::take(&mut self.prefix_queues);
        let sizes = prefixes.map(|prefix| {
            let (bytes, queue) = match self.prefix_sizes.position(prefix) {
                Some(at) => (
                    self.prefix_sizes.at(at).1,
                    std::mem::take(&mut old_queues[at]),
                ),
                None => {
                    let (amount, queue) = count(view, prefix);
                    (amount.record_bytes, queue)
                }
            };
            self.prefix_queues.push(queue);
            (prefix, bytes)
        });
        self.prefix_sizes = PrefixSizes::new(sizes);
    }

    /// Counts a new record. `previous` is the live record of its key that it replaces.
    #[inline]
    pub(super) fn add(&mut self, record: &Record, previous: Option<&Record>) {
        self.total.add_change(record, previous);
        self.queue.add_change(record, previous);
        if !self.prefix_queues.is_empty() {
            self.prefix_sizes.update(record.key(), |at, bytes| {
                *bytes += record.size();
                self.prefix_queues[at].add_change(record, previous);
            });
        }
    }

    /// Stops counting what a compaction at this revision frees.
    pub(super) fn compact(&mut self, revision: i64) {
        let freed = self.queue.take_until(revision);
        self.total.record_bytes -= freed.record_bytes;
        self.total.evictable_bytes -= freed.evictable_bytes;
        self.total.taken_bytes -= freed.taken_bytes;
        self.total.tombstone_bytes -= freed.tombstone_bytes;
        let sizes = self.prefix_sizes.bytes_mut().iter_mut();
        for (bytes, queue) in sizes.zip(&mut self.prefix_queues) {
            *bytes -= queue.take_until(revision).record_bytes;
        }
    }

    /// Creates a copy that records further changes, without copying the queues. [`Usage::join`] merges it back.
    pub(super) fn fork(&self) -> Self {
        Self {
            total: self.total,
            queue: GarbageQueue::default(),
            prefix_sizes: self.prefix_sizes.clone(),
            prefix_queues: vec![GarbageQueue::default(); self.prefix_queues.len()],
        }
    }

    /// Merges the changes of a fork. This usage must not have changed since the fork was created.
    pub(super) fn join(&mut self, fork: Self) {
        (self.total, self.prefix_sizes) = (fork.total, fork.prefix_sizes);
        let queues = self.prefix_queues.iter_mut().zip(fork.prefix_queues);
        for (queue, later) in queues.chain([(&mut self.queue, fork.queue)]) {
            later.0.into_iter().for_each(|it| queue.add(it));
        }
    }

    /// Recomputes the usage from `view`, and panics if the totals or the amounts that future compactions will free
    /// differ.
    pub(super) fn validate(&self, view: &View) {
        let (total, queue) = count(view, b"");
        assert_eq!(self.total, total, "the usage is that of the records");
        assert!(self.queue.sums() == queue.sums(), "the garbage is right");
        for ((prefix, bytes), kept) in self.prefix_sizes.iter().zip(&self.prefix_queues) {
            let (amount, queue) = count(view, prefix.as_bytes());
            assert_eq!(bytes, amount.record_bytes, "the size of {prefix:?}");
            assert!(kept.sums() == queue.sums(), "the garbage of {prefix:?}");
        }
    }
}

impl Garbage {
    /// A compaction keeps all records of its own revision, because a watcher may start there.
    fn of_replaced(put: &Record, next: &Record) -> Self {
        let revision = next.mod_revision().max(put.mod_revision() + 1);
        let mut amount = Amount::default();
        amount.add_record(put);
        amount.add_replacement(next);
        Self::new(revision, amount)
    }

    fn of_tombstone(tombstone: &Record) -> Self {
        let mut amount = Amount::default();
        amount.add_record(tombstone);
        amount.add_key(tombstone.key());
        Self::new(tombstone.mod_revision() + 1, amount)
    }

    fn new(revision: i64, amount: Amount) -> Self {
        let narrow = |bytes| u32::try_from(bytes).expect("a record is smaller than 4 GiB");
        Self {
            revision,
            record_bytes: narrow(amount.record_bytes),
            evictable_bytes: narrow(amount.evictable_bytes),
            taken_bytes: narrow(amount.taken_bytes),
            tombstone_bytes: narrow(amount.tombstone_bytes),
        }
    }

    /// Both as one, if they have the same revision and the sums fit.
    fn merged(self, other: Self) -> Option<Self> {
        (self.revision == other.revision).then_some(())?;
        Some(Self {
            revision: self.revision,
            record_bytes: self.record_bytes.checked_add(other.record_bytes)?,
            evictable_bytes: self.evictable_bytes + other.evictable_bytes,
            taken_bytes: self.taken_bytes.checked_add(other.taken_bytes)?,
            tombstone_bytes: self.tombstone_bytes.checked_add(other.tombstone_bytes)?,
        })
    }
}

impl Amount {
    #[inline]
    fn add_change(&mut self, record: &Record, previous: Option<&Record>) {
        self.add_record(record);
        self.taken_bytes += footprint::of_attachment(record);
        match previous {
            Some(previous) => {
                self.add_replacement(record);
                self.taken_bytes -= footprint::of_attachment(previous);
            }
            None => self.add_key(record.key()),
        }
    }

    fn add_record(&mut self, record: &Record) {
        self.record_bytes += record.size();
        self.evictable_bytes += evictable_bytes(record);
        self.taken_bytes += footprint::of_record(record);
    }

    fn add_key(&mut self, key: &[u8]) {
        self.taken_bytes += footprint::of_key(key);
        self.tombstone_bytes += footprint::of_tombstone(key);
    }

    fn add_replacement(&mut self, next: &Record) {
        if !next.is_tombstone() {
            self.taken_bytes += footprint::REPLACED;
        }
    }

    fn add(&mut self, garbage: Garbage) {
        self.record_bytes += u64::from(garbage.record_bytes);
        self.evictable_bytes += u64::from(garbage.evictable_bytes);
        self.taken_bytes += u64::from(garbage.taken_bytes);
        self.tombstone_bytes += u64::from(garbage.tombstone_bytes);
    }
}

impl GarbageQueue {
    #[inline]
    fn add_change(&mut self, record: &Record, previous: Option<&Record>) {
        if let Some(previous) = previous {
            self.add(Garbage::of_replaced(previous, record));
        }
        if record.is_tombstone() {
            self.add(Garbage::of_tombstone(record));
        }
    }

    /// The garbage of a write has its revision or the next, so its place is near the end.
    fn add(&mut self, garbage: Garbage) {
        let mut at = self.0.len();
        while at > 0 && self.0[at - 1].revision > garbage.revision {
            at -= 1;
        }
        match at.checked_sub(1).and_then(|it| self.0[it].merged(garbage)) {
            Some(merged) => self.0[at - 1] = merged,
            None => self.0.insert(at, garbage),
        }
    }

    fn take_until(&mut self, revision: i64) -> Amount {
        let count = self.0.partition_point(|it| it.revision <= revision);
        let mut freed = Amount::default();
        self.0.drain(..count).for_each(|it| freed.add(it));
        if self.0.len() < self.0.capacity() / 4 {
            self.0.shrink_to(2 * self.0.len());
        }
        freed
    }

    /// One amount for each revision.
    fn sums(&self) -> Vec<(i64, Amount)> {
        let mut sums = Vec::<(i64, Amount)>::new();
        for garbage in &self.0 {
            if sums.last().is_none_or(|it| it.0 != garbage.revision) {
                sums.push((garbage.revision, Amount::default()));
            }
            sums.last_mut().expect("one was pushed").1.add(*garbage);
        }
        sums
    }
}

/// Reads the retained records under a prefix.
fn count(view: &View, prefix: &[u8]) -> (Amount, GarbageQueue) {
    let (mut amount, mut all) = (Amount::default(), Vec::<Garbage>::new());
    // A range delete leaves two pieces of garbage for each of its keys, which would take much memory until they are sorted.
    let mut add = |garbage| {
        let mut recent = all.iter_mut().rev().take(4);
        match recent.find_map(|it| Some((it.merged(garbage)?, it))) {
            Some((sum, it)) => *it = sum,
            None => all.push(garbage),
        }
    };
    let histories = view.histories(KeyRange::From(prefix));
    for history in histories.take_while(|it| it.key().starts_with(prefix)) {
        let mut live = None;
        for record in history.retained(view.compact_revision) {
            amount.add_change(record, live);
            if let Some(previous) = live.take() {
                add(Garbage::of_replaced(previous, record));
            }
            match record.is_tombstone() {
                true => add(Garbage::of_tombstone(record)),
                false => live = Some(record),
            }
        }
    }
    all.sort_unstable_by_key(|it| it.revision);
    all.dedup_by(|later, first| first.merged(*later).map(|sum| *first = sum).is_some());
    all.shrink_to_fit();
    (amount, GarbageQueue(all.into()))
}
