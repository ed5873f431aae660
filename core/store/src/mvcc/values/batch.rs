//! Batches of records whose values are fetched together, from a disk or from a peer.
//!
//! A fetch replaces evicted records in place. Those that are still evicted afterwards are the ones that it could not get.

use crate::mvcc::record::Record;

/// Takes records until they have `bytes` with their values. The result is empty only if there are no more records.
pub fn take_batch(records: impl Iterator<Item = Record>, bytes: usize) -> Vec<Record> {
    let (mut batch, mut taken) = (Vec::new(), 0);
    for record in records {
        taken += record.loaded_len();
        batch.push(record);
        if taken >= bytes {
            break;
        }
    }
    batch
}

/// Whether any of `records` has to be fetched before its value can be used.
#[inline]
pub fn needs_files<'a>(records: impl IntoIterator<Item = &'a Record>) -> bool {
    records.into_iter().any(Record::is_evicted)
}

/// Those of `records` that have to be fetched before their values can be used.
pub fn unloaded<'a>(
    records: impl IntoIterator<Item = &'a Record>,
) -> impl Iterator<Item = &'a Record> {
    records.into_iter().filter(|it| it.is_evicted())
}

/// Where the answer to a fetch of the [`unloaded`] records goes, in the same order.
pub fn places(batch: &mut [Record]) -> impl Iterator<Item = &mut Record> {
    batch.iter_mut().filter(|it| it.is_evicted())
}

/// The result of a fetch for one record of its batch.
///
/// # Errors
/// The record itself, if the fetch could not get its value.
pub fn fetched(record: Record) -> Result<Record, Record> {
    match record.is_evicted() {
        true => Err(record),
        false => Ok(record),
    }
}
