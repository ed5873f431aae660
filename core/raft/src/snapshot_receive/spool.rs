//! Passes a snapshot to the disk without keeping its records, if it does not fit into memory beside the member's state.
//!
//! The member serves its old state until the snapshot is checked and durable, and then starts again from it. That is the same
//! as a crash during an installation, so no protocol ever sees a member without a state, and no reader keeps the old one.

use crate::disk_op::StagedCheckpoint;
use crate::state_machine::{StateMachineData, decode_metadata};
use crate::types::LogId;
use metastore_store::config::MemoryPressure;
use metastore_store::mvcc::{Record, Store, View};
use metastore_store::sizes::Size;
use metastore_store::state::quota::with_tombstone_reserve;
use metastore_store::storage::checkpoint::Writer;

/// A snapshot of so many bytes fits under any memory limit.
const SMALL_BYTES: u64 = 1 << 20;

const INFALLIBLE: &str = "a vector takes all bytes";

/// The member that receives a snapshot.
#[derive(Clone, Copy)]
pub struct Receiver<'a> {
    /// Its keys.
    pub store: &'a Store,
    /// The index of its last applied entry.
    pub applied: Option<u64>,
    /// Its memory quota in bytes, or `u64::MAX`.
    pub quota: u64,
    /// How short of memory its process is.
    pub pressure: MemoryPressure,
}

/// Turns the records of a snapshot into an index file.
pub(super) struct Spool {
    pub(super) position: LogId,
    checkpoint: Option<Box<StagedCheckpoint>>,
    /// The revision and the compact revision of the snapshot.
    revisions: (i64, i64),
    writer: Writer<Vec<u8>>,
    own: View,
    /// The number of records of this member's newest revision that the snapshot has had. `None` if one of them differed.
    matching: Option<usize>,
}

impl Receiver<'_> {
    /// Whether a snapshot whose [`Store::peak_bytes`] are `theirs` must go to the disk.
    fn needs_spool(self, theirs: u64) -> Result<bool, String> {
        let own = self.store.peak_bytes();
        // Overwrites may exceed a quota by a tenth.
        let most = with_tombstone_reserve(self.quota.saturating_add(self.quota / 10));
        if theirs > most.max(own).saturating_add(SMALL_BYTES) {
            return Err(format!(
                "the snapshot needs {theirs} bytes of memory, and that member has {most}; raise its memory limit"
            ));
        }
        let room = match self.pressure {
            // A restart would gain almost nothing.
            _ if own.min(theirs) <= self.quota / 32 => u64::MAX,
            MemoryPressure::Low => self.quota.saturating_add(self.quota / 4),
            _ => 0,
        };
        let [both, room] =
            [own.saturating_add(theirs), room].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        // A leader that names no size would also send the snapshot again after the restart.
        Ok(theirs > 0 && Size::TwoStatesBytes.is_exceeded(both, room))
    }
}

impl Spool {
    /// Takes the [preamble](metastore_store::storage::checkpoint::Decoder::preamble) of a snapshot. `None` if it fits into memory.
    ///
    /// # Errors
    /// If the metadata are invalid, or if the snapshot would not even fit alone.
    pub(super) fn if_needed(
        receiver: Receiver<'_>,
        (revision, compact_revision, metadata): (i64, i64, &[u8]),
        inline_bytes: usize,
    ) -> Result<Option<Self>, String> {
        let (decoded, _) = decode_metadata(metadata).map_err(|it| it.to_string())?;
        if !receiver.needs_spool(decoded.peak_bytes)? {
            return Ok(None);
        }
        let checked =
            StateMachineData::restore(Store::new(), metadata).map_err(|it| it.to_string())?;
        let position = checked.last_applied.ok_or("the snapshot is empty")?;
        Ok(Some(Self {
            position,
            checkpoint: Some(Box::new(StagedCheckpoint {
                index: position.index(),
                inline_bytes,
                metadata: metadata.to_vec(),
            })),
            revisions: (revision, compact_revision),
            writer: Writer::at(Vec::new(), revision, compact_revision).expect(INFALLIBLE),
            own: receiver.store.view(),
            matching: Some(0),
        }))
    }

    /// Returns the next bytes of the index file, and with the last ones the checkpoint.
    pub(super) fn push(
        &mut self,
        records: &[Record],
        is_last: bool,
    ) -> (Vec<u8>, Option<Box<StagedCheckpoint>>) {
        let newest = self.own.records(self.own.revision());
        for record in records {
            self.writer.push(record).expect(INFALLIBLE);
            if record.mod_revision() == self.own.revision() {
                let is_same = newest.get(record.sub_revision() as usize) == Some(record);
                self.matching = self.matching.filter(|_| is_same).map(|it| it + 1);
            }
        }
        if is_last {
            self.writer
                .close(self.revisions.0, self.revisions.1, &[])
                .expect(INFALLIBLE);
        }
        (
            std::mem::take(&mut self.writer.output),
            self.checkpoint.take_if(|_| is_last),
        )
    }

    /// See [`super::continues`].
    pub(super) fn continues(&self) -> bool {
        super::continues(&self.own, self.revisions, |newest| {
            self.matching == Some(newest.len())
        })
    }
}
