//! Batches: records that one write and one fdatasync make durable together.

use super::record::{RecordError, RecordRef};
use super::segment::{SegmentHeader, u32_at, u64_at};

/// Encodes the records of one batch. The buffer is reused for the next batch.
///
/// Call `push` for each record, then `seal`, write the returned bytes, then call `clear`.
#[derive(Debug)]
pub struct Encoder {
    /// Space for the header, then the records. `seal` adds the padding.
    bytes: Vec<u8>,
    records: u32,
}

/// The record does not fit into the batch. The batch is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchFull;

impl Encoder {
    /// An empty batch.
    pub fn new() -> Encoder {
        Encoder {
            bytes: vec![0; BATCH_HEADER_BYTES],
            records: 0,
        }
    }

    /// Appends a record. Fails if the payload would exceed [`BATCH_PAYLOAD_BYTES_MAX`].
    pub fn push(&mut self, record: RecordRef<'_>) -> Result<(), BatchFull> {
        let length = record.encoded_len();
        if length > BATCH_PAYLOAD_BYTES_MAX - self.payload_len() {
            return Err(BatchFull);
        }
        record.encode(&mut self.bytes);
        self.records += 1;
        Ok(())
    }

    /// Completes the batch and returns its bytes, whose length is a multiple of 8. `file_bytes` is the durable length
    /// of the segment file, within which the batch must end. Recovery uses it to detect a truncated file.
    ///
    /// # Panics
    ///
    /// If the batch is empty, because it would look like the end of the WAL.
    pub fn seal(&mut self, sequence: u64, segment: &SegmentHeader, file_bytes: u64) -> &[u8] {
        assert!(self.records > 0, "a batch has at least one record");
        let length = u32::try_from(self.payload_len()).expect("push limits the payload");
        self.bytes.resize(self.sealed_len(), 0);
        let checksum = crc32c::crc32c(&self.bytes[BATCH_HEADER_BYTES..]);
        self.bytes[..4].copy_from_slice(&length.to_le_bytes());
        self.bytes[4..8].copy_from_slice(&self.records.to_le_bytes());
        self.bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
        self.bytes[16..24].copy_from_slice(&file_bytes.to_le_bytes());
        self.bytes[24..28].copy_from_slice(&checksum.to_le_bytes());
        let checksum = crc32c::crc32c_append(segment.seed(), &self.bytes[..CHECKSUM_AT]);
        self.bytes[CHECKSUM_AT..BATCH_HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
        &self.bytes
    }

    /// The number of bytes that `seal` will return.
    pub fn sealed_len(&self) -> usize {
        self.bytes.len().next_multiple_of(ALIGNMENT)
    }

    /// The number of records in the batch.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Starts the next batch. The buffer is kept, unless a very large batch has grown it.
    pub fn clear(&mut self) {
        self.bytes.truncate(BATCH_HEADER_BYTES);
        self.bytes.fill(0);
        self.bytes.shrink_to(BUFFER_KEPT_BYTES_MAX);
        self.records = 0;
    }

    fn payload_len(&self) -> usize {
        self.bytes.len() - BATCH_HEADER_BYTES
    }
}

impl Default for Encoder {
    fn default() -> Encoder {
        Encoder::new()
    }
}

/// A batch in the bytes of a segment. All its records were decoded successfully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchView<'a> {
    /// The batch sequence in the chain.
    pub sequence: u64,
    /// The offset of its header in the segment.
    pub offset: usize,
    payload: &'a [u8],
}

impl<'a> BatchView<'a> {
    /// The length of the batch in its segment, in bytes.
    pub fn bytes(&self) -> usize {
        BATCH_HEADER_BYTES + self.payload.len().next_multiple_of(ALIGNMENT)
    }

    /// The records in the order they were pushed.
    pub fn records(&self) -> Records<'a> {
        Records { rest: self.payload }
    }
}

/// Iterates over the records of a [`BatchView`].
#[derive(Debug, Clone)]
pub struct Records<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Records<'a> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        if self.rest.is_empty() {
            return None;
        }
        let (record, rest) = RecordRef::decode(self.rest).expect("the records were decoded before");
        self.rest = rest;
        Some(record)
    }
}

/// The result of reading a batch at an offset.
pub(super) enum BatchAt<'a> {
    /// A valid batch, its last record, the offset after it and the length of the file.
    Whole {
        batch: BatchView<'a>,
        last: RecordRef<'a>,
        end: usize,
        file_bytes: u64,
    },
    /// A valid batch header that records a greater file length than the file has now.
    Shortened { file_bytes: u64 },
    /// Not a valid batch.
    Bad,
    /// Valid checksums, but records that this version cannot read.
    Unreadable { sequence: u64, fault: RecordError },
}

/// Reads the batch at `offset`. The offset must be within `segment`.
pub(super) fn batch_at(segment: &[u8], offset: usize, seed: u32) -> BatchAt<'_> {
    let Some(header) = header_at(segment, offset, seed) else {
        return BatchAt::Bad;
    };
    if header.file_bytes > segment.len() as u64 {
        return BatchAt::Shortened {
            file_bytes: header.file_bytes,
        };
    }
    let start = offset + BATCH_HEADER_BYTES;
    let padded = header.length.next_multiple_of(ALIGNMENT);
    let Some(body) = segment.get(start..start + padded) else {
        return BatchAt::Bad;
    };
    if crc32c::crc32c(body) != header.checksum {
        return BatchAt::Bad;
    }
    let payload = &body[..header.length];
    match check_records(payload, header.records) {
        Ok(last) => BatchAt::Whole {
            batch: BatchView {
                sequence: header.sequence,
                offset,
                payload,
            },
            last,
            end: start + padded,
            file_bytes: header.file_bytes,
        },
        Err(fault) => BatchAt::Unreadable {
            sequence: header.sequence,
            fault,
        },
    }
}

/// Takes the first batch off `bytes`, which are a part of the segment with this header. `None` if it is damaged or missing.
pub fn read_batch<'a>(bytes: &mut &'a [u8], segment: &SegmentHeader) -> Option<Records<'a>> {
    let header = header_at(bytes, 0, segment.seed())?;
    let split =
        bytes[BATCH_HEADER_BYTES..].split_at_checked(header.length.next_multiple_of(ALIGNMENT));
    let (body, after) = split.filter(|(body, _)| crc32c::crc32c(body) == header.checksum)?;
    *bytes = after;
    let rest = body.get(..header.length)?;
    check_records(rest, header.records)
        .is_ok()
        .then_some(Records { rest })
}

/// Whether `bytes` begin with the intact header of a batch of this segment.
pub fn is_batch_header(bytes: &[u8], segment: &SegmentHeader) -> bool {
    header_at(bytes, 0, segment.seed()).is_some()
}

/// Finds the first valid batch header in `segment` at or after `offset`. Returns its offset and batch sequence.
///
/// A valid header is enough proof, because a batch is written only after the previous one is durable.
pub(super) fn find_header(segment: &[u8], offset: usize, seed: u32) -> Option<(usize, u64)> {
    (offset..segment.len())
        .step_by(ALIGNMENT)
        .find_map(|offset| header_at(segment, offset, seed).map(|header| (offset, header.sequence)))
}

struct BatchHeader {
    length: usize,
    records: u32,
    sequence: u64,
    file_bytes: u64,
    checksum: u32,
}

fn header_at(segment: &[u8], offset: usize, seed: u32) -> Option<BatchHeader> {
    let bytes = segment.get(offset..)?.first_chunk::<BATCH_HEADER_BYTES>()?;
    let length = usize::try_from(u32_at(bytes, 0)).ok()?;
    let plausible = (1..=BATCH_PAYLOAD_BYTES_MAX).contains(&length);
    let checksum = crc32c::crc32c_append(seed, &bytes[..CHECKSUM_AT]);
    if !plausible || checksum != u32_at(bytes, CHECKSUM_AT) {
        return None;
    }
    Some(BatchHeader {
        length,
        records: u32_at(bytes, 4),
        sequence: u64_at(bytes, 8),
        file_bytes: u64_at(bytes, 16),
        checksum: u32_at(bytes, 24),
    })
}

/// Decodes all records, checks their number and returns the last one.
fn check_records(payload: &[u8], expected: u32) -> Result<RecordRef<'_>, RecordError> {
    let (mut last, mut rest) = RecordRef::decode(payload)?;
    let mut found = 1u32;
    while !rest.is_empty() {
        (last, rest) = RecordRef::decode(rest)?;
        found += 1;
    }
    if found == expected {
        Ok(last)
    } else {
        Err(RecordError::Malformed)
    }
}

/// The length of a batch header, in bytes.
pub const BATCH_HEADER_BYTES: usize = 32;

/// The largest payload of a batch, in bytes. This also limits a single record, including its framing.
pub const BATCH_PAYLOAD_BYTES_MAX: usize = 256 << 20;

pub(super) const ALIGNMENT: usize = 8;
const CHECKSUM_AT: usize = 28;
const BUFFER_KEPT_BYTES_MAX: usize = 16 << 20;
