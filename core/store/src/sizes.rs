//! Sizes that are constants in a server but can be lowered in a simulation.
//!
//! A simulated cluster has a few dozen keys and a few thousand entries, so it rarely fills a leaf or a batch. Most
//! limits are part of the member's configuration for that reason. The sizes here are used where the configuration is
//! not available, some of them in hot loops. With the `simulation` feature they can be lowered per thread. Without it
//! they are compile-time constants, and nothing is counted.

#[cfg(feature = "simulation")]
use std::cell::Cell;

/// Names an adjustable size. The constant and its rationale are defined where the size is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// Keys in a leaf of the keyspace. At least 2, so that a leaf can be split.
    LeafKeys,
    /// Records in a chunk of a key's history. At least 3, because the first chunk starts with three records.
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
    /// Ranges that a transaction may have without waiting for background compaction. May be 0.
    RangesBeforeCompaction,
    /// Numbers of another member's requests that are remembered.
    RequestNumbers,
    /// The work that one transaction in the log may cost.
    EntryWork,
    /// Locations in a page of the table of values.
    PageLocations,
    /// Bytes of evicted values that a sort by value has in memory.
    SortWindowsBytes,
    /// Terms of its own leadership that a member remembers.
    LedTerms,
    /// Bytes of a member's state and an incoming snapshot that may be in memory together.
    TwoStatesBytes,
    /// Bytes that an old view may keep alive under memory pressure.
    PinnedBytes,
}

impl Size {
    /// Whether `amount` is at least this size. `usual` is the value of the constant.
    #[inline(always)]
    pub fn is_reached(self, amount: usize, usual: usize) -> bool {
        self.counted(amount >= self.measured(amount, usual))
    }

    /// Whether `amount` exceeds this size. `usual` is the value of the constant.
    #[inline(always)]
    pub fn is_exceeded(self, amount: usize, usual: usize) -> bool {
        self.counted(amount > self.measured(amount, usual))
    }
}

#[cfg(not(feature = "simulation"))]
impl Size {
    /// Returns `usual`, because sizes cannot be lowered in this build.
    #[inline(always)]
    pub const fn or(self, usual: usize) -> usize {
        usual
    }

    /// The constant.
    #[inline(always)]
    const fn measured(self, _: usize, usual: usize) -> usize {
        usual
    }

    /// Returns `is_reached` without counting it.
    #[inline(always)]
    pub const fn counted(self, is_reached: bool) -> bool {
        is_reached
    }
}

#[cfg(feature = "simulation")]
impl Size {
    /// Lowers this size for the current thread. Call it before the thread creates any store or member.
    pub fn lower_to(self, size: usize) {
        LOWERED.with(|all| all[self as usize].set(size));
    }

    /// How often this size was reached on this thread.
    pub fn times_reached(self) -> u64 {
        REACHED.with(|all| all[self as usize].get())
    }

    /// The largest amount by which this size was exceeded on this thread.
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

    /// Returns the lowered size, or `usual` if the size was not lowered.
    pub fn or(self, usual: usize) -> usize {
        LOWERED.with(|all| all[self as usize].get()).min(usual)
    }

    /// Increments this size's counter if `is_reached`, and returns `is_reached`.
    pub fn counted(self, is_reached: bool) -> bool {
        if is_reached {
            REACHED.with(|all| all[self as usize].update(|times| times + 1));
        }
        is_reached
    }
}

#[cfg(feature = "simulation")]
thread_local! {
    static LOWERED: [Cell<usize>; SIZES] = const { [const { Cell::new(usize::MAX) }; SIZES] };
    static EXCESS: [Cell<usize>; SIZES] = const { [const { Cell::new(0) }; SIZES] };
    static REACHED: [Cell<u64>; SIZES] = const { [const { Cell::new(0) }; SIZES] };
}

/// The number of sizes.
#[cfg(feature = "simulation")]
pub const SIZES: usize = Size::PinnedBytes as usize + 1;
