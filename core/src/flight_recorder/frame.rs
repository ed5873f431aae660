//! The frames of a recording.

use std::fmt;

use serde::Serialize;

use crate::state::checkpoint::BadMetadata;
use crate::storage::codec::{self, DecodeError};

/// The size of a frame's header in bytes: its length and its checksum.
pub const FRAME_HEAD_BYTES: usize = 8;

/// Why a replay cannot continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordingError {
    /// A frame is incomplete or has a wrong checksum. A crash can leave such a frame at the end of a file.
    Torn,
    /// The frames are intact, but their contents are invalid.
    Malformed(String),
    /// The replay behaved differently from the member. The text describes the difference.
    Diverged(String),
}

impl fmt::Display for RecordingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Torn => f.write_str("a frame is incomplete or has a wrong checksum"),
            Self::Malformed(what) => {
                write!(f, "{what}; replay it with the release that recorded it")
            }
            Self::Diverged(what) => write!(f, "the replay differs from the recording: {what}"),
        }
    }
}

impl std::error::Error for RecordingError {}

impl From<DecodeError> for RecordingError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<BadMetadata> for RecordingError {
    fn from(error: BadMetadata) -> Self {
        Self::Malformed(error.to_string())
    }
}

/// The length of a whole frame in bytes, from its head.
pub fn frame_len(head: [u8; FRAME_HEAD_BYTES]) -> u64 {
    let [a, b, c, d, ..] = head;
    FRAME_HEAD_BYTES as u64 + u64::from(u32::from_le_bytes([a, b, c, d]))
}

/// Appends a frame with this value.
pub(super) fn push(bytes: &mut Vec<u8>, tag: u8, value: &impl Serialize) {
    push_with(bytes, tag, |bytes| codec::encode_into(value, bytes));
}

/// Appends a frame whose value is written by `write`.
pub(super) fn push_with(bytes: &mut Vec<u8>, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; FRAME_HEAD_BYTES]);
    bytes.push(tag);
    write(bytes);
    let (head, rest) = bytes[start..].split_at_mut(FRAME_HEAD_BYTES);
    // A longer frame is beyond any recorder's buffer, and dropped.
    let length = u32::try_from(rest.len()).unwrap_or(u32::MAX);
    head[..4].copy_from_slice(&length.to_le_bytes());
    head[4..].copy_from_slice(&crc32c::crc32c(rest).to_le_bytes());
}

/// The tag and the value of a whole frame.
pub(super) fn open(frame: &[u8]) -> Result<(u8, &[u8]), RecordingError> {
    match frame.split_first_chunk::<FRAME_HEAD_BYTES>() {
        Some((head, rest @ [tag, value @ ..]))
            if frame_len(*head) == frame.len() as u64
                && head[4..] == crc32c::crc32c(rest).to_le_bytes() =>
        {
            Ok((*tag, value))
        }
        _ => Err(RecordingError::Torn),
    }
}

pub(super) fn unknown(tag: u8) -> RecordingError {
    RecordingError::Malformed(format!("unknown frame type {tag}"))
}
