//! Checks the segments of a WAL as a whole: none is missing, and each follows the previous one. Also detects the one
//! incomplete state that a crash can leave during the switch to a new segment.

use std::fmt;

use super::batch::{BATCH_HEADER_BYTES, Encoder};
use super::record::RecordRef;
use super::recover::{
    Corruption, CorruptionKind, Expected, Proof, SegmentContents, TornTail, decode_segment,
};
use super::segment::{SegmentHeader, WalIdentity};

/// Reads the segments of a log, oldest first.
#[derive(Debug)]
pub struct Chain {
    identity: WalIdentity,
    previous: Option<Previous>,
    unfinished: Option<UnfinishedEnd>,
}

/// What is needed from a segment to check the next one.
#[derive(Debug)]
struct Previous {
    header: SegmentHeader,
    end: usize,
    next_batch: u64,
    file_bytes: u64,
    next_nonce: Option<u64>,
    torn: Option<TornTail>,
}

/// A segment's end marker that a crash left missing or incomplete. It must be durable before anything more is written
/// to the next segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedEnd {
    /// The segment number.
    pub segment: u64,
    /// The offset in the segment file.
    pub offset: usize,
    /// The bytes to write. They overwrite any partial marker.
    pub bytes: Vec<u8>,
}

/// The reason why a log cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainError {
    /// A segment is missing.
    Missing {
        /// The segment number.
        segment: u64,
    },
    /// A segment is damaged or does not belong here.
    Corrupt {
        /// The segment number.
        segment: u64,
        /// The error and its offset.
        corruption: Corruption,
    },
}

impl Chain {
    /// A chain before its first segment.
    pub fn new(identity: WalIdentity) -> Chain {
        Chain {
            identity,
            previous: None,
            unfinished: None,
        }
    }

    /// Reads the next segment. `segment` is the number in its file name, `bytes` are its complete bytes, and `last`
    /// tells whether it is the newest one.
    ///
    /// # Errors
    /// If a segment before or after this one is missing, or if this one is damaged or does not follow the previous one.
    pub fn read<'a>(
        &mut self,
        segment: u64,
        bytes: &'a [u8],
        last: bool,
    ) -> Result<SegmentContents<'a>, ChainError> {
        if let Some(Previous { header, .. }) = &self.previous
            && header.segment + 1 != segment
        {
            return Err(ChainError::Missing {
                segment: header.segment + 1,
            });
        }
        let expected = Expected {
            identity: self.identity,
            segment,
            first_batch: None,
        };
        let contents =
            decode_segment(bytes, expected).map_err(|corruption| ChainError::Corrupt {
                segment,
                corruption,
            })?;
        if let Some(previous) = self.previous.take() {
            self.unfinished = previous.followed_by(&contents, last)?;
        }
        if last && contents.next_nonce.is_some() {
            return Err(ChainError::Missing {
                segment: segment + 1,
            });
        }
        self.previous = Some(Previous {
            header: contents.header,
            end: contents.end,
            next_batch: contents.next_batch,
            file_bytes: contents.file_bytes,
            next_nonce: contents.next_nonce,
            torn: contents.torn,
        });
        Ok(contents)
    }

    /// The bytes to write before the log continues. Call this after reading the last segment.
    pub fn unfinished(&self) -> Option<&UnfinishedEnd> {
        self.unfinished.as_ref()
    }
}

impl Previous {
    /// Checks that `next` follows this segment. Returns the end of this segment if it still has to be written. That is
    /// possible only if `next` is the newest segment and has only its first batch.
    fn followed_by(
        &self,
        next: &SegmentContents<'_>,
        last: bool,
    ) -> Result<Option<UnfinishedEnd>, ChainError> {
        let corrupt = |segment, offset, kind| {
            let corruption = Corruption { offset, kind };
            Err(ChainError::Corrupt {
                segment,
                corruption,
            })
        };
        let (number, found) = (next.header.segment, next.header.first_batch);
        if let Some(nonce) = self.next_nonce {
            if nonce != next.header.nonce {
                return corrupt(number, 0, CorruptionKind::WrongBranch);
            }
            let expected = self.next_batch;
            return match expected == found {
                true => Ok(None),
                false => corrupt(number, 0, CorruptionKind::SequenceGap { expected, found }),
            };
        }
        let unused = last && next.batches.len() == 1 && next.torn.is_none();
        let only_the_end = self
            .torn
            .is_none_or(|torn| torn.dropped_bytes <= SEGMENT_END_BYTES);
        if !unused || !only_the_end || found != self.next_batch.wrapping_add(1) {
            let kind = CorruptionKind::BatchDamaged {
                sequence: self.next_batch,
                proof: Proof::LaterSegment,
            };
            return corrupt(self.header.segment, self.end, kind);
        }
        Ok(Some(UnfinishedEnd {
            segment: self.header.segment,
            offset: self.end,
            bytes: segment_end(&self.header, self.next_batch, self.file_bytes, &next.header),
        }))
    }
}

/// Encodes the last batch of a segment, the end marker that identifies the next segment. It is [`SEGMENT_END_BYTES`]
/// long. See [`Encoder::seal`] for `sequence` and `file_bytes`.
pub fn segment_end(
    segment: &SegmentHeader,
    sequence: u64,
    file_bytes: u64,
    next: &SegmentHeader,
) -> Vec<u8> {
    let mut encoder = Encoder::new();
    encoder
        .push(RecordRef::SegmentEnd {
            next_nonce: next.nonce,
        })
        .expect("a number fits into a batch");
    let bytes = encoder.seal(sequence, segment, file_bytes).to_vec();
    assert_eq!(bytes.len(), SEGMENT_END_BYTES);
    bytes
}

impl fmt::Display for ChainError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChainError::Missing { segment } => write!(f, "segment {segment}: it is missing"),
            ChainError::Corrupt {
                segment,
                corruption,
            } => write!(f, "segment {segment}: {corruption}"),
        }
    }
}

impl std::error::Error for ChainError {}

/// The length of the last batch of a segment. The writer keeps this many bytes free at the end of the file.
pub const SEGMENT_END_BYTES: usize = BATCH_HEADER_BYTES + 16;

#[cfg(test)]
mod tests;
