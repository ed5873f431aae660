//! Sorts records by values that may not fit into memory together.
//!
//! This is a most-significant-digit radix sort. It orders the records by a window of each value, and then orders each
//! group of ties by the next window.

use super::record::Record;
use super::view::View;
use super::work::Work;
use crate::api::error::KvError;
use crate::sizes::Size;

/// The memory of all windows of one pass, in bytes.
const WINDOWS_BYTES: usize = 32 << 20;

/// Sorts `records` by value. Equal ones keep their order.
pub(super) fn sort(
    view: &View,
    records: &mut [&Record],
    descending: bool,
    work: &mut Work,
) -> Result<(), KvError> {
    let mut ties = vec![(0..records.len(), 0)];
    while let Some((span, offset)) = ties.pop() {
        Size::SortWindowsBytes.counted(offset > 0);
        let width = Size::SortWindowsBytes
            .or(WINDOWS_BYTES)
            .div_ceil(span.len());
        let mut windows = Vec::with_capacity(span.len());
        for record in &records[span.clone()] {
            let loaded = work.load(view, record)?;
            let rest = &loaded.value()[offset..];
            windows.push((rest[..rest.len().min(width)].to_vec(), *record));
        }
        windows.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        let mut next = span.start;
        for group in windows.chunk_by(|(a, _), (b, _)| a == b) {
            if group.len() > 1 && group[0].0.len() == width {
                ties.push((next..next + group.len(), offset + width));
            }
            for (_, record) in group {
                records[next] = record;
                next += 1;
            }
        }
    }
    Ok(())
}
