//! Writes a WAL in batches and segments, and tracks what it must contain.

use std::collections::BTreeMap;

use arbitrary::Arbitrary;
use metastore_core::storage::wal::{
    Encoder, Record, Replayed, SEGMENT_END_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader,
};

use super::{FIRST_BATCH, header};

/// A record to write.
#[derive(Arbitrary, Debug, Clone, Copy)]
pub enum Item {
    /// The next entry, with this length.
    Entry { bytes: u16 },
    /// A vote.
    Vote(u8),
    /// A committed position.
    Committed(u8),
    /// Truncates this many entries at the end.
    Truncate { entries: u8 },
    /// Purges this many entries at the start.
    Purge { entries: u8 },
    /// The process started.
    Opened,
    /// It stopped.
    Closed,
    /// An entry at any index. A correct writer never does this.
    StrayEntry(u8),
    /// A truncation at any index.
    StrayTruncate(u8),
    /// A purge up to any index.
    StrayPurge(u8),
    /// An index at the end of its range.
    Endless(u8),
}

/// A segment before and after its damage.
pub struct Segment {
    /// Its header.
    pub header: SegmentHeader,
    /// The records of each batch.
    pub batches: Vec<Vec<Record>>,
    /// Where each batch begins, and where the last one ends.
    pub bounds: Vec<usize>,
    /// As it was written.
    pub written: Vec<u8>,
    /// As it is now.
    pub bytes: Vec<u8>,
}

/// A chain of segments and what its writer knows.
pub struct Log {
    /// The chain.
    pub segments: Vec<Segment>,
    /// Whether all writes were valid.
    pub valid: bool,
    entries: BTreeMap<u64, Vec<u8>>,
    next: u64,
    /// One more than the highest index ever written.
    highest: u64,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<u64>,
    closed: bool,
}

/// Writes a log. Batches without records and segments without batches are left out, as a writer has none.
pub fn write(segments: &[Vec<Vec<Item>>]) -> Log {
    let mut log = Log {
        segments: Vec::new(),
        valid: true,
        entries: BTreeMap::new(),
        next: 0,
        highest: 0,
        vote: None,
        committed: None,
        purged: None,
        closed: false,
    };
    let mut next_batch = FIRST_BATCH;
    let full = |batches: &'_ Vec<Vec<Item>>| -> Vec<Vec<Item>> {
        let full = batches.iter().filter(|it| !it.is_empty());
        full.cloned().collect()
    };
    let segments = segments.iter().map(full).filter(|it| !it.is_empty());
    let segments: Vec<Vec<Vec<Item>>> = segments.collect();
    for (place, items) in segments.iter().enumerate() {
        let begun = header(place, next_batch);
        let batches = items.iter().enumerate();
        let batches = batches.map(|(place, items)| log.batch(place == 0, items));
        let mut batches: Vec<Vec<Record>> = batches.collect();
        if place + 1 < segments.len() {
            let next_nonce = header(place + 1, 0).nonce;
            batches.push(vec![Record::SegmentEnd { next_nonce }]);
        }
        next_batch += batches.len() as u64;
        log.segments.push(Segment::new(begun, batches));
    }
    log
}

impl Log {
    /// All records, segment by segment.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        let batches = self.segments.iter().flat_map(|segment| &segment.batches);
        batches.flatten()
    }

    /// A valid checkpoint: it covers at least the purged entries.
    pub fn checkpoint(&self, number: Option<u8>) -> Option<u64> {
        match (self.purged, number) {
            (None, number) => number.map(u64::from),
            (Some(purged), number) => Some(purged.saturating_add(number.unwrap_or(0).into())),
        }
    }

    /// The expected replay of a valid log.
    pub fn state(&self, checkpoint: Option<u64>) -> Replayed {
        let entries = self.entries.iter();
        let after = entries.filter(|(index, _)| checkpoint.is_none_or(|it| **index > it));
        Replayed {
            is_too_long: false,
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.map(|index| (index, position(index))),
            entries: after
                .map(|(index, payload)| (*index, payload.clone()))
                .collect(),
            closed_cleanly: self.closed,
        }
    }

    fn batch(&mut self, first: bool, items: &[Item]) -> Vec<Record> {
        let mut records = Vec::new();
        if first {
            records.push(Record::SegmentBegin {
                next_index: self.highest,
            });
            // Each segment repeats these, so that it needs no earlier segment.
            records.extend(self.vote.clone().map(Record::Vote));
            records.extend(self.committed.clone().map(Record::Committed));
            records.extend(self.purged.map(|index| Record::Purge {
                index,
                payload: position(index),
            }));
        }
        records.extend(items.iter().map(|item| self.record(*item)));
        self.closed = records.last() == Some(&Record::Closed);
        records
    }

    fn record(&mut self, item: Item) -> Record {
        match item {
            Item::Entry { bytes } => {
                let index = self.next;
                self.next += 1;
                self.highest = self.highest.max(self.next);
                let payload = payload(index, bytes);
                self.entries.insert(index, payload.clone());
                Record::Entry { index, payload }
            }
            Item::Vote(number) => {
                self.vote = Some(vec![number]);
                Record::Vote(vec![number])
            }
            Item::Committed(number) => {
                self.committed = Some(vec![number]);
                Record::Committed(vec![number])
            }
            Item::Truncate { entries } => {
                let count = (self.entries.len() as u64).min(entries.into());
                self.next -= count;
                self.entries.split_off(&self.next);
                Record::TruncateFrom { index: self.next }
            }
            Item::Purge { entries } => self.purge(entries),
            Item::Opened => Record::Opened,
            Item::Closed => Record::Closed,
            stray => self.stray(stray),
        }
    }

    fn purge(&mut self, entries: u8) -> Record {
        let first = self.purged.map_or(0, |purged| purged + 1);
        let count = (self.entries.len() as u64).min(entries.into());
        let Some(index) = (first + count).checked_sub(1) else {
            return Record::Opened;
        };
        self.entries = self.entries.split_off(&(index + 1));
        self.purged = Some(index);
        Record::Purge {
            index,
            payload: position(index),
        }
    }

    /// An invalid write. After it, the expected replay is unknown.
    fn stray(&mut self, item: Item) -> Record {
        self.valid = false;
        let truncate = |index| Record::TruncateFrom { index };
        let entry = |index| Record::Entry {
            index,
            payload: vec![1],
        };
        let purge = |index| Record::Purge {
            index,
            payload: position(index),
        };
        match item {
            Item::StrayEntry(index) => entry(index.into()),
            Item::StrayTruncate(index) => truncate(index.into()),
            Item::StrayPurge(index) => purge(index.into()),
            Item::Endless(kind) => [entry, truncate, purge][usize::from(kind) % 3](u64::MAX),
            _ => unreachable!("the others are valid"),
        }
    }
}

impl Segment {
    fn new(header: SegmentHeader, batches: Vec<Vec<Record>>) -> Segment {
        let mut written = header.encode().to_vec();
        assert_eq!(written.len(), SEGMENT_HEADER_BYTES);
        let mut bounds = vec![written.len()];
        // A file is longer than its contents.
        let lengths = batches.iter().flatten().map(Record::encoded_len);
        let file_bytes = written.len() + lengths.sum::<usize>() + ROOM_BYTES * (batches.len() + 1);
        let mut encoder = Encoder::new();
        for (sequence, records) in (header.first_batch..).zip(&batches) {
            for record in records {
                let pushed = encoder.push(record.borrowed());
                assert!(pushed.is_ok(), "inputs are far below the bound");
            }
            written.extend_from_slice(encoder.seal(sequence, &header, file_bytes as u64));
            encoder.clear();
            bounds.push(written.len());
        }
        assert!(written.len() + SEGMENT_END_BYTES <= file_bytes);
        written.resize(file_bytes, 0);
        Segment {
            header,
            batches,
            bounds,
            bytes: written.clone(),
            written,
        }
    }

    /// Whether no byte has changed.
    pub fn is_undamaged(&self) -> bool {
        self.bytes == self.written
    }
}

/// The bytes of an entry, which differ from entry to entry; zeros are among them.
fn payload(index: u64, bytes: u16) -> Vec<u8> {
    let bytes = usize::from(bytes) % ENTRY_BYTES_MAX;
    (0..bytes)
        .map(|at| (index as usize + at).to_le_bytes()[at % 2])
        .collect()
}

fn position(index: u64) -> Vec<u8> {
    index.to_le_bytes().to_vec()
}

const ROOM_BYTES: usize = 96;
const ENTRY_BYTES_MAX: usize = 3000;
