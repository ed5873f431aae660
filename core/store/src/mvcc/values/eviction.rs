//! Eviction: frees the memory of values that a checkpoint has written, oldest first. No response depends on it.
//!
//! The event log has the records in the order of their age, so a cursor in it finds the next one without a search. Records
//! that a compaction has removed from the log before the cursor reached them are found by a sweep of the keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::file_set::FileSet;
use crate::api::key::KeyRange;
use crate::mvcc::history::History;
use crate::mvcc::record::{Position, Record};
use crate::mvcc::store::Store;

/// The bytes of values that [`Store::load_all`] reads at a time.
const BATCH_BYTES: usize = 1 << 20;

/// What a store knows about the large values that it has in memory. It is local to a member.
#[derive(Clone, Debug, Default)]
pub struct Residency {
    /// A value is large if it is longer than this. `None` until [`Store::track_values`] is called.
    pub inline_bytes: Option<usize>,
    /// The total length of the large values in memory.
    pub(crate) resident_bytes: u64,
    /// The total length of the large values that were put since the last durable checkpoint.
    pub unwritten_bytes: u64,
    /// The records whose copy on disk is damaged. They stay in memory until a checkpoint has written them again.
    pub repaired: BTreeMap<Position, Record>,
    /// The revision of the next record in the event log, and its index there.
    next: (i64, usize),
    sweep: Option<Sweep>,
    /// Whether records that are older than the cursor may be in memory, so that another sweep is needed.
    has_skipped: bool,
}

/// A pass over the keyspace that evicts the records before the cursor.
#[derive(Clone, Debug, Default)]
struct Sweep {
    last: Option<Record>,
}

impl Residency {
    #[inline]
    pub(crate) fn add(&mut self, record: &Record) {
        let bytes = self.bytes_of(record);
        self.resident_bytes += bytes;
        self.unwritten_bytes += bytes;
    }

    pub(crate) fn remove(&mut self, record: &Record) {
        self.resident_bytes -= self.bytes_of(record);
    }

    /// The length of the record's value if that is large and in memory, and otherwise 0.
    pub(crate) fn bytes_of(&self, record: &Record) -> u64 {
        match (self.inline_bytes, record.value_len()) {
            (Some(inline), len) if len > inline && !record.is_evicted() => len as u64,
            _ => 0,
        }
    }
}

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
            let Some(candidate) = self.next_candidate(written) else {
                return false;
            };
            if let Some(record) = candidate.filter(|it| self.residency.bytes_of(it) > 0) {
                self.replace(record.evicted());
            }
        }
        true
    }

    /// Moves the sweep or the cursor by one record. Returns the record if it is old enough, and `None` at the end.
    fn next_candidate(&mut self, written: i64) -> Option<Option<Record>> {
        let (view, state) = (&self.view, &mut self.residency);
        let first = view.log.first_revision().min(written + 1);
        if state.next.0 < first {
            (state.next, state.has_skipped) = ((first, 0), true);
        }
        if state.sweep.is_none() && std::mem::take(&mut state.has_skipped) {
            state.sweep = Some(Sweep::default());
        }
        let (revision, index) = state.next;
        if let Some(Sweep { last }) = state.sweep.take() {
            let record = view.retained_after(last.as_ref()).next().cloned();
            state.sweep = record.is_some().then(|| Sweep {
                last: record.clone(),
            });
            return Some(record.filter(|it| it.mod_revision() < revision));
        }
        if revision > written {
            return None;
        }
        let records = view.records(revision);
        state.next = if index + 1 < records.len() {
            (revision, index + 1)
        } else {
            (revision + 1, 0)
        };
        Some(records.get(index).cloned())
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
        let Some(old) = self
            .view
            .own_copy(&record)
            .filter(|it| it.is_evicted() != record.is_evicted())
        else {
            return;
        };
        if record.is_evicted() && self.residency.repaired.contains_key(&record.position()) {
            return;
        }
        self.residency.remove(old);
        self.residency.resident_bytes += self.residency.bytes_of(&record);
        self.view.has_evicted |= record.is_evicted();
        self.view.replace(record);
    }

    /// Takes an intact copy of a damaged value, which the next checkpoint writes. Returns whether it was needed.
    pub fn repair(&mut self, record: Record) -> bool {
        if record.is_evicted() || self.view.own_copy(&record) != Some(&record) {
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
        let state = &mut self.residency;
        state.unwritten_bytes -= bytes;
        for record in repaired {
            state.repaired.remove(&record.position());
            // The cursor may have passed the record, even within its own revision.
            (state.next.1, state.has_skipped) = (0, true);
        }
    }

    /// Loads all evicted values of a store without compacted records, except damaged ones. It waits for the disk.
    pub fn load_all(&mut self) {
        let (mut last, mut has_evicted) = (None, false);
        loop {
            let batch = self.view.load_after(last.as_ref(), BATCH_BYTES);
            last = batch.last().cloned();
            if last.is_none() {
                break;
            }
            has_evicted |= batch.iter().any(Record::is_evicted);
            batch.into_iter().for_each(|it| self.replace(it));
        }
        self.view.has_evicted = has_evicted;
    }
}
