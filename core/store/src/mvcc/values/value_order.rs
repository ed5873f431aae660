//! Sorts records by values that may not fit into memory together.
//!
//! The sort is a most-significant-digit radix sort. It orders the records by where each value departs from the first one, and by
//! a window from there on. It then does the same with each group of ties. So equal values are read only once.

use std::cmp::Ordering;

use crate::api::error::KvError;
use crate::mvcc::record::Record;
use crate::sizes::Size;

/// The memory of all windows of one pass, in bytes.
const WINDOWS_BYTES: usize = 4 << 20;

/// Where a value departs from the pivot. It is small, because a full store needs one for each key.
struct Departure {
    side: Ordering,
    shared: u32,
    /// The place of the record in its span, and of its window.
    index: u32,
    window_len: u32,
}

impl Departure {
    fn key<'a>(&self, windows: &'a [u8], stride: usize) -> (Ordering, u32, &'a [u8]) {
        let Self { side, shared, .. } = *self;
        // On either side, a value is the closer to the pivot the more it shares with it.
        let rank = if side.is_gt() { !shared } else { shared };
        let window = &windows[self.index as usize * stride..];
        (side, rank, &window[..self.window_len as usize])
    }
}

/// Sorts `records` by value. Equal ones keep their order. `load` returns a record with its value.
pub(crate) fn sort(
    records: &mut [&Record],
    descending: bool,
    mut load: impl FnMut(&Record) -> Result<Record, KvError>,
) -> Result<(), KvError> {
    let mut ties = vec![(0..records.len(), 0)];
    while let Some((span, offset)) = ties.pop() {
        Size::SortWindowsBytes.counted(offset > 0);
        let width = Size::SortWindowsBytes
            .or(WINDOWS_BYTES)
            .div_ceil(span.len());
        let pivot = load(records[span.start])?;
        let pivot = &pivot.value()[offset..];
        let unsorted = records[span.clone()].to_vec();
        let longest = unsorted.iter().map(|it| it.value_len() - offset).max();
        let stride = width.min(longest.unwrap_or(0));
        let mut windows = Vec::with_capacity(stride * span.len());
        let mut departures = Vec::with_capacity(span.len());
        for (record, index) in unsorted.iter().zip(0..) {
            let loaded = load(record)?;
            let rest = &loaded.value()[offset..];
            let shared = pivot.iter().zip(rest).take_while(|(a, b)| a == b).count();
            let side = rest.get(shared).cmp(&pivot.get(shared));
            let window = &rest[shared..rest.len().min(shared + width)];
            windows.resize(index as usize * stride, 0);
            windows.extend_from_slice(window);
            let [shared, window_len] =
                [shared, window.len()].map(|it| u32::try_from(it).expect("a value is below 4 GiB"));
            departures.push(Departure {
                side,
                shared,
                index,
                window_len,
            });
        }
        let key = |it: &Departure| it.key(&windows, stride);
        // A stable sort would need more memory.
        departures.sort_unstable_by(|a, b| {
            let order = key(a).cmp(&key(b));
            let order = if descending { order.reverse() } else { order };
            order.then(a.index.cmp(&b.index))
        });
        let mut next = span.start;
        for group in departures.chunk_by(|a, b| key(a) == key(b)) {
            if group.len() > 1 && group[0].window_len as usize == width {
                ties.push((
                    next..next + group.len(),
                    offset + group[0].shared as usize + width,
                ));
            }
            for departure in group {
                records[next] = unsorted[departure.index as usize];
                next += 1;
            }
        }
    }
    Ok(())
}
