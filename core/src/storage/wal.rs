//! The write-ahead log: its format, how it is read back and how it is replayed. Everything works on byte slices.
//!
//! # Format
//!
//! A log is a chain of *segments*, numbered from 1 without gaps. A segment is a 64-byte [`SegmentHeader`] followed by
//! *batches*, each at a multiple of 8. Everything after the last batch is zero.
//!
//! A batch is made durable by one write and one fdatasync. It has a 32-byte header and the [`Record`]s, padded with
//! zeros to a multiple of 8. The header has the payload length, the number of records, the batch sequence, the length
//! of the file, the CRC32C of the padded payload and the CRC32C of the header itself. Batch sequences are contiguous
//! over the whole chain. All integers are little-endian.
//!
//! The first record of a segment is [`Record::SegmentBegin`]. The last record is [`Record::SegmentEnd`], except in the
//! newest segment.
//!
//! # Guarantees of the writer
//!
//! 1. A batch is written only after the previous one is durable, and only over zeros. The file has the length
//!    in the batch header, and the batch ends at least [`SEGMENT_END_BYTES`] before its end.
//! 2. A segment gets its name only after its header, its first batch and all earlier segments are durable. The first
//!    batch repeats the vote, the committed position and the purged position, so that a segment does not need earlier
//!    ones for them.
//! 3. Once that name is durable, the end of the previous segment is written. It names the new segment. Once the end is
//!    durable, the second batch of the new segment may be written.
//! 4. Before a batch is written, everything after the previous one is zero.
//! 5. When the process starts, it first writes [`Record::Opened`] in its own batch. So nothing that was acknowledged
//!    before the start is in the last batch.
//! 6. Segments are removed oldest first, once a durable checkpoint covers all their entries. Each removal is durable
//!    before the next one.
//!
//! # Recovery
//!
//! A crash can leave any subset of the sectors of the last write, and nothing else. By guarantee 1, only the last batch
//! of a segment can be unsynced. So a bad batch at the end is a *torn tail* and is cut off.
//!
//! A valid header after a bad batch proves that the bad batch was acknowledged. Then it is *damage*, and the log is
//! rejected instead of shortened. The checksums of batch headers start from the checksum of the segment header, which
//! contains a random number. So no payload from a client can look like a batch header.
//!
//! Missing parts are detected by other parts:
//!
//! | missing | detected by |
//! |---|---|
//! | the end of a file | the file length in the batches before. The first batch with a greater length starts before the old end of the file (guarantee 1), so its header is present wherever the file was cut |
//! | a segment in the middle | the segment numbers |
//! | the newest segments | the end of the previous segment, which is written after their names are durable (guarantee 3) |
//! | the oldest segments | `SegmentBegin`, which has the index after their entries, if no checkpoint covers them (guarantee 6) |
//! | all segments | the data directory, which records that it had a log |
//!
//! The header of a segment shows whether it belongs to another cluster, member or log, or to another position. (The
//! data of a member can be created again with the same ids, which makes another log.) A segment from a diverged copy of
//! this log is detected by the end of the previous segment, which names another one.
//!
//! A crash between two segments can leave one more state: the new segment has its name, but the end of the previous one
//! is missing or torn. Then the new segment has only its first batch (guarantee 3), and the next start writes the end
//! again ([`Chain::unfinished`]). In any other case, a missing end before another segment is damage.
//!
//! What a start reads may be only in the page cache, if its sync has failed. No later sync writes it. So the writer writes
//! again all that it cannot know to be durable: the last batch, that end, and the zeros of a reopened segment.
//!
//! Zeros from one of the newest batches to the end of the file look as if those batches were never written. No file can
//! prove the contrary. In a cluster the log of the leader does.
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
};
pub use chain::{Chain, ChainError, SEGMENT_END_BYTES, UnfinishedEnd, segment_end};
pub use record::{Record, RecordError, RecordRef};
pub use recover::{
    Corruption, CorruptionKind, Expected, Proof, SegmentContents, TornTail, decode_segment,
};
pub use replay::{Replay, ReplayError, Replayed};
pub use segment::{FORMAT_VERSION, SEGMENT_HEADER_BYTES, SegmentHeader, WalIdentity};

const REPLACE: &str = "if this is a member of several, remove it from the cluster and add it anew; if it is alone, restore \
                       its data directory from a backup";
const MIXED_UP: &str = "put the right file back; never mix files of different data directories";
