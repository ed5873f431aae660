//! Log records: a tag byte, the length of the body as a varint, and the body.

/// A record of the log. Payloads are opaque to this module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    /// A raft entry.
    Entry {
        /// The raft index. Indexes are contiguous, except after a [`Record::Purge`].
        index: u64,
        /// The encoded entry.
        payload: Vec<u8>,
    },
    /// This member's vote. The last such record wins.
    Vote(Vec<u8>),
    /// The committed position, which may lag behind the actual one. The last such record wins.
    Committed(Vec<u8>),
    /// Deletes all entries from this index on.
    TruncateFrom {
        /// The first deleted index.
        index: u64,
    },
    /// Entries up to and including this index were purged, because a durable checkpoint covers them.
    Purge {
        /// The encoded position of the last purged entry.
        payload: Vec<u8>,
        /// The index of the last purged entry.
        index: u64,
    },
    /// The process has started. This record ensures that earlier batches are never mistaken for a torn tail.
    Opened,
    /// The process stopped cleanly.
    Closed,
    /// The first record of a segment.
    SegmentBegin {
        /// The highest index of any entry in earlier segments, including removed ones, plus one. 0 if there were no
        /// entries.
        next_index: u64,
    },
    /// The last record of a segment. The log continues in the next segment, whose name is durable.
    SegmentEnd {
        /// The nonce of the next segment.
        next_nonce: u64,
    },
}

/// A [`Record`] with a borrowed payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordRef<'a> {
    /// See [`Record::Entry`].
    Entry {
        /// The raft index.
        index: u64,
        /// The encoded entry.
        payload: &'a [u8],
    },
    /// See [`Record::Vote`].
    Vote(&'a [u8]),
    /// See [`Record::Committed`].
    Committed(&'a [u8]),
    /// See [`Record::TruncateFrom`].
    TruncateFrom {
        /// The first deleted index.
        index: u64,
    },
    /// See [`Record::Purge`].
    Purge {
        /// The encoded position of the last purged entry.
        payload: &'a [u8],
        /// The index of the last purged entry.
        index: u64,
    },
    /// See [`Record::Opened`].
    Opened,
    /// See [`Record::Closed`].
    Closed,
    /// See [`Record::SegmentBegin`].
    SegmentBegin {
        /// The highest index of any entry in earlier segments, plus one.
        next_index: u64,
    },
    /// See [`Record::SegmentEnd`].
    SegmentEnd {
        /// The nonce of the next segment.
        next_nonce: u64,
    },
}

/// The reason why bytes with a valid checksum are not a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordError {
    /// An unknown tag. A newer version wrote it.
    UnknownTag(u8),
    /// The length does not fit into the batch, or the body has the wrong size for its tag.
    Malformed,
}

impl Record {
    /// Borrows the payload.
    pub fn borrowed(&self) -> RecordRef<'_> {
        match self {
            Record::Entry { index, payload } => RecordRef::Entry {
                index: *index,
                payload,
            },
            Record::Vote(payload) => RecordRef::Vote(payload),
            Record::Committed(payload) => RecordRef::Committed(payload),
            Record::TruncateFrom { index } => RecordRef::TruncateFrom { index: *index },
            Record::Purge { payload, index } => RecordRef::Purge {
                payload,
                index: *index,
            },
            Record::Opened => RecordRef::Opened,
            Record::Closed => RecordRef::Closed,
            Record::SegmentBegin { next_index } => RecordRef::SegmentBegin {
                next_index: *next_index,
            },
            Record::SegmentEnd { next_nonce } => RecordRef::SegmentEnd {
                next_nonce: *next_nonce,
            },
        }
    }

    /// The size of this record in a batch, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.borrowed().encoded_len()
    }
}

impl<'a> RecordRef<'a> {
    /// Copies the payload.
    pub fn to_record(&self) -> Record {
        match *self {
            RecordRef::Entry { index, payload } => Record::Entry {
                index,
                payload: payload.to_vec(),
            },
            RecordRef::Vote(payload) => Record::Vote(payload.to_vec()),
            RecordRef::Committed(payload) => Record::Committed(payload.to_vec()),
            RecordRef::TruncateFrom { index } => Record::TruncateFrom { index },
            RecordRef::Purge { payload, index } => Record::Purge {
                payload: payload.to_vec(),
                index,
            },
            RecordRef::Opened => Record::Opened,
            RecordRef::Closed => Record::Closed,
            RecordRef::SegmentBegin { next_index } => Record::SegmentBegin { next_index },
            RecordRef::SegmentEnd { next_nonce } => Record::SegmentEnd { next_nonce },
        }
    }

    /// The size of this record in a batch, in bytes.
    pub fn encoded_len(&self) -> usize {
        let (_, index, payload) = self.parts();
        let body = payload.len() + index.map_or(0, |_| INDEX_BYTES);
        1 + varint_len(body) + body
    }

    /// Appends the record to `out`. The body must be shorter than 4 GiB, which the limit of a batch guarantees.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let (tag, index, payload) = self.parts();
        out.push(tag);
        put_varint(out, payload.len() + index.map_or(0, |_| INDEX_BYTES));
        if let Some(index) = index {
            out.extend_from_slice(&index.to_le_bytes());
        }
        out.extend_from_slice(payload);
    }

    /// Decodes the first record in `bytes` and returns it with the remaining bytes.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<(RecordRef<'a>, &'a [u8]), RecordError> {
        let (&tag, rest) = bytes.split_first().ok_or(RecordError::Malformed)?;
        if !(ENTRY..=SEGMENT_END).contains(&tag) {
            return Err(RecordError::UnknownTag(tag));
        }
        let (length, rest) = take_varint(rest)?;
        let (body, rest) = rest
            .split_at_checked(length)
            .ok_or(RecordError::Malformed)?;
        let record = match tag {
            ENTRY => {
                let (index, payload) = take_index(body)?;
                RecordRef::Entry { index, payload }
            }
            VOTE => RecordRef::Vote(body),
            COMMITTED => RecordRef::Committed(body),
            TRUNCATE_FROM => RecordRef::TruncateFrom {
                index: take_number(body)?,
            },
            PURGE => {
                let (index, payload) = take_index(body)?;
                RecordRef::Purge { payload, index }
            }
            OPENED if body.is_empty() => RecordRef::Opened,
            CLOSED if body.is_empty() => RecordRef::Closed,
            SEGMENT_BEGIN => RecordRef::SegmentBegin {
                next_index: take_number(body)?,
            },
            SEGMENT_END => RecordRef::SegmentEnd {
                next_nonce: take_number(body)?,
            },
            _ => return Err(RecordError::Malformed),
        };
        Ok((record, rest))
    }

    fn parts(&self) -> (u8, Option<u64>, &'a [u8]) {
        match *self {
            RecordRef::Entry { index, payload } => (ENTRY, Some(index), payload),
            RecordRef::Vote(payload) => (VOTE, None, payload),
            RecordRef::Committed(payload) => (COMMITTED, None, payload),
            RecordRef::TruncateFrom { index } => (TRUNCATE_FROM, Some(index), &[]),
            RecordRef::Purge { payload, index } => (PURGE, Some(index), payload),
            RecordRef::Opened => (OPENED, None, &[]),
            RecordRef::Closed => (CLOSED, None, &[]),
            RecordRef::SegmentBegin { next_index } => (SEGMENT_BEGIN, Some(next_index), &[]),
            RecordRef::SegmentEnd { next_nonce } => (SEGMENT_END, Some(next_nonce), &[]),
        }
    }
}

fn take_index(body: &[u8]) -> Result<(u64, &[u8]), RecordError> {
    let (index, rest) = body
        .split_first_chunk::<INDEX_BYTES>()
        .ok_or(RecordError::Malformed)?;
    Ok((u64::from_le_bytes(*index), rest))
}

/// Decodes a body that is a single number.
fn take_number(body: &[u8]) -> Result<u64, RecordError> {
    match take_index(body)? {
        (number, []) => Ok(number),
        _ => Err(RecordError::Malformed),
    }
}

fn varint_len(value: usize) -> usize {
    let bits = (usize::BITS - value.leading_zeros()).max(1);
    bits.div_ceil(7) as usize
}

fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Decodes a varint of at most 31 bits. That is enough for any length in a batch.
fn take_varint(bytes: &[u8]) -> Result<(usize, &[u8]), RecordError> {
    let mut value = 0usize;
    for (place, &byte) in bytes.iter().take(VARINT_BYTES_MAX).enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return match i32::try_from(value) {
                Ok(_) => Ok((value, &bytes[place + 1..])),
                Err(_) => Err(RecordError::Malformed),
            };
        }
    }
    Err(RecordError::Malformed)
}

const INDEX_BYTES: usize = 8;
const VARINT_BYTES_MAX: usize = 5;

// The tags are part of the format on disk. Never reuse one. A new tag does not need a new format version, because older
// versions reject a log with unknown tags.
const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE_FROM: u8 = 4;
const PURGE: u8 = 5;
const OPENED: u8 = 6;
const CLOSED: u8 = 7;
const SEGMENT_BEGIN: u8 = 8;
const SEGMENT_END: u8 = 9;
