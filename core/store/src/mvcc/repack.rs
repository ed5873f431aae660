//! Repacking: moves records to new allocations. No response depends on it.
//!
//! A page of the allocator serves one size class for as long as any record is left on it. So if values change their size,
//! the old pages stay, mostly empty. The allocator fills one page after the other, so the copies need fewer of them.

use super::{Record, Store, footprint};

impl Store {
    /// Moves up to `records_max` retained records that follow `last`. Returns the last of them, or `None` at the end.
    pub fn repack(&mut self, last: Option<&Record>, records_max: usize) -> Option<Record> {
        let mut records = Vec::from_iter(
            self.view
                .retained_after(last)
                .take(records_max.max(1))
                .cloned(),
        );
        // Tombstones and large values do not stay for long.
        for record in records
            .iter()
            .filter(|it| !it.is_tombstone() && self.residency.bytes_of(it) == 0)
        {
            self.view.released_bytes += footprint::of_any(record);
            self.view.replace(record.reallocated());
        }
        records.pop()
    }
}
