//! Unloads old entries, so that a follower can lag by more than fits into memory, and reads them back from the WAL.

use std::ops::Range;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;

use super::{LogStorage, StoredEntry};
use crate::disk_op::{DiskOp, DiskReply, Read};
use crate::layout;
use crate::types::Entry;

/// The entries of which only the ids are in memory. They are applied and durable.
#[derive(Default)]
pub(super) struct Unloaded {
    /// If it is empty, it is at the first entry that may be unloaded.
    pub(super) indexes: Range<u64>,
    bytes: usize,
    /// The last of them that could not be read back.
    unreadable: Option<u64>,
}

impl Unloaded {
    /// Notes that the first entry of the log is purged.
    pub(super) fn forget(&mut self, stored: &StoredEntry) {
        if self.indexes.contains(&stored.entry.index()) {
            self.indexes.start += 1;
            self.bytes -= stored.bytes;
        }
    }

    fn begin_at_or_after(&mut self, index: u64) {
        if self.indexes.is_empty() && self.indexes.end < index {
            self.indexes = index..index;
        }
    }
}

impl LogStorage {
    /// The approximate size of the entries that are in memory, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let log = self.log.borrow();
        log.bytes - log.unloaded.bytes
    }

    /// The memory that the ids of the unloaded entries take, in bytes.
    pub fn id_bytes(&self) -> usize {
        self.log.borrow().unloaded.indexes.clone().count() * size_of::<StoredEntry>()
    }

    /// Unloads durable entries up to the applied index `last`, until the others take at most `bytes_max`.
    pub(crate) fn unload(&self, last: u64, bytes_max: usize) {
        let (log, outbox) = (&mut *self.log.borrow_mut(), self.outbox.borrow());
        let first = log.first_index();
        log.unloaded.begin_at_or_after(first);
        let skipped = usize::try_from(log.unloaded.indexes.end - first).unwrap_or(usize::MAX);
        for stored in log.entries.iter_mut().skip(skipped) {
            if log.bytes - log.unloaded.bytes <= bytes_max
                || stored.entry.index() > last
                || !outbox.is_confirmed(stored.ticket)
            {
                return;
            }
            stored.entry.payload = EntryPayload::Blank;
            log.unloaded.indexes.end += 1;
            log.unloaded.bytes += stored.bytes;
        }
    }

    /// Returns the index up to which the WAL may be dropped, given a durable checkpoint at `checkpoint`. Entries up to that
    /// index are not unloaded any more.
    pub fn release_wal(&self, checkpoint: u64) -> Option<u64> {
        let unloaded = &mut self.log.borrow_mut().unloaded;
        unloaded.begin_at_or_after(checkpoint + 1);
        Some(unloaded.indexes.start.checked_sub(1)?.min(checkpoint))
    }

    /// An entry that could not be read back. It has to be purged, so that the follower is sent a snapshot.
    pub(crate) fn unreadable(&self) -> Option<u64> {
        let unloaded = &self.log.borrow().unloaded;
        unloaded
            .unreadable
            .filter(|it| unloaded.indexes.contains(it))
    }

    /// Reads the entries whose ids are in `wanted`, or as many of the first ones as are intact. If there is none, openraft
    /// 0.10.2 sends an empty append and asks again.
    pub(super) async fn read_back(&self, wanted: Vec<Entry>) -> Vec<Entry> {
        let first = wanted[0].index();
        let read = Read::Entries(first..first + wanted.len() as u64);
        let reply = self
            .outbox
            .borrow_mut()
            .call_disk(|call| DiskOp::Read(call, read));
        let Ok(DiskReply::Entries(payloads)) = reply.await else {
            return Vec::new();
        };
        let decode = |(payload, wanted): (Vec<u8>, Entry)| {
            layout::decode::<Entry>(&payload)
                .ok()
                .filter(|it| it.log_id == wanted.log_id)
        };
        let entries = Vec::from_iter(payloads.into_iter().zip(wanted).map_while(decode));
        if entries.is_empty() {
            let unloaded = &mut self.log.borrow_mut().unloaded;
            unloaded.unreadable = unloaded.unreadable.max(Some(first));
        }
        entries
    }
}
