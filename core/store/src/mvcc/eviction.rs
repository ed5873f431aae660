//! Eviction: frees the memory of values that a checkpoint has written, oldest first. No response depends on it.

use std::sync::Arc;

use super::history::History;
use super::record::Record;
use super::store::Store;
use super::values::file_set::FileSet;
use super::values::{Evictions, needs_files, take_batch, unloaded};
use crate::api::key::KeyRange;

/// The bytes of values that [`Store::load_all`] reads at a time.
const BATCH_BYTES: usize = 1 << 20;

impl Store {
    /// Begins to count the values that are longer than `inline_bytes`. This reads all records.
    pub fn track_values(&mut self, inline_bytes: usize) {
        self.residency.inline_bytes = Some(inline_bytes);
        let written = self.written_revision();
        for record in self.view.histories(KeyRange::ALL).flat_map(History::iter) {
            match record.mod_revision() > written {
                true => self.residency.add(record),
                false => self.residency.resident_bytes += self.residency.bytes_of(record),
            }
        }
    }

    /// The total length of the large values that are in memory.
    pub fn resident_value_bytes(&self) -> u64 {
        self.residency.resident_bytes
    }

    /// Switches to the files of a checkpoint of this store.
    pub fn set_files(&mut self, files: Arc<FileSet>) {
        self.view.files = files;
        self.view.moves += 1;
    }

    /// Evicts values until at most `budget` bytes are left, and examines at most `records_max` records. Returns whether
    /// another call may evict more.
    pub fn evict(&mut self, budget: u64, records_max: usize) -> bool {
        let written = self.written_revision();
        for _ in 0..records_max {
            if self.residency.resident_bytes <= budget {
                return false;
            }
            let Some(candidate) = self.eviction.next_candidate(&self.view, written) else {
                return false;
            };
            if let Some(record) = candidate.filter(|it| self.residency.bytes_of(it) > 0) {
                self.replace(record.evicted());
            }
        }
        true
    }

    /// The revision up to which the files have all large values.
    fn written_revision(&self) -> i64 {
        let files = &self.view.files;
        if Some(files.inline_bytes) <= self.residency.inline_bytes {
            files.revision
        } else {
            0
        }
    }

    /// Replaces a retained record with its evicted or its loaded form. Before an eviction the caller must know that the
    /// files have the value. A repaired value is not evicted.
    pub fn replace(&mut self, record: Record) {
        if let Some(old) = self.view.own_copy(&record)
            && self.residency.exchange(old, &record)
        {
            self.view.evictions.note(&record);
            self.view.replace(record);
        }
    }

    /// Takes an intact copy of a damaged value, which the next checkpoint writes. Returns whether it was needed.
    pub fn repair(&mut self, record: Record) -> bool {
        if needs_files([&record]) || self.view.own_copy(&record) != Some(&record) {
            return false;
        }
        self.replace(record.clone());
        self.residency
            .repaired
            .insert(record.position(), record)
            .is_none()
    }

    /// Notes that a checkpoint has written `bytes` of new values and these repaired ones.
    pub fn mark_written(&mut self, bytes: u64, repaired: &[Record]) {
        self.residency.unwritten_bytes -= bytes;
        for record in repaired {
            self.residency.repaired.remove(&record.position());
            self.eviction.revisit();
        }
    }

    /// Loads all evicted values of a store without compacted records, except damaged ones. It waits for the disk.
    pub fn load_all(&mut self) {
        let (mut last, mut evictions) = (None, Evictions::default());
        loop {
            let rest = unloaded(self.view.retained_after(last.as_ref()));
            let mut batch = take_batch(rest.cloned(), BATCH_BYTES);
            self.view.files.load_intact(&mut batch);
            last = batch.last().cloned();
            if last.is_none() {
                break;
            }
            batch.iter().for_each(|it| evictions.note(it));
            batch.into_iter().for_each(|it| self.replace(it));
        }
        self.view.evictions = evictions;
    }
}
