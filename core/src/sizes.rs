//! Sizes that are constants on a server, and that a simulation can lower.
//!
//! A simulated cluster has a few dozen keys and a few thousand entries, so it rarely fills a leaf or a batch. Most limits
//! are in the configuration of a member for that reason. The sizes here are not: they are used far from it, and some in the
//! innermost loops. With the feature `failpoints` they can be lowered for a whole thread. Without it each is its constant at
//! compile time, and nothing is counted.

#[cfg(feature = "failpoints")]
use std::cell::Cell;

/// A size. Its constant, and the reason for that value, are where it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// Keys in a leaf of the keyspace. At least 2, so that a leaf can be split.
    LeafKeys,
    /// Records in a chunk of the history of a key. At least 2, with which the first chunk begins.
    ChunkRecords,
    /// Revisions in a block of the event log.
    BlockRevisions,
    /// Bytes of a range's response that are encoded at a time.
    RangePieceBytes,
    /// Revisions in one response to a watcher that catches up.
    WatchRevisions,
    /// Bytes of a large revision that are encoded at a time.
    WatchPieceBytes,
    /// Pending appends to one follower.
    PendingAppends,
    /// Entries between two stored hashes of the state.
    DigestInterval,
    /// Stored hashes of the state.
    Digests,
    /// Ranges of a transaction that does not wait for background compaction. May be 0.
    RangesBeforeCompaction,
    /// Numbers of another member's requests that are remembered.
    RequestNumbers,
    /// Terms that a member remembers to have led.
    LedTerms,
}

impl Size {
    /// Whether an amount is at least this size, whose constant is `usual`.
    #[inline(always)]
    pub(crate) fn is_reached(self, amount: usize, usual: usize) -> bool {
        self.counted(amount >= self.measured(amount, usual))
    }

    /// Whether an amount is more than this size, whose constant is `usual`.
    #[inline(always)]
    pub(crate) fn is_exceeded(self, amount: usize, usual: usize) -> bool {
        self.counted(amount > self.measured(amount, usual))
    }
}

#[cfg(not(feature = "failpoints"))]
impl Size {
    /// The constant.
    #[inline(always)]
    pub(crate) const fn or(self, usual: usize) -> usize {
        usual
    }

    /// The constant.
    #[inline(always)]
    const fn measured(self, _: usize, usual: usize) -> usize {
        usual
    }

    /// Returns whether the size is reached.
    #[inline(always)]
    pub(crate) const fn counted(self, is_reached: bool) -> bool {
        is_reached
    }
}

#[cfg(feature = "failpoints")]
impl Size {
    /// Lowers this size on this thread, before any store or member exists there.
    pub fn lower_to(self, size: usize) {
        LOWERED.with(|all| all[self as usize].set(size));
    }

    /// How often this size was reached on this thread.
    pub fn times_reached(self) -> u64 {
        REACHED.with(|all| all[self as usize].get())
    }

    /// The most by which an amount was above this size on this thread.
    pub fn largest_excess(self) -> usize {
        EXCESS.with(|all| all[self as usize].get())
    }

    /// As [`Size::or`]. Notes by how much an amount is above it.
    fn measured(self, amount: usize, usual: usize) -> usize {
        let size = self.or(usual);
        if amount > size {
            EXCESS.with(|all| all[self as usize].update(|most| most.max(amount - size)));
        }
        size
    }

    /// The lowered size, or else the constant.
    pub(crate) fn or(self, usual: usize) -> usize {
        LOWERED.with(|all| all[self as usize].get()).min(usual)
    }

    /// Counts that the size is reached, if it is. Returns whether it is.
    pub(crate) fn counted(self, is_reached: bool) -> bool {
        if is_reached {
            REACHED.with(|all| all[self as usize].update(|times| times + 1));
        }
        is_reached
    }
}

#[cfg(feature = "failpoints")]
thread_local! {
    static LOWERED: [Cell<usize>; SIZES] = const { [const { Cell::new(usize::MAX) }; SIZES] };
    static EXCESS: [Cell<usize>; SIZES] = const { [const { Cell::new(0) }; SIZES] };
    static REACHED: [Cell<u64>; SIZES] = const { [const { Cell::new(0) }; SIZES] };
}

/// The number of sizes.
#[cfg(feature = "failpoints")]
pub const SIZES: usize = Size::LedTerms as usize + 1;
