//! Snapshot: encodes a view and extra data of the caller as checksummed frames, and decodes them.
//!
//! ```text
//! stream  = frame*                        header, (extra | records)*, close
//! frame   = length u32 | crc-32c u32 | kind u8, payload      length and crc cover kind and payload
//! header  = magic 8 | format version u32 | revision i64 | compact revision i64 | extra length u64
//! extra   = the caller's bytes, cut anywhere
//! records = (length u32 | packed record)*, cut anywhere; by key, then by position
//! close   = records u64 | crc-32c u32 of the lengths and crcs of all frames before
//! ```
//!
//! All numbers are little-endian. Only retained records are written. So equal states give equal bytes, whatever the
//! progress of background compaction. The event log is not written, because it is the same records ordered by position.
//!
//! Index files use the same frames, with large values evicted. One that continues another has all records of the revisions
//! in between, ordered by position.

use std::collections::VecDeque;
use std::fmt;

use crate::mvcc::values::{is_evictable, take_batch};
use crate::mvcc::{Record, Store, View};

mod decoder;
mod increment;
pub mod manifest;
mod writer;

pub(crate) use decoder::follows;
pub use decoder::{Decoder, index_bytes};
pub use writer::Writer;

/// Encodes a snapshot. Each item is one frame of at most [`FRAME_BYTES_MAX`].
#[derive(Debug)]
pub struct Encoder {
    view: View,
    /// Complete frames that come before the records.
    ready: VecDeque<Vec<u8>>,
    /// The length of a full frame.
    frame_bytes: usize,
    /// Encoded records that are not in a frame yet.
    pending: Vec<u8>,
    /// Records that were taken from the view and are not encoded yet.
    ahead: Vec<Record>,
    /// The last record that was taken. The next one follows it.
    last: Option<Record>,
    /// The revision after which an incremental index file begins.
    after: Option<i64>,
    /// Longer values are left out.
    inline_bytes: usize,
    left_out: Vec<Record>,
    records: u64,
    hash: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Records,
    Close,
    Done,
}

/// The reason why bytes are not a valid snapshot. Offsets are from the start of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The stream does not start with a snapshot header.
    NotACheckpoint,
    /// This version does not know the format of the snapshot.
    UnknownFormat {
        /// The format version.
        version: u32,
    },
    /// The stream ends before the closing frame.
    Truncated {
        /// The offset of the incomplete or missing frame.
        offset: u64,
    },
    /// The checksum of a frame is wrong.
    Damaged {
        /// The offset of the frame.
        offset: u64,
    },
    /// A frame has a valid checksum but impossible contents.
    Malformed {
        /// The offset of the frame.
        offset: u64,
        /// The error.
        reason: &'static str,
    },
}

impl Encoder {
    /// Encodes a snapshot of `view`. The decoder returns `extra` unchanged.
    pub fn new(view: View, extra: &[u8]) -> Self {
        Self::with_frames(view, extra, PAYLOAD_BYTES)
    }

    /// Like [`Encoder::new`], with `payload_bytes` in each frame. At least 1 and at most [`PAYLOAD_BYTES`].
    pub fn with_frames(view: View, extra: &[u8], payload_bytes: usize) -> Self {
        let mut ready = VecDeque::from([header_frame(
            view.revision(),
            view.compact_revision(),
            extra,
        )]);
        ready.extend(
            extra
                .chunks(payload_bytes)
                .map(|chunk| frame(KIND_EXTRA, chunk)),
        );
        Encoder {
            view,
            ready,
            frame_bytes: FRAME_HEAD_BYTES + 1 + payload_bytes,
            pending: begin_frame(KIND_RECORDS, &[], 0),
            ahead: Vec::new(),
            last: None,
            after: None,
            inline_bytes: usize::MAX,
            left_out: Vec::new(),
            records: 0,
            hash: 0,
            stage: Stage::Records,
        }
    }

    /// Encodes an index file, in which values longer than `inline_bytes` are evicted. With `after`, it has only the
    /// revisions after that one, all of which the view must still have.
    pub fn index(view: View, after: Option<i64>, inline_bytes: usize) -> Self {
        Self {
            after,
            inline_bytes,
            ..Self::new(view, &[])
        }
    }

    /// The records whose values were in memory and have been left out since the last call.
    pub fn take_left_out(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.left_out)
    }

    /// The records that the next frame needs. Evicted ones are encoded as such, unless the caller loads them now.
    pub fn read_ahead(&mut self) -> &mut [Record] {
        let (view, last) = (&self.view, self.last.as_ref());
        let bytes = self.frame_bytes.saturating_sub(self.pending.len());
        if self.ahead.is_empty() && bytes > 0 {
            self.ahead = match self.after {
                None => take_batch(view.retained_after(last).cloned(), bytes),
                Some(after) => {
                    let (revision, taken) = last.map_or((after + 1, 0), |it| {
                        (it.mod_revision(), it.sub_revision() + 1)
                    });
                    let records = (revision..=view.revision()).flat_map(|it| view.records(it));
                    take_batch(records.skip(taken as usize).cloned(), bytes)
                }
            };
            self.last = self.ahead.last().cloned().or(self.last.take());
        }
        &mut self.ahead
    }

    /// Whether the last frame has been returned.
    pub fn is_finished(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Encodes records until a payload is full. Returns whether it is.
    fn fill(&mut self) -> bool {
        while !self.read_ahead().is_empty() {
            self.records += self.ahead.len() as u64;
            for record in self.ahead.drain(..) {
                if is_evictable(&record, self.inline_bytes) {
                    append_record(&record.evicted(), &mut self.pending);
                    self.left_out.push(record);
                } else {
                    append_record(&record, &mut self.pending);
                }
            }
        }
        self.pending.len() >= self.frame_bytes
    }

    fn next_frame(&mut self) -> Option<Vec<u8>> {
        if let Some(frame) = self.ready.pop_front() {
            return Some(frame);
        }
        if self.stage == Stage::Records {
            if self.pending.len() >= self.frame_bytes || self.fill() {
                // The next frame is probably as long, so reserve its capacity now.
                return Some(cut_frame(
                    &mut self.pending,
                    self.frame_bytes,
                    self.frame_bytes,
                ));
            }
            self.stage = Stage::Close;
            let rest = std::mem::take(&mut self.pending);
            if rest.len() > FRAME_HEAD_BYTES + 1 {
                return Some(end_frame(rest));
            }
        }
        if self.stage == Stage::Done {
            return None;
        }
        self.stage = Stage::Done;
        Some(close_frame(self.records, self.hash))
    }
}

impl Iterator for Encoder {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let frame = self.next_frame()?;
        self.hash = crc32c::crc32c_append(self.hash, &frame[..FRAME_HEAD_BYTES]);
        Some(frame)
    }
}

/// Decodes a complete snapshot in memory.
pub fn decode(bytes: &[u8]) -> Result<(Store, Vec<u8>), DecodeError> {
    let mut decoder = Decoder::new();
    decoder.push(bytes)?;
    decoder.finish()
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::NotACheckpoint => write!(f, "not a snapshot"),
            DecodeError::UnknownFormat { version } => {
                write!(f, "unknown snapshot format {version}")
            }
            DecodeError::Truncated { offset } => {
                write!(f, "snapshot ends in the frame at byte {offset}")
            }
            DecodeError::Damaged { offset } => {
                write!(f, "snapshot damaged in the frame at byte {offset}")
            }
            DecodeError::Malformed { offset, reason } => {
                write!(
                    f,
                    "snapshot malformed in the frame at byte {offset}: {reason}"
                )
            }
        }
    }
}

impl std::error::Error for DecodeError {}

fn header_frame(revision: i64, compact_revision: i64, extra: &[u8]) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(MAGIC);
    header.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    header.extend_from_slice(&revision.to_le_bytes());
    header.extend_from_slice(&compact_revision.to_le_bytes());
    header.extend_from_slice(&(extra.len() as u64).to_le_bytes());
    frame(KIND_HEADER, &header)
}

fn append_record(record: &Record, frame: &mut Vec<u8>) {
    let length = u32::try_from(record.stored_len()).expect("a record is shorter than 4 GiB");
    frame.extend_from_slice(&length.to_le_bytes());
    record.append_to(frame);
}

/// Ends a frame of records after `bytes`. The rest begins the next one, which reserves `capacity` bytes.
fn cut_frame(pending: &mut Vec<u8>, bytes: usize, capacity: usize) -> Vec<u8> {
    let rest = begin_frame(KIND_RECORDS, &pending[bytes..], capacity);
    let mut full = std::mem::replace(pending, rest);
    full.truncate(bytes);
    end_frame(full)
}

fn close_frame(records: u64, hash: u32) -> Vec<u8> {
    let mut close = records.to_le_bytes().to_vec();
    close.extend_from_slice(&hash.to_le_bytes());
    frame(KIND_CLOSE, &close)
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let whole = FRAME_HEAD_BYTES + 1 + payload.len();
    end_frame(begin_frame(kind, payload, whole))
}

/// Starts a frame without its length and checksum. Reserves at least `capacity` bytes.
fn begin_frame(kind: u8, payload: &[u8], capacity: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(capacity);
    frame.extend_from_slice(&[0; FRAME_HEAD_BYTES]);
    frame.push(kind);
    frame.extend_from_slice(payload);
    frame
}

/// Sets the length and the checksum of a frame.
fn end_frame(mut frame: Vec<u8>) -> Vec<u8> {
    let body = frame.len() - FRAME_HEAD_BYTES;
    let length = u32::try_from(body).expect("payloads are far smaller than 4 GiB");
    frame[..4].copy_from_slice(&length.to_le_bytes());
    let crc = frame_crc(&frame[..4], &frame[FRAME_HEAD_BYTES..]);
    frame[4..FRAME_HEAD_BYTES].copy_from_slice(&crc.to_le_bytes());
    frame
}

fn frame_crc(length: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(length), body)
}

/// The largest size of a frame, in bytes.
pub const FRAME_BYTES_MAX: usize = FRAME_HEAD_BYTES + 1 + PAYLOAD_BYTES;

/// The largest payload of a frame, in bytes.
pub const PAYLOAD_BYTES: usize = 512 * 1024;
const FRAME_HEAD_BYTES: usize = 8;
const MAGIC: &[u8; 8] = b"MetaSnap";
const FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 36;
const KIND_HEADER: u8 = 0;
const KIND_EXTRA: u8 = 1;
const KIND_RECORDS: u8 = 2;
const KIND_CLOSE: u8 = 3;

#[cfg(test)]
mod tests;
