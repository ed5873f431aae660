//! The write-ahead log (WAL): its format, its recovery and its replay. Everything here works on byte slices.
//!
//! # Format
//!
//! A WAL is a chain of *segments*, numbered from 1 without gaps. A segment is a 64-byte [`SegmentHeader`] followed by
//! *batches*, each aligned to 8 bytes. Everything after the last batch is zero.
//!
//! A batch is made durable by one write and one fdatasync. It has a 32-byte header followed by the [`Record`]s, padded
//! with zeros to a multiple of 8 bytes. The header holds the payload length, the number of records, the batch sequence,
//! the length of the file, the CRC32C of the padded payload and the CRC32C of the header itself. Batch sequences are
//! contiguous over the whole chain. All integers are little-endian.
//!
//! The first record of a segment is [`Record::SegmentBegin`]. The last record is [`Record::SegmentEnd`], the *end
//! marker*, except in the newest segment.
//!
//! # Guarantees of the writer
//!
//! 1. A batch is written only after the previous one is durable, and only over zeros. The file already has the length
//!    given in the batch header, and the batch ends at least [`SEGMENT_END_BYTES`] before the end of the file.
//! 2. A segment gets its name only after its header, its first batch and all earlier segments are durable. The first
//!    batch repeats the vote, the committed position and the purged position, so that they do not depend on earlier
//!    segments.
//! 3. Once that name is durable, the end marker of the previous segment is written, which identifies the new segment.
//!    Only when the marker is durable may the second batch of the new segment be written.
//! 4. Before a batch is written, everything after the previous one is zero.
//! 5. When the process starts, it first writes [`Record::Opened`] in a batch of its own. The last batch therefore never
//!    holds anything that was acknowledged before the start.
//! 6. Segments are removed oldest first, once a durable checkpoint covers all their entries. Each removal is durable
//!    before the next one begins.
//!
//! # Recovery
//!
//! A crash can persist any subset of the sectors of the last write, but damages nothing else. By guarantee 1, only the
//! last batch of a segment can be unsynced. A bad batch at the end is therefore a *torn tail*, and is cut off.
//!
//! A valid header after a bad batch proves that the bad batch was acknowledged. That is *damage*, and the WAL is
//! rejected instead of truncated. The checksums of batch headers are seeded with the checksum of the segment header,
//! which contains a random number, so a client cannot craft a payload that looks like a batch header.
//!
//! Missing parts are detected as follows:
//!
//! | missing | detected by |
//! |---|---|
//! | the end of a file | the file length in the remaining batch headers |
//! | a segment in the middle | the segment numbers |
//! | the newest segments | the end marker of the segment before them (guarantee 3) |
//! | the oldest segments | the index in `SegmentBegin`, if no checkpoint covers their entries (guarantee 6) |
//! | all segments | the data directory, which records that it had a WAL |
//!
//! The first case works wherever the file was cut, because the first batch that records a greater length starts before
//! the old end of the file (guarantee 1).
//!
//! A segment's header shows whether it belongs to another cluster, member or WAL, or to another position in the chain.
//! (Recreating a member's data with the same ids produces a different WAL.) A segment from a diverged copy of this WAL
//! is detected because the previous segment's end marker identifies a different successor.
//!
//! A crash during the switch to a new segment can leave one more state: the new segment has its name, but the previous
//! one's end marker is missing or torn. The new segment then has only its first batch (guarantee 3), and the next start
//! rewrites the marker ([`Chain::unfinished`]). In any other case, a missing end marker before another segment is
//! damage.
//!
//! After a failed fsync, the data that a start reads may exist only in the page cache, and no later fsync writes it
//! out. The writer therefore rewrites everything that it cannot know to be durable: the last batch, that end marker,
//! and the zeros of a reopened segment.
//!
//! If the newest batches are overwritten with zeros up to the end of the file, it looks as if they had never been
//! written. No local file can reveal this, but in a cluster the leader's log does.
//!
//! *Invariant:* this module accesses no files. For any input, [`decode_segment`] and [`Replay`] do not panic and
//! allocate at most a small multiple of their input.

mod batch;
mod chain;
mod record;
mod recover;
mod replay;
mod segment;
#[cfg(test)]
mod tests;

pub use batch::{
    BATCH_HEADER_BYTES, BATCH_PAYLOAD_BYTES_MAX, BatchFull, BatchView, Encoder, Records,
    is_batch_header, read_batch,
};
pub use chain::{Chain, ChainError, SEGMENT_END_BYTES, UnfinishedEnd, segment_end};
pub use record::{Record, RecordError, RecordRef};
pub use recover::{
    Corruption, CorruptionKind, Expected, Proof, SegmentContents, TornTail, decode_segment,
    used_bytes,
};
pub use replay::{Replay, ReplayError, Replayed};
pub use segment::{FORMAT_VERSION, SEGMENT_HEADER_BYTES, SegmentHeader, WalIdentity};

const REPLACE: &str = "remove this member from the cluster and add it again with an empty data directory, or, if it \
                       is the only member, restore its data directory from a backup";
const MIXED_UP: &str =
    "put the original file back, and never mix files from different data directories";
