//! Decoder: builds a store from a snapshot that arrives in pieces. Checks everything it reads.

use super::increment::Increment;
use super::{
    DecodeError, FORMAT_VERSION, FRAME_BYTES_MAX, FRAME_HEAD_BYTES, HEADER_BYTES, KIND_CLOSE,
    KIND_EXTRA, KIND_HEADER, KIND_RECORDS, MAGIC, frame_crc,
};
use crate::mvcc::event_log::EventLog;
use crate::mvcc::history::History;
use crate::mvcc::keyspace::KeyspaceBuilder;
use crate::mvcc::leases::Leases;
use crate::mvcc::record::RecordPacker;
use crate::mvcc::values::Evictions;
use crate::mvcc::view::{FIRST_REVISION, NEVER_COMPACTED};
use crate::mvcc::{Record, Store, View, footprint};

/// Decodes pieces of any size. Memory grows only with the bytes received.
///
/// After an error, all later calls return the same error.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The received part of an incomplete frame.
    partial: Vec<u8>,
    /// The offset of the next frame in the stream.
    offset: u64,
    hash: u32,
    header: Option<Header>,
    extra: Vec<u8>,
    contents: Contents,
    closed: bool,
    failed: Option<DecodeError>,
}

#[derive(Clone, Copy, Debug)]
struct Header {
    revision: i64,
    compact_revision: i64,
    extra_bytes: u64,
}

impl Header {
    /// The oldest revision with events in the snapshot.
    fn first_event(&self) -> i64 {
        self.compact_revision.max(FIRST_REVISION + 1)
    }
}

/// The records decoded so far.
#[derive(Debug, Default)]
struct Contents {
    /// The received part of an incomplete record.
    partial: Vec<u8>,
    packer: RecordPacker,
    /// Gets each history at once, while its records are in the cache.
    keyspace: KeyspaceBuilder,
    /// The records of the current key.
    current: Vec<Record>,
    /// Records that are also events, in the order read.
    events: Vec<Record>,
    /// The keys attached to leases. The TTLs of the leases are not part of the records.
    leases: Leases,
    records: u64,
    bytes: u64,
    /// Takes the records instead, if the stream continues another.
    increment: Option<Box<Increment>>,
    /// Takes them instead after [`Decoder::pass_records`].
    passed: Option<Vec<Record>>,
    accepts_evicted: bool,
    evictions: Evictions,
    /// The length up to which a value stays inline, and the bytes of longer ones that may still be kept.
    budget: Option<(usize, u64)>,
    overflow: Vec<Record>,
    index_bytes: u64,
}

type Reason = &'static str;

impl Decoder {
    /// A decoder without input.
    pub fn new() -> Self {
        Decoder::default()
    }

    /// A decoder for an index file, which may have evicted records. `before` is the store that the file continues, if it
    /// is not the first.
    pub fn index(before: Option<Store>) -> Self {
        let mut decoder = Self::new();
        decoder.contents.accepts_evicted = true;
        decoder.contents.increment = before.map(|it| Increment::after(it).into());
        decoder
    }

    /// From now on, keeps only `budget` bytes of the values that are longer than `inline_bytes`, and evicts the others. The
    /// caller must store those that [`Decoder::take_overflow`] returns.
    pub fn limit_values(&mut self, inline_bytes: usize, budget: u64) {
        self.contents.budget = Some((inline_bytes, budget));
    }

    /// The records that were evicted since the last call, with their values.
    pub fn take_overflow(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.contents.overflow)
    }

    /// The revision, the compact revision and the extra data, if they have arrived and no record has.
    pub fn preamble(&self) -> Option<(i64, i64, &[u8])> {
        let header = self
            .header
            .filter(|it| it.extra_bytes == self.extra.len() as u64 && self.contents.records == 0)?;
        Some((header.revision, header.compact_revision, &self.extra))
    }

    /// Returns the records since the last call. From the first call on, they are checked but form no store.
    pub fn pass_records(&mut self) -> Vec<Record> {
        self.contents.passed.replace(Vec::new()).unwrap_or_default()
    }

    /// Whether the stream is complete and has passed its checksums.
    pub fn is_closed(&self) -> bool {
        self.closed && self.failed.is_none()
    }

    /// The least memory that the store needs so far, in bytes.
    pub fn index_bytes(&self) -> u64 {
        let increment = self.contents.increment.as_ref();
        increment.map_or(self.contents.index_bytes, |it| it.store.taken_bytes())
    }

    /// Decodes the next bytes of the stream.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<(), DecodeError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let result = self.push_frames(&mut bytes);
        self.failed = result.err();
        result
    }

    /// Returns the store and the extra data. The stream must be complete.
    pub fn finish(self) -> Result<(Store, Vec<u8>), DecodeError> {
        let offset = self.offset;
        match (self.failed, self.header) {
            (Some(error), _) => Err(error),
            (None, Some(header)) if self.closed && self.partial.is_empty() => {
                let store = self.contents.into_store(header);
                store
                    .map(|store| (store, self.extra))
                    .map_err(|reason| DecodeError::Malformed { offset, reason })
            }
            _ => Err(DecodeError::Truncated { offset }),
        }
    }

    fn push_frames(&mut self, bytes: &mut &[u8]) -> Result<(), DecodeError> {
        while !bytes.is_empty() {
            if self.closed {
                return Err(DecodeError::Malformed {
                    offset: self.offset,
                    reason: "bytes after the end",
                });
            }
            if self.partial.is_empty()
                && let Some(length) = self.frame_length(bytes)?
                && length <= bytes.len()
            {
                let (frame, rest) = bytes.split_at(length);
                *bytes = rest;
                self.frame(frame)?;
                continue;
            }
            // For a partial frame, first read its length, then the missing bytes.
            let needed = self
                .frame_length(&self.partial)?
                .unwrap_or(FRAME_HEAD_BYTES);
            let missing = (needed - self.partial.len()).min(bytes.len());
            let (piece, rest) = bytes.split_at(missing);
            self.partial.extend_from_slice(piece);
            *bytes = rest;
            if self.frame_length(&self.partial)? == Some(self.partial.len()) {
                let frame = std::mem::take(&mut self.partial);
                self.frame(&frame)?;
            }
        }
        Ok(())
    }

    /// The length of the frame that starts with these bytes. `None` if there are too few bytes to know it.
    fn frame_length(&self, bytes: &[u8]) -> Result<Option<usize>, DecodeError> {
        let Some(head) = bytes.get(..FRAME_HEAD_BYTES) else {
            return Ok(None);
        };
        let body = u32::from_le_bytes(head[..4].try_into().expect("four bytes")) as usize;
        if body == 0 || body > FRAME_BYTES_MAX - FRAME_HEAD_BYTES {
            return Err(self.damaged());
        }
        Ok(Some(FRAME_HEAD_BYTES + body))
    }

    fn damaged(&self) -> DecodeError {
        if self.offset == 0 {
            DecodeError::NotACheckpoint
        } else {
            DecodeError::Damaged {
                offset: self.offset,
            }
        }
    }

    fn frame(&mut self, frame: &[u8]) -> Result<(), DecodeError> {
        let (head, body) = frame.split_at(FRAME_HEAD_BYTES);
        if frame_crc(&head[..4], body)
            != u32::from_le_bytes(head[4..].try_into().expect("four bytes"))
        {
            return Err(self.damaged());
        }
        let (kind, payload) = (body[0], &body[1..]);
        let offset = self.offset;
        let malformed = |reason| DecodeError::Malformed { offset, reason };
        match (kind, self.header) {
            (KIND_HEADER, None) => self.header = Some(header(payload, offset)?),
            (_, None) => return Err(DecodeError::NotACheckpoint),
            (KIND_EXTRA, Some(header)) => {
                self.extra.extend_from_slice(payload);
                if self.extra.len() as u64 > header.extra_bytes {
                    return Err(malformed("more extra bytes than announced"));
                }
            }
            (KIND_RECORDS, Some(header)) => {
                self.contents.push(payload, &header).map_err(malformed)?
            }
            (KIND_CLOSE, Some(header)) => {
                self.contents.close_history(&header).map_err(malformed)?;
                self.close(payload, &header).map_err(malformed)?;
            }
            (_, Some(_)) => return Err(malformed("a frame of unknown kind or out of place")),
        }
        self.hash = crc32c::crc32c_append(self.hash, head);
        self.offset += frame.len() as u64;
        Ok(())
    }

    fn close(&mut self, payload: &[u8], header: &Header) -> Result<(), Reason> {
        if payload.len() != 12 {
            return Err("a closing frame of the wrong length");
        }
        let records = u64::from_le_bytes(payload[..8].try_into().expect("eight bytes"));
        if records != self.contents.records || !self.contents.partial.is_empty() {
            return Err("the record count does not match the closing frame");
        }
        if self.extra.len() as u64 != header.extra_bytes {
            return Err("fewer extra bytes than announced");
        }
        if payload[8..] != self.hash.to_le_bytes() {
            return Err("the checksum over all frames does not match");
        }
        self.closed = true;
        Ok(())
    }
}

impl Contents {
    fn push(&mut self, mut payload: &[u8], header: &Header) -> Result<(), Reason> {
        while !payload.is_empty() {
            if self.partial.is_empty()
                && let Some(length) = record_length(payload)
                && length <= payload.len()
            {
                let (record, rest) = payload.split_at(length);
                payload = rest;
                self.push_record(&record[4..], header)?;
                continue;
            }
            let needed = record_length(&self.partial).unwrap_or(4);
            let missing = (needed - self.partial.len()).min(payload.len());
            let (piece, rest) = payload.split_at(missing);
            self.partial.extend_from_slice(piece);
            payload = rest;
            if record_length(&self.partial) == Some(self.partial.len()) {
                let record = std::mem::take(&mut self.partial);
                self.push_record(&record[4..], header)?;
            }
        }
        Ok(())
    }

    fn push_record(&mut self, bytes: &[u8], header: &Header) -> Result<(), Reason> {
        let record = match self.accepts_evicted {
            true => self.packer.restore(bytes),
            false => self.packer.restore_with_value(bytes),
        };
        let record = self.within_budget(record.ok_or("an invalid record")?);
        if record.mod_revision() > header.revision {
            return Err("a record newer than the snapshot");
        }
        self.records += 1;
        self.index_bytes += index_bytes(&record);
        self.evictions.note(&record);
        if let Some(increment) = &mut self.increment {
            return increment.push(record, header.compact_revision);
        }
        if let Some(previous) = self.current.last() {
            if previous.key() == record.key() {
                follows(previous, &record)?;
            } else if previous.key() < record.key() {
                self.close_history(header)?;
            } else {
                return Err("keys out of order");
            }
        }

        if let Some(passed) = &mut self.passed {
            passed.push(record.clone());
            self.current = vec![record];
            return Ok(());
        }
        self.bytes += record.size();
        if record.mod_revision() >= header.first_event() {
            self.events.push(record.clone());
        }
        self.current.push(record);
        Ok(())
    }

    fn within_budget(&mut self, record: Record) -> Record {
        let Some((_, left)) = self
            .budget
            .as_mut()
            .filter(|(inline, _)| record.value_len() > *inline)
        else {
            return record;
        };
        if let Some(rest) = left.checked_sub(record.value_len() as u64) {
            *left = rest;
            return record;
        }
        let evicted = record.evicted();
        self.overflow.push(record);
        evicted
    }

    fn close_history(&mut self, header: &Header) -> Result<(), Reason> {
        if self.passed.is_some() {
            return Ok(());
        }
        let records = self.current.len();
        let Some(history) = History::from_records(&mut self.current) else {
            return Ok(());
        };
        if history.retained(header.compact_revision).count() != records {
            return Err("a record that compaction should have removed");
        }
        let newest = history.newest();
        if newest.lease() != 0 {
            self.leases.attach_restored(newest.lease(), newest.key());
        }
        self.keyspace.push(history);
        Ok(())
    }

    fn into_store(self, header: Header) -> Result<Store, Reason> {
        if let Some(increment) = self.increment {
            return increment.finish(header.revision, header.compact_revision);
        }
        let view = View {
            keyspace: self.keyspace.finish(),
            log: place_events(self.events, &header)?,
            revision: header.revision,
            compact_revision: header.compact_revision,
            evictions: self.evictions,
            ..View::empty()
        };
        let mut store = Store::from_view(view, self.bytes);
        store.leases = self.leases;
        Ok(store)
    }
}

/// The least memory that a record takes in a store, in bytes: without its value if that is large, and with its places in a
/// history and in the event log.
pub fn index_bytes(record: &Record) -> u64 {
    footprint::of_any(record) + size_of::<History>() as u64
}

/// Builds the event log. Every revision above the compact revision must have all its records.
///
/// After a restore the compact revision itself may lack some or all. It may be a bumped one, and etcd before 3.5.16
/// removed its deletes.
fn place_events(events: Vec<Record>, header: &Header) -> Result<EventLog, Reason> {
    let is_compacted = |record: &Record| record.mod_revision() == header.compact_revision;
    let may_have_events = header.compact_revision > FIRST_REVISION;
    let first = match may_have_events && events.iter().any(is_compacted) {
        true => header.compact_revision,
        false => header.compact_revision.max(FIRST_REVISION) + 1,
    };
    let revisions = usize::try_from(header.revision + 1 - first).unwrap_or(0);
    if revisions > events.len() {
        return Err("a revision without a record");
    }
    // A counting sort, because a full store has little memory to spare.
    let index_of = |record: &Record| {
        usize::try_from(record.mod_revision() - first).expect("events begin at the first revision")
    };
    let total = u32::try_from(events.len()).map_err(|_| "too many records")?;
    let mut starts = vec![0_u32; revisions];
    events.iter().for_each(|it| starts[index_of(it)] += 1);
    (1..revisions).for_each(|at| starts[at] += starts[at - 1]);
    let mut sorted = vec![None; events.len()];
    for record in events.into_iter().rev() {
        let start = &mut starts[index_of(&record)];
        *start -= 1;
        sorted[*start as usize] = Some(record);
    }
    let (mut log, mut sorted) = (EventLog::starting_at(first), sorted.into_iter().flatten());
    for (at, start) in starts.iter().enumerate() {
        let count = (starts.get(at + 1).unwrap_or(&total) - start) as usize;
        let mut records = Vec::with_capacity(count);
        records.extend(sorted.by_ref().take(count));
        records.sort_unstable_by_key(Record::sub_revision);
        let is_valid = match is_compacted(records.first().ok_or("a revision without a record")?) {
            true => records.is_sorted_by(|a, b| a.position() < b.position()),
            false => records
                .iter()
                .zip(0..)
                .all(|(it, sub)| it.sub_revision() == sub),
        };
        if !is_valid {
            return Err("a change missing from its revision");
        }
        log.push(records);
    }
    Ok(log)
}

fn record_length(bytes: &[u8]) -> Option<usize> {
    let length = bytes.get(..4)?;
    Some(4 + u32::from_le_bytes(length.try_into().expect("four bytes")) as usize)
}

/// Checks that a record can be the next one of its key.
pub(crate) fn follows(previous: &Record, record: &Record) -> Result<(), Reason> {
    if previous.position() >= record.position() {
        return Err("a history out of order");
    }
    let expected = match (previous.is_tombstone(), record.is_tombstone()) {
        (true, true) => return Err("a key deleted twice"),
        (false, true) => return Ok(()),
        (true, false) => (record.mod_revision(), 1),
        (false, false) => (previous.create_revision(), previous.version() + 1),
    };
    if (record.create_revision(), record.version()) != expected {
        return Err("a history with a gap");
    }
    Ok(())
}

fn header(payload: &[u8], offset: u64) -> Result<Header, DecodeError> {
    if payload.get(..8) != Some(MAGIC) || payload.len() < 12 {
        return Err(DecodeError::NotACheckpoint);
    }
    let version = u32::from_le_bytes(payload[8..12].try_into().expect("four bytes"));
    if version != FORMAT_VERSION {
        return Err(DecodeError::UnknownFormat { version });
    }
    let malformed = |reason| DecodeError::Malformed { offset, reason };
    if payload.len() != HEADER_BYTES {
        return Err(malformed("a header of the wrong length"));
    }
    let number = |at: usize| payload[at..at + 8].try_into().expect("eight bytes");
    let header = Header {
        revision: i64::from_le_bytes(number(12)),
        compact_revision: i64::from_le_bytes(number(20)),
        extra_bytes: u64::from_le_bytes(number(28)),
    };
    let ordered =
        header.compact_revision >= NEVER_COMPACTED && header.compact_revision <= header.revision;
    if !ordered || header.revision < FIRST_REVISION || header.revision == i64::MAX {
        return Err(malformed("invalid revisions in the header"));
    }
    Ok(header)
}
