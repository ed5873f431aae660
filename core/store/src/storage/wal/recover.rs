//! Reads a segment: finds the end of its data, and distinguishes a torn tail from damage.

use std::fmt;

use super::batch::{ALIGNMENT, BatchAt, BatchView, batch_at, find_header};
use super::record::{RecordError, RecordRef};
use super::segment::{FORMAT_VERSION, SEGMENT_HEADER_BYTES, SegmentHeader, WalIdentity};
use super::{MIXED_UP, REPLACE};

/// What is known about a segment before reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expected {
    /// The log that the segment must belong to.
    pub identity: WalIdentity,
    /// The segment number.
    pub segment: u64,
    /// The sequence of its first batch. `None` if unknown.
    pub first_batch: Option<u64>,
}

/// A valid segment, possibly with a torn tail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentContents<'a> {
    /// The segment header.
    pub header: SegmentHeader,
    /// The batches in order. Never empty.
    pub batches: Vec<BatchView<'a>>,
    /// The offset of the next batch. Everything from here on is zero or must be overwritten with zeros.
    pub end: usize,
    /// The sequence of the next batch.
    pub next_batch: u64,
    /// The length of the file when the last batch was written. The file may be longer now.
    pub file_bytes: u64,
    /// The nonce of the next segment. `None` if this segment has no end marker.
    pub next_nonce: Option<u64>,
    /// The torn tail to cut off. Only the last segment may have one, see [`Chain`](super::Chain).
    pub torn: Option<TornTail>,
}

/// An unfinished last write. It was never durable and never acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TornTail {
    /// The offset of the unfinished batch.
    pub offset: usize,
    /// The number of bytes up to the last one that is not zero. The caller must overwrite them with zeros.
    pub dropped_bytes: usize,
}

/// An error in a segment, with its offset. The segment must not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Corruption {
    /// The offset in the segment.
    pub offset: usize,
    /// The error.
    pub kind: CorruptionKind,
}

/// An error in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptionKind {
    /// The segment header is missing or has a wrong checksum.
    HeaderDamaged,
    /// The segment has a format that this version does not read.
    OtherVersion {
        /// The format version in the header.
        version: u32,
    },
    /// The segment belongs to another cluster.
    WrongCluster {
        /// The cluster id in the header.
        found: u64,
    },
    /// The segment belongs to another member.
    WrongMember {
        /// The member id in the header.
        found: u64,
    },
    /// The segment belongs to another WAL of this member, from before or after its data was recreated.
    WrongWal,
    /// The previous segment identifies a different successor, so this segment comes from a diverged copy of the WAL.
    WrongBranch,
    /// The file has been truncated.
    Shortened {
        /// The length that the file is known to have had, in bytes.
        file_bytes: u64,
    },
    /// The segment number in the header is not the expected one.
    WrongSegment {
        /// The segment number in the header.
        found: u64,
    },
    /// An acknowledged batch has a wrong checksum or was overwritten.
    BatchDamaged {
        /// The sequence of the damaged batch.
        sequence: u64,
        /// The proof that it was acknowledged.
        proof: Proof,
    },
    /// Batches are missing or duplicated.
    SequenceGap {
        /// The expected sequence.
        expected: u64,
        /// The actual sequence.
        found: u64,
    },
    /// A valid batch has a record with an unknown tag.
    UnknownRecord {
        /// The tag.
        tag: u8,
    },
    /// A valid batch has a malformed record.
    MalformedRecord,
}

/// The proof that a bad batch is not an unfinished last write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// There is a later batch in the same segment.
    LaterBatch {
        /// The offset of the later batch.
        offset: usize,
    },
    /// There is a later segment in use.
    LaterSegment,
    /// The batch is the first of its segment, which is always durable before the segment gets its name.
    FirstOfSegment,
}

/// Reads one complete segment.
///
/// An unfinished last write is reported as a torn tail. Any other fault is an error.
pub fn decode_segment(bytes: &[u8], expected: Expected) -> Result<SegmentContents<'_>, Corruption> {
    if bytes.is_empty() {
        return Err(shortened(bytes, SEGMENT_HEADER_BYTES as u64));
    }
    let header = checked_header(bytes, expected).map_err(|kind| Corruption { offset: 0, kind })?;
    let seed = header.seed();
    // Find the end of the data once, instead of checking for zeros at every batch.
    let used = used_bytes(bytes);
    let mut contents = SegmentContents {
        header,
        batches: Vec::new(),
        end: SEGMENT_HEADER_BYTES,
        next_batch: header.first_batch,
        file_bytes: 0,
        next_nonce: None,
        torn: None,
    };
    while contents.end < used {
        match batch_at(bytes, contents.end, seed) {
            BatchAt::Shortened { file_bytes } => return Err(shortened(bytes, file_bytes)),
            _ if contents.next_nonce.is_some() => {
                // Nothing is written here after the end of the segment.
                return Err(damaged(&contents, Proof::LaterSegment));
            }
            BatchAt::Whole {
                batch,
                last,
                end,
                file_bytes,
            } => {
                check_sequence(&contents, batch.sequence)?;
                contents.batches.push(batch);
                contents.end = end;
                contents.file_bytes = file_bytes;
                if let RecordRef::SegmentEnd { next_nonce } = last {
                    contents.next_nonce = Some(next_nonce);
                }
                // Wrapping is possible only with a forged sequence.
                contents.next_batch = contents.next_batch.wrapping_add(1);
            }
            BatchAt::Unreadable { sequence, fault } => {
                check_sequence(&contents, sequence)?;
                return Err(Corruption {
                    offset: contents.end,
                    kind: fault.into(),
                });
            }
            BatchAt::Bad => {
                let tail = &bytes[..used];
                if let Some(proof) = proof_of_damage(&contents, tail, seed) {
                    return Err(damaged(&contents, proof));
                }
                contents.torn = Some(TornTail {
                    offset: contents.end,
                    dropped_bytes: used - contents.end,
                });
                return Ok(contents);
            }
        }
    }
    if contents.batches.is_empty() {
        return Err(damaged(&contents, Proof::FirstOfSegment));
    }
    Ok(contents)
}

fn checked_header(bytes: &[u8], expected: Expected) -> Result<SegmentHeader, CorruptionKind> {
    let header = SegmentHeader::decode(bytes)?;
    if header.identity.cluster_id != expected.identity.cluster_id {
        return Err(CorruptionKind::WrongCluster {
            found: header.identity.cluster_id,
        });
    }
    if header.identity.member_id != expected.identity.member_id {
        return Err(CorruptionKind::WrongMember {
            found: header.identity.member_id,
        });
    }
    if header.identity.wal_id != expected.identity.wal_id {
        return Err(CorruptionKind::WrongWal);
    }
    if header.segment != expected.segment {
        return Err(CorruptionKind::WrongSegment {
            found: header.segment,
        });
    }
    match expected.first_batch {
        Some(expected) if expected != header.first_batch => Err(CorruptionKind::SequenceGap {
            expected,
            found: header.first_batch,
        }),
        _ => Ok(header),
    }
}

fn check_sequence(contents: &SegmentContents<'_>, found: u64) -> Result<(), Corruption> {
    if found == contents.next_batch {
        return Ok(());
    }
    let kind = CorruptionKind::SequenceGap {
        expected: contents.next_batch,
        found,
    };
    Err(Corruption {
        offset: contents.end,
        kind,
    })
}

/// Returns the proof that the bad batch at the end of `contents` was acknowledged, if there is one.
fn proof_of_damage(contents: &SegmentContents<'_>, used: &[u8], seed: u32) -> Option<Proof> {
    if contents.batches.is_empty() {
        return Some(Proof::FirstOfSegment);
    }
    find_header(used, contents.end + ALIGNMENT, seed)
        .map(|(offset, _)| Proof::LaterBatch { offset })
}

fn shortened(bytes: &[u8], file_bytes: u64) -> Corruption {
    Corruption {
        offset: bytes.len(),
        kind: CorruptionKind::Shortened { file_bytes },
    }
}

fn damaged(contents: &SegmentContents<'_>, proof: Proof) -> Corruption {
    let kind = CorruptionKind::BatchDamaged {
        sequence: contents.next_batch,
        proof,
    };
    Corruption {
        offset: contents.end,
        kind,
    }
}

impl From<RecordError> for CorruptionKind {
    fn from(fault: RecordError) -> CorruptionKind {
        match fault {
            RecordError::UnknownTag(tag) => CorruptionKind::UnknownRecord { tag },
            RecordError::Malformed => CorruptionKind::MalformedRecord,
        }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {}: {}", self.offset, self.kind)
    }
}

impl std::error::Error for Corruption {}

impl fmt::Display for CorruptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CorruptionKind::HeaderDamaged => {
                write!(f, "the segment's header is damaged; {REPLACE}")
            }
            CorruptionKind::OtherVersion { version } => {
                write!(
                    f,
                    "the WAL has format {version}, but this release reads only format {FORMAT_VERSION}; {UPGRADE}"
                )
            }
            CorruptionKind::WrongCluster { found } => {
                write!(f, "the segment belongs to cluster {found:x}; {MIXED_UP}")
            }
            CorruptionKind::WrongMember { found } => {
                write!(f, "the segment belongs to member {found:x}; {MIXED_UP}")
            }
            CorruptionKind::WrongWal => {
                write!(
                    f,
                    "the segment belongs to another log of this member, from before or after its data directory was recreated; {MIXED_UP}"
                )
            }
            CorruptionKind::WrongBranch => {
                write!(
                    f,
                    "the previous segment has a different successor, so this one is from another copy of the log; {MIXED_UP}"
                )
            }
            CorruptionKind::Shortened { file_bytes } => {
                write!(
                    f,
                    "the file ends here but had at least {file_bytes} bytes, so acknowledged writes may be lost; {REPLACE}"
                )
            }
            CorruptionKind::WrongSegment { found } => {
                write!(
                    f,
                    "the file contains segment {found}, which does not match its name; {MIXED_UP}"
                )
            }
            CorruptionKind::BatchDamaged { sequence, proof } => {
                write!(
                    f,
                    "batch {sequence} was acknowledged ({proof}) and is now damaged or missing; {REPLACE}"
                )
            }
            CorruptionKind::SequenceGap { expected, found } => {
                write!(
                    f,
                    "expected batch {expected} but found batch {found}, so part of the log is missing; {REPLACE}"
                )
            }
            CorruptionKind::UnknownRecord { tag } => {
                write!(f, "unknown record type {tag}; {UPGRADE}")
            }
            CorruptionKind::MalformedRecord => {
                write!(
                    f,
                    "a batch has a valid checksum but contains a malformed record, which indicates a bug in the writer; {REPLACE}"
                )
            }
        }
    }
}

impl fmt::Display for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Proof::LaterBatch { offset } => write!(f, "a later batch exists at offset {offset}"),
            Proof::LaterSegment => f.write_str("a later segment is in use"),
            Proof::FirstOfSegment => f.write_str("it is the first of its segment"),
        }
    }
}

const UPGRADE: &str = "start the release that wrote this file";

/// The length of `bytes` without the zeros at their end.
pub fn used_bytes(mut bytes: &[u8]) -> usize {
    // Most of a segment may be zeros, and a comparison of blocks is many times faster than a search by byte.
    while let Some(rest) = bytes.strip_suffix(&[0; 512]) {
        bytes = rest;
    }
    let last = bytes.iter().rposition(|&byte| byte != 0);
    last.map_or(0, |last| last + 1)
}
