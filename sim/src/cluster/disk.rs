//! One member's disk: what is durable, what is being written, and what a crash leaves of both.
//!
//! The log consists of the bytes of its segments. The core's encoder writes them and the core's recovery reads them, so
//! every restart tests both. The disk writes as the server does: one batch at a time, a new segment appears as a whole,
//! and each start writes a batch of its own.

use std::collections::BTreeMap;

use metastore_core::member::Recovered;
use metastore_core::raft::{RecoveredLog, position_of};
use metastore_core::storage::codec;
use metastore_core::storage::snapshot;
use metastore_core::storage::wal::{
    Chain, Encoder, Expected, LogIdentity, Record, RecordRef, Replay, Replayed, SEGMENT_END_BYTES,
    SegmentHeader, UnfinishedEnd, decode_segment, segment_end,
};

use crate::faults::schedule::DiskError;
use crate::runner::rng::Rng;

mod damage;
#[cfg(test)]
mod tests;

pub(crate) use damage::Damage;

/// One member's disk.
pub(crate) struct Disk {
    identity: LogIdentity,
    segment_bytes: usize,
    rng: Rng,
    segments: Vec<Segment>,
    /// One for all batches, as on a server.
    encoder: Encoder,
    next_batch: u64,
    /// One more than the highest index of any entry that the log ever had.
    next_index: u64,
    /// The end marker of a segment that was missing at the last recovery.
    unfinished: Option<UnfinishedEnd>,
    head: Head,
    pending: Option<Pending>,
    checkpoints: BTreeMap<u64, Vec<u8>>,
    pending_checkpoint: Option<(u64, Vec<u8>)>,
    found: Found,
    damage: Option<Damage>,
}

/// What the last recovery found.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Found {
    pub(crate) torn_tail: bool,
    pub(crate) closed: bool,
    pub(crate) checkpoint_ahead: bool,
    /// It read damaged data and did not notice.
    pub(crate) missed_damage: bool,
}

/// The durable bytes of a segment, with zeros up to its preallocated size.
struct Segment {
    header: SegmentHeader,
    bytes: Vec<u8>,
    /// Where the next batch goes.
    end: usize,
    /// Where the batches after the first begin.
    body: usize,
    last_index: Option<u64>,
}

/// What a new segment repeats at its start.
#[derive(Default, Clone)]
struct Head {
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
}

/// A write that is not synced.
enum Pending {
    Batch {
        bytes: Vec<u8>,
        head: Head,
        last_index: Option<u64>,
    },
    Segment(Segment),
}

impl Disk {
    /// An empty disk with the log of a member that never ran.
    pub(crate) fn new(member_id: u64, segment_bytes: usize, rng: Rng) -> Self {
        let mut disk = Self {
            identity: LogIdentity {
                cluster_id: 1,
                member_id,
                log_id: 1,
            },
            segment_bytes,
            rng,
            segments: Vec::new(),
            next_batch: 1,
            next_index: 0,
            unfinished: None,
            head: Head::default(),
            pending: None,
            checkpoints: BTreeMap::new(),
            encoder: Encoder::new(),
            pending_checkpoint: None,
            found: Found::default(),
            damage: None,
        };
        let first = disk.new_segment();
        disk.segments.push(first);
        disk
    }

    /// Recovers everything as a starting server does, truncates a torn tail, and records the start in the log.
    ///
    /// # Errors
    /// The reason, if the disk is refused. What a crash leaves must never be.
    pub(crate) fn open(&mut self) -> Result<Recovered, String> {
        assert!(self.pending.is_none(), "a crash decides what was pending");
        let checkpoint = match self.checkpoints.last_key_value() {
            None => None,
            Some((_, bytes)) => {
                Some(snapshot::decode(bytes).map_err(|e| format!("checkpoint: {e}"))?)
            }
        };
        let missed = self
            .remaining_damage()
            .filter(|damage| matches!(damage, Damage::Checkpoint(_)));
        let replayed = self.read_log()?;
        self.found.missed_damage |= missed.is_some();
        self.zero_torn_tails(|_| true);
        self.write_end();
        self.head = Head {
            vote: replayed.vote.clone(),
            committed: replayed.committed.clone(),
            purged: replayed.purged.clone(),
        };
        self.begin_write(&[Record::Opened]);
        self.complete_write();
        let log = recovered_log(
            replayed,
            checkpoint.as_ref().map(|(_, text)| text.as_slice()),
        )?;
        Ok(Recovered { checkpoint, log })
    }

    /// Crashes while a start reads the log, truncates a torn tail or records the start. Returns how far it got.
    ///
    /// # Errors
    /// As for [`Disk::open`].
    pub(crate) fn crash_during_start(&mut self) -> Result<&'static str, String> {
        match self.rng.index(4) {
            0 => Ok("it had read nothing"),
            1 => {
                self.read_log()?;
                self.zero_torn_tails(|rng| rng.permille(500));
                Ok(HALF_TRUNCATED)
            }
            2 => {
                self.read_log()?;
                self.zero_torn_tails(|_| true);
                self.write_end();
                self.begin_write(&[Record::Opened]);
                Ok(self.crash())
            }
            _ => {
                self.open()?;
                Ok("it was just ready")
            }
        }
    }

    /// What the last recovery found.
    pub(crate) fn found(&self) -> Found {
        self.found
    }

    /// The last entry that is certainly durable, in the log or in a checkpoint. 0 without any.
    pub(crate) fn last_index(&self) -> u64 {
        let logged = self.segments.iter().filter_map(|it| it.last_index).max();
        let covered = self.checkpoints.last_key_value().map(|(index, _)| *index);
        logged.max(covered).unwrap_or(0)
    }

    /// Begins to write a batch. If it does not fit, a new segment has to be begun and completed first.
    pub(crate) fn begin_write(&mut self, records: &[Record]) {
        assert!(self.pending.is_none(), "one write at a time");
        let mut encoder = std::mem::take(&mut self.encoder);
        let mut head = self.head.clone();
        let mut last_index = self.current().last_index;
        for record in records {
            encoder
                .push(record.borrowed())
                .expect("no batch of a simulation is that large");
            match record {
                Record::Entry { index, .. } => last_index = last_index.max(Some(*index)),
                Record::Vote(vote) => head.vote = Some(vote.clone()),
                Record::Committed(position) => head.committed = Some(position.clone()),
                Record::Purge { payload, index } => head.purged = Some((*index, payload.clone())),
                Record::TruncateFrom { .. } | Record::Opened | Record::Closed => {}
                Record::SegmentBegin { .. } | Record::SegmentEnd { .. } => {
                    unreachable!("the disk begins and ends segments itself")
                }
            }
        }
        let sequence = self.next_batch;
        let current = self.current_mut();
        // The file is extended durably before a batch records its new length.
        let needed = current.end + encoder.sealed_len() + SEGMENT_END_BYTES;
        current.bytes.resize(current.bytes.len().max(needed), 0);
        let file_bytes = current.bytes.len() as u64;
        let bytes = encoder.seal(sequence, &current.header, file_bytes).to_vec();
        encoder.clear();
        self.encoder = encoder;
        self.pending = Some(Pending::Batch {
            bytes,
            head,
            last_index,
        });
    }

    /// Whether these records need a new segment.
    pub(crate) fn is_full(&self, records: &[Record]) -> bool {
        let bytes: usize = records.iter().map(Record::encoded_len).sum();
        let current = self.current();
        current.end > current.body && current.end + bytes + BATCH_ROOM > self.segment_bytes
    }

    /// Begins the next segment.
    pub(crate) fn begin_segment(&mut self) {
        assert!(self.pending.is_none(), "one write at a time");
        self.pending = Some(Pending::Segment(self.new_segment()));
    }

    /// The pending write is synced.
    pub(crate) fn complete_write(&mut self) {
        match self.pending.take().expect("a write was begun") {
            Pending::Batch {
                bytes,
                head,
                last_index,
            } => {
                let current = self.current_mut();
                let end = current.end + bytes.len();
                current.bytes[current.end..end].copy_from_slice(&bytes);
                current.end = end;
                current.last_index = last_index;
                let next_index = last_index.map_or(0, |last| last + 1);
                self.next_index = self.next_index.max(next_index);
                self.head = head;
                self.next_batch += 1;
            }
            Pending::Segment(segment) => {
                self.unfinished = Some(self.end_before(&segment.header));
                self.write_end();
                self.next_batch = segment.header.first_batch + 1;
                self.segments.push(segment);
            }
        }
    }

    /// Begins to write a checkpoint beside the log.
    pub(crate) fn begin_checkpoint(&mut self, index: u64, bytes: Vec<u8>) {
        assert!(
            self.pending_checkpoint.is_none(),
            "one checkpoint at a time"
        );
        self.pending_checkpoint = Some((index, bytes));
    }

    /// The checkpoint is renamed into place, and the earlier ones are removed.
    pub(crate) fn complete_checkpoint(&mut self) {
        let (index, bytes) = self
            .pending_checkpoint
            .take()
            .expect("a checkpoint was begun");
        if self.damage == Some(Damage::Checkpoint(index)) {
            // It replaces the damaged one.
            self.damage = None;
        }
        self.checkpoints.insert(index, bytes);
        self.checkpoints = self.checkpoints.split_off(&index);
    }

    /// The pending checkpoint failed, and its partial file is removed.
    pub(crate) fn forget_checkpoint(&mut self) {
        self.pending_checkpoint = None;
    }

    /// A write fails, and nothing is written until the next start. If there was no space, a part may be on the disk. If
    /// the sync failed, any part may be.
    pub(crate) fn fail_write(&mut self, records: &[Record], error: DiskError) {
        self.begin_write(records);
        if error != DiskError::Sync
            && let Some(Pending::Batch { bytes, .. }) = &mut self.pending
        {
            let length = self.rng.index(bytes.len());
            bytes.truncate(length);
        }
    }

    /// Removes segments without entries after `index`.
    pub(crate) fn drop_covered(&mut self, index: u64) -> usize {
        let sealed = &self.segments[..self.segments.len() - 1];
        let covered = |segment: &&Segment| segment.last_index.is_none_or(|last| last <= index);
        let count = sealed.iter().take_while(covered).count();
        self.segments.drain(..count);
        count
    }

    /// The power fails. Any part of an unsynced batch may stay, with its last sector torn. A new segment or checkpoint
    /// is there as a whole or not at all. If the segment is, any part of the end marker of the segment before may be.
    /// Returns what became of the pending write.
    pub(crate) fn crash(&mut self) -> &'static str {
        if let Some(checkpoint) = self.pending_checkpoint.take()
            && self.rng.permille(500)
        {
            self.pending_checkpoint = Some(checkpoint);
            self.complete_checkpoint();
        }
        match self.pending.take() {
            None => "nothing was being written",
            Some(Pending::Segment(segment)) => {
                if self.rng.permille(500) {
                    let end = self.end_before(&segment.header);
                    let from = self.rng.index(SEGMENT_END_BYTES + 1);
                    let to = self.rng.index(SEGMENT_END_BYTES + 1);
                    if from < to {
                        let current = self.current_mut();
                        current.bytes[end.offset + from..end.offset + to]
                            .copy_from_slice(&end.bytes[from..to]);
                    }
                    self.segments.push(segment);
                    "the new segment is there"
                } else {
                    "the new segment is gone"
                }
            }
            Some(Pending::Batch { bytes, .. }) => self.tear(&bytes),
        }
    }

    /// The process stops gracefully: the pending log write is synced, and the log is closed. An unfinished checkpoint
    /// is dropped.
    pub(crate) fn close(&mut self) {
        self.pending_checkpoint = None;
        if self.pending.is_some() {
            self.complete_write();
        }
        self.begin_write(&[Record::Closed]);
        self.complete_write();
    }

    /// Loses the last synced batch, which no correct disk does.
    pub(crate) fn forget_last_batch(&mut self) {
        let expected = self.expected(self.segments.len() - 1);
        let current = &self.segments[self.segments.len() - 1];
        let last = decode_segment(&current.bytes, expected)
            .ok()
            .filter(|contents| contents.batches.len() > 1)
            .and_then(|contents| contents.batches.last().map(|batch| batch.offset));
        if let Some(offset) = last {
            self.current_mut().bytes[offset..].fill(0);
        }
    }

    fn tear(&mut self, bytes: &[u8]) -> &'static str {
        let mode = self.rng.index(4);
        let sectors = bytes.len().div_ceil(SECTOR_BYTES);
        let prefix = self.rng.index(sectors + 1);
        let torn = self.rng.index(sectors.max(1));
        let torn_bytes = self.rng.index(SECTOR_BYTES + 1);
        let at = self.current().end;
        for (number, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
            let keep = match mode {
                0 => false,
                1 => true,
                2 => number < prefix,
                _ => self.rng.permille(500),
            };
            let kept = match keep {
                false => 0,
                true if mode > 1 && number == torn => torn_bytes.min(sector.len()),
                true => sector.len(),
            };
            let start = at + number * SECTOR_BYTES;
            self.current_mut().bytes[start..start + kept].copy_from_slice(&sector[..kept]);
        }
        [
            "the unsynced batch is gone",
            "the unsynced batch is there",
            "the unsynced batch is truncated",
            "the unsynced batch is in pieces",
        ][mode]
    }

    fn read_log(&mut self) -> Result<Replayed, String> {
        let mut replay = Replay::new(self.checkpoints.last_key_value().map(|(index, _)| *index));
        let mut chain = Chain::new(self.identity);
        self.next_index = 0;
        let count = self.segments.len();
        for (place, segment) in self.segments.iter_mut().enumerate() {
            let number = segment.header.segment;
            let contents = chain
                .read(number, &segment.bytes, place + 1 == count)
                .map_err(|fault| fault.to_string())?;
            segment.last_index = None;
            for record in contents.batches.iter().flat_map(|batch| batch.records()) {
                match record {
                    RecordRef::Entry { index, .. } => {
                        segment.last_index = segment.last_index.max(Some(index));
                        self.next_index = self.next_index.max(index + 1);
                    }
                    RecordRef::SegmentBegin { next_index } => {
                        self.next_index = self.next_index.max(next_index);
                    }
                    _ => {}
                }
                replay
                    .apply(record)
                    .map_err(|fault| format!("segment {number}: {fault}"))?;
            }
            self.found.torn_tail = contents.torn.is_some();
            segment.end = contents.end;
            self.next_batch = contents.next_batch;
        }
        self.unfinished = chain.unfinished().cloned();
        let logged = self.segments.iter().filter_map(|it| it.last_index).max();
        let covered = self.checkpoints.last_key_value().map(|(index, _)| *index);
        let replayed = replay.finish().map_err(|fault| fault.to_string())?;
        let remaining_damage = self.remaining_damage();
        self.found.missed_damage = matches!(
            remaining_damage,
            Some(Damage::Segment(_) | Damage::Files(_))
        );
        self.found.closed = replayed.closed_cleanly;
        self.found.checkpoint_ahead = covered.is_some() && covered > logged;
        Ok(replayed)
    }

    /// Overwrites what follows the last batch of each segment with zeros, in the sectors that `is_written` selects.
    fn zero_torn_tails(&mut self, mut is_written: impl FnMut(&mut Rng) -> bool) {
        for segment in &mut self.segments {
            let end = segment.end;
            for sector in segment.bytes[end..].chunks_mut(SECTOR_BYTES) {
                if sector.iter().any(|byte| *byte != 0) && is_written(&mut self.rng) {
                    sector.fill(0);
                }
            }
        }
    }

    /// The end marker of the newest segment, which names the next one.
    fn end_before(&self, next: &SegmentHeader) -> UnfinishedEnd {
        let Segment {
            header, bytes, end, ..
        } = self.current();
        let file_bytes = bytes.len() as u64;
        UnfinishedEnd {
            segment: header.segment,
            offset: *end,
            bytes: segment_end(header, next.first_batch - 1, file_bytes, next),
        }
    }

    /// Writes the end marker of a segment if it is missing.
    fn write_end(&mut self) {
        if let Some(unfinished) = self.unfinished.take() {
            let mut segments = self.segments.iter_mut();
            let segment = segments
                .find(|segment| segment.header.segment == unfinished.segment)
                .expect("it was read");
            segment.end = unfinished.offset + unfinished.bytes.len();
            segment.bytes[unfinished.offset..segment.end].copy_from_slice(&unfinished.bytes);
        }
    }

    fn expected(&self, place: usize) -> Expected {
        Expected {
            identity: self.identity,
            segment: self.segments[place].header.segment,
            first_batch: None,
        }
    }

    fn new_segment(&mut self) -> Segment {
        // The end marker of the segment before takes a batch number.
        let first_batch = self.next_batch + u64::from(!self.segments.is_empty());
        let header = SegmentHeader {
            identity: self.identity,
            segment: self
                .segments
                .last()
                .map_or(1, |last| last.header.segment + 1),
            first_batch,
            nonce: self.rng.next_u64(),
        };
        let mut encoder = Encoder::new();
        let mut records = vec![RecordRef::SegmentBegin {
            next_index: self.next_index,
        }];
        records.extend(self.head.vote.as_deref().map(RecordRef::Vote));
        records.extend(self.head.committed.as_deref().map(RecordRef::Committed));
        records.extend(
            self.head
                .purged
                .as_ref()
                .map(|(index, payload)| RecordRef::Purge {
                    index: *index,
                    payload,
                }),
        );
        for record in records {
            encoder.push(record).expect("a head is small");
        }
        let mut bytes = header.encode().to_vec();
        let end = bytes.len() + encoder.sealed_len();
        let file_bytes = self.segment_bytes.max(end + SEGMENT_END_BYTES);
        bytes.extend_from_slice(encoder.seal(first_batch, &header, file_bytes as u64));
        bytes.resize(file_bytes, 0);
        if self.segments.is_empty() {
            self.next_batch += 1;
        }
        Segment {
            header,
            bytes,
            end,
            body: end,
            last_index: None,
        }
    }

    fn current(&self) -> &Segment {
        self.segments.last().expect("there is always a segment")
    }

    fn current_mut(&mut self) -> &mut Segment {
        self.segments.last_mut().expect("there is always a segment")
    }
}

fn recovered_log(replayed: Replayed, description: Option<&[u8]>) -> Result<RecoveredLog, String> {
    let mut log = RecoveredLog::default();
    if let Some(vote) = replayed.vote {
        log.vote = Some(codec::decode(&vote).map_err(|e| e.to_string())?);
    }
    if let Some(committed) = replayed.committed {
        log.committed = Some(codec::decode(&committed).map_err(|e| e.to_string())?);
    }
    if let Some(description) = description {
        log.purged = position_of(description).map_err(|e| e.to_string())?;
    }
    for (index, payload) in replayed.entries {
        let entry = codec::decode(&payload).map_err(|e| format!("entry {index}: {e}"))?;
        log.entries.push(entry);
    }
    Ok(log)
}

/// The result of a start that crashed after it had truncated a part of a torn tail.
pub(crate) const HALF_TRUNCATED: &str = "it had truncated a part of the torn tail";
/// Sector writes are atomic, except for the one that is torn.
const SECTOR_BYTES: usize = 512;
/// A batch's header and padding, and the end marker of the segment.
const BATCH_ROOM: usize = 40 + SEGMENT_END_BYTES;
