//! Compares and sorts records by values that may not fit into memory together.
//!
//! The sort is a most-significant-digit radix sort. It orders the records by where each value departs from the first one, and by
//! a window from there on. It then does the same with each group of ties. So equal values are read only once.
//! That takes memory for each record, so many records are sorted in runs, which are read once more to be merged.

use std::cmp::Ordering;

use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::record::Record;
use crate::mvcc::view::View;
use crate::mvcc::work::Work;
use crate::sizes::Size;

/// The memory of all windows of one pass, in bytes.
const WINDOWS_BYTES: usize = 4 << 20;

/// A record takes about this many bytes besides its window, so a run is as long as the windows allow with this width.
const RECORD_BYTES: usize = 128;

/// How the value of `record` compares with `given`. The keys up to `range_end` are compared next.
pub(crate) fn compare(
    view: &View,
    record: &Record,
    given: &[u8],
    range_end: &[u8],
    work: &mut Work,
) -> Result<Ordering, KvError> {
    match &mut work.compared {
        _ if !record.is_evicted() => Ok(record.value().cmp(given)),
        Some(compared) => {
            let rest = KeyRange::new(record.key(), range_end);
            compared.order(record, view.newest_retained(rest))
        }
        None => Ok(work.load(view, record)?.value().cmp(given)),
    }
}

/// Whether only [`sort`] can order these records, because a value is not in memory.
pub(crate) fn needs_files(records: &[&Record]) -> bool {
    records.iter().any(|it| it.is_evicted())
}

/// Sorts `records` by value. Equal ones keep their order.
pub(crate) fn sort(
    view: &View,
    records: &mut [&Record],
    descending: bool,
    work: &mut Work,
) -> Result<(), KvError> {
    let length = (Size::SortWindowsBytes.or(WINDOWS_BYTES) / RECORD_BYTES).max(4);
    for run in records.chunks_mut(length) {
        sort_run(view, run, descending, work)?;
    }
    if records.len() <= length {
        return Ok(());
    }
    let runs = records.to_vec();
    // The first unmerged record of each run, with its index in `runs`. The next one to be merged is the last.
    let mut heads = Vec::<(Record, usize)>::new();
    let mut unloaded = Vec::from_iter((0..runs.len()).step_by(length));
    for merged in records {
        for at in unloaded.drain(..) {
            let head = work.load(view, runs[at])?;
            let place = heads.partition_point(|(other, other_at)| {
                let order = other.value().cmp(head.value());
                let order = if descending { order.reverse() } else { order };
                order.then(other_at.cmp(&at)).is_gt()
            });
            heads.insert(place, (head, at));
        }
        let (_, at) = heads.pop().expect("a record is unmerged");
        *merged = runs[at];
        unloaded.extend(Some(at + 1).filter(|next| next % length != 0 && *next < runs.len()));
    }
    Ok(())
}

fn sort_run(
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
        let pivot = work.load(view, records[span.start])?;
        let pivot = &pivot.value()[offset..];
        let mut windows = Vec::with_capacity(span.len());
        for record in &records[span.clone()] {
            let loaded = work.load(view, record)?;
            let rest = &loaded.value()[offset..];
            let shared = pivot.iter().zip(rest).take_while(|(a, b)| a == b).count();
            let side = rest.get(shared).cmp(&pivot.get(shared));
            // On either side, a value is the closer to the pivot the more it shares with it.
            let rank = if side.is_gt() { !shared } else { shared };
            let window = rest[shared..rest.len().min(shared + width)].to_vec();
            windows.push(((side, rank, window, shared), *record));
        }
        windows.sort_by(|(a, _), (b, _)| if descending { b.cmp(a) } else { a.cmp(b) });
        let mut next = span.start;
        for group in windows.chunk_by(|(a, _), (b, _)| a == b) {
            let (.., window, shared) = &group[0].0;
            if group.len() > 1 && window.len() == width {
                ties.push((next..next + group.len(), offset + shared + width));
            }
            for (_, record) in group {
                records[next] = record;
                next += 1;
            }
        }
    }
    Ok(())
}
