//! Batches of records whose values are fetched together, from a disk or from a peer.
//!
//! A fetch replaces evicted records in place. Those that are still evicted afterwards are the ones that it could not get.

use crate::mvcc::record::Record;
use crate::mvcc::view::View;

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

/// The records of `batch` that lack their values.
pub fn unloaded(batch: &[Record]) -> Vec<Record> {
    Vec::from_iter(batch.iter().filter(|it| it.is_evicted()).cloned())
}

/// Where the answer to a fetch of the [`unloaded`] records goes, in the same order.
pub fn places(batch: &mut [Record]) -> impl Iterator<Item = &mut Record> {
    batch.iter_mut().filter(|it| it.is_evicted())
}

impl View {
    /// Loads about `bytes` of the evicted records that follow `last`, and waits for the disk. Damaged ones stay evicted.
    pub(crate) fn load_after(&self, last: Option<&Record>, bytes: usize) -> Vec<Record> {
        let evicted = self.retained_after(last).filter(|it| it.is_evicted());
        let mut batch = take_batch(evicted.cloned(), bytes);
        self.files.load_intact(&mut batch);
        batch
    }
}
