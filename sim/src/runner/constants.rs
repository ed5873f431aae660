//! Lowers constants of the core, so that the few keys and entries of a world are enough to fill leaves, chunks and
//! batches.

use metastore_checkers::{Failure, bounds};
use metastore_core::sizes::{SIZES, Size};

use crate::runner::rng::Rng;
use crate::runner::sometimes::{Situation, Sometimes};

/// Each size, its small values from the smallest on, and the situation in which it is reached.
#[rustfmt::skip]
const ALL: [(Size, [usize; 3], Situation); SIZES] = [
    (Size::LeafKeys, [2, 4, 5], Situation::LeafSplit),
    (Size::ChunkRecords, [3, 3, 5], Situation::HistoryChunkClosed),
    (Size::BlockRevisions, [1, 2, 7], Situation::EventBlockClosed),
    (Size::RangePieceBytes, [1, 8, 100], Situation::RangeInPieces),
    (Size::WatchRevisions, [1, 2, 5], Situation::WatchBatchFull),
    (Size::WatchPieceBytes, [1, 50, 500], Situation::RevisionInPieces),
    (Size::PendingAppends, [1, 2, 4], Situation::AppendWaited),
    (Size::DigestInterval, [1, 3, 16], Situation::DigestStored),
    (Size::Digests, [1, 2, 8], Situation::DigestDropped),
    (Size::RangesBeforeCompaction, [0, 1, 2], Situation::TxnWaitedForCompaction),
    (Size::RequestNumbers, [1, 4, 16], Situation::RequestNumberDropped),
    (Size::EntryWork, [5000, 6000, 8000], Situation::TxnRolledBack),
    (Size::PageLocations, [1, 2, 8], Situation::LocationPageSplit),
    (Size::SortWindowsBytes, [1, 4, 16], Situation::SortedInWindows),
    (Size::LedTerms, [1, 2, 3], Situation::LedTermDropped),
    (Size::TwoStatesBytes, [5000, 1 << 30, 1 << 30], Situation::SnapshotSpooled),
    (Size::PinnedBytes, [1, 300, 3000], Situation::Repacked),
];

/// The sizes that limit a collection. The others say when a piece of work ends.
const COLLECTIONS: [Size; 7] = [
    Size::LeafKeys,
    Size::ChunkRecords,
    Size::BlockRevisions,
    Size::PendingAppends,
    Size::Digests,
    Size::RequestNumbers,
    Size::LedTerms,
];

/// Lowers the sizes for a world. Call it before the cluster is created.
pub(crate) fn lower(constants_seed: u64) {
    for (size, small, _) in ALL {
        if let Some(small) = draw(constants_seed, &format!("{size:?}"), small) {
            size.lower_to(small);
        }
    }
}

/// Picks one of the `small` values for the size `name`, or `None` to keep the default. A seed of 0 lowers nothing, and
/// a multiple of four always picks the smallest value.
pub(crate) fn draw<T: Copy>(constants_seed: u64, name: &str, small: [T; 3]) -> Option<T> {
    match constants_seed {
        0 => None,
        seed if seed.is_multiple_of(4) => Some(small[0]),
        seed => small.get(Rng::new(seed, name).index(5)).copied(),
    }
}

/// Adds the number of times that each size was reached to the situation counts, at the end of a run.
pub(crate) fn count(sometimes: &Sometimes) {
    for (size, _, situation) in ALL {
        sometimes.saw_times(situation, size.times_reached());
    }
}

/// Checks that no collection has outgrown its limit so far.
pub(crate) fn check_collections() -> Result<(), Failure> {
    let check = |size: &Size| bounds::check_collection(&format!("{size:?}"), size.largest_excess());
    COLLECTIONS.iter().try_for_each(check)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use metastore_core::mvcc::{Changes, Store};
    use metastore_proto::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn every_size_has_its_row() {
        assert!((0..).zip(ALL).all(|(place, it)| it.0 as usize == place));
    }

    #[test]
    fn a_size_is_usual_in_some_worlds_and_has_each_small_value_in_others() {
        let drawn = |seed| draw(seed, "size", [1, 2, 3]);
        let all: BTreeSet<_> = (1..100).map(drawn).collect();
        assert_eq!(all, [None, Some(1), Some(2), Some(3)].into());
        assert_eq!((drawn(0), drawn(8)), (None, Some(1)));
    }

    #[test]
    fn ten_keys_split_leaves_only_if_these_are_lowered() {
        let splits = |constants_seed| {
            lower(constants_seed);
            let mut store = Store::new();
            for key in 0..10 {
                let put = PutRequest {
                    key: vec![key],
                    ..PutRequest::default()
                };
                store
                    .put(&put, &mut Changes::default())
                    .expect("it is valid");
            }
            Size::LeafKeys.times_reached()
        };
        assert_eq!(splits(0), 0);
        assert_eq!(splits(4), 4);
    }
}
