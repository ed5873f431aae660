//! Damage to segments, and the expected outcome of reading them.

use arbitrary::Arbitrary;
use metastore_core::storage::wal::{
    BATCH_HEADER_BYTES, Record, SEGMENT_END_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader,
};

use super::log::Segment;

/// Damage to a segment. Segments are counted from the last. Offsets are within the segment, or within a batch for
/// `Batch`, and wrap around.
#[derive(Arbitrary, Debug, Clone, Copy)]
pub enum Damage {
    /// Flips bits of any byte.
    Flip { segment: u8, at: u16, flip: u8 },
    /// Flips bits in a batch. Batches are counted from the last.
    Batch {
        segment: u8,
        batch: u8,
        at: u16,
        flip: u8,
    },
    /// Zeroes a range, like a sector that was never written.
    Zero { segment: u8, at: u16, bytes: u16 },
    /// The file ends early.
    Cut { segment: u8, at: u16 },
    /// The file loses this many bytes at its end.
    CutTail { segment: u8, bytes: u16 },
    /// The last write is torn: this many bytes of it, then zeros.
    Torn { bytes: u16 },
}

/// The result of reading an accepted segment.
pub struct Outcome {
    /// The number of batches read.
    pub batches: usize,
    /// The number of bytes dropped after them.
    pub dropped_bytes: Option<usize>,
}

impl Damage {
    /// Applies the damage.
    pub fn apply(self, segments: &mut [Segment]) {
        let named = |segment: u8| segments.len() - 1 - usize::from(segment) % segments.len();
        match self {
            Damage::Flip { segment, at, flip } => {
                let bytes = &mut segments[named(segment)].bytes;
                if let Some(place) = usize::from(at).checked_rem(bytes.len()) {
                    bytes[place] ^= flip;
                }
            }
            Damage::Batch {
                segment,
                batch,
                at,
                flip,
            } => {
                let segment = &mut segments[named(segment)];
                let batches = segment.batches.len();
                let batch = batches - 1 - usize::from(batch) % batches;
                let (start, end) = (segment.bounds[batch], segment.bounds[batch + 1]);
                let place = start + usize::from(at) % (end - start);
                if let Some(byte) = segment.bytes.get_mut(place) {
                    *byte ^= flip;
                }
            }
            Damage::Zero { segment, at, bytes } => {
                let all = &mut segments[named(segment)].bytes;
                let from = usize::from(at).min(all.len());
                let to = (from + usize::from(bytes)).min(all.len());
                all[from..to].fill(0);
            }
            Damage::Cut { segment, at } => segments[named(segment)].bytes.truncate(at.into()),
            Damage::CutTail { segment, bytes } => {
                let all = &mut segments[named(segment)].bytes;
                all.truncate(all.len().saturating_sub(bytes.into()));
            }
            Damage::Torn { bytes } => {
                let last = &mut segments[named(0)];
                let start = last.bounds[last.batches.len() - 1];
                let from = (start + usize::from(bytes)).min(last.bytes.len());
                last.bytes[from..].fill(0);
            }
        }
    }
}

impl Segment {
    /// The expected outcome of reading the segment. `None` if it must be rejected.
    ///
    /// A file must keep its length. A damaged batch is dropped only if it can be the last write, which was never
    /// acknowledged. A batch was acknowledged if it is the first of its segment, or if the header of a later batch
    /// follows. Nothing is written after the end record.
    pub fn outcome(&self) -> Option<Outcome> {
        if self.bytes.len() < self.written.len() {
            return None;
        }
        let header = self.written.get(..SEGMENT_HEADER_BYTES);
        if self.bytes.get(..SEGMENT_HEADER_BYTES) != header {
            return None;
        }
        let batches = self
            .bounds
            .windows(2)
            .take_while(|it| self.holds(it[0], it[1]))
            .count();
        let end = self.bounds[batches];
        let used = self
            .bytes
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |at| at + 1);
        if batches == 0 {
            return None;
        }
        if used <= end {
            return Some(Outcome {
                batches,
                dropped_bytes: None,
            });
        }
        let later = self.bounds[..self.batches.len()]
            .iter()
            .filter(|start| **start > end);
        let mut later = later.map(|start| (*start, start + BATCH_HEADER_BYTES));
        if self.has_ended(batches)
            || later.any(|(start, header)| header <= used && self.holds(start, header))
        {
            return None;
        }
        Some(Outcome {
            batches,
            dropped_bytes: Some(used - end),
        })
    }

    /// Whether the given segment may follow this one. This one must be complete. Only its end record may be missing,
    /// and only if the next segment is the last and has just one batch.
    pub fn may_come_before(&self, next: &Segment, last: bool) -> bool {
        let (Some(outcome), Some(following)) = (self.outcome(), next.outcome()) else {
            return false;
        };
        let torn = outcome.dropped_bytes.unwrap_or(0) <= SEGMENT_END_BYTES;
        let unused = last && following.batches == 1 && following.dropped_bytes.is_none();
        let only_the_end = outcome.batches + 1 == self.batches.len();
        self.has_ended(outcome.batches) || (only_the_end && torn && unused)
    }

    /// Whether the end record is within this many batches.
    fn has_ended(&self, batches: usize) -> bool {
        let last = self.batches[..batches].last().and_then(|it| it.last());
        matches!(last, Some(Record::SegmentEnd { .. }))
    }

    /// Whether these bytes are those that were written.
    fn holds(&self, start: usize, end: usize) -> bool {
        self.bytes.get(start..end) == Some(&self.written[start..end])
    }
}

/// A segment with one batch of arbitrary bytes and valid checksums.
pub fn sealed(header: &SegmentHeader, payload: &[u8], records: u8) -> Vec<u8> {
    let mut bytes = header.encode().to_vec();
    let seed = u32::from_le_bytes(*bytes.last_chunk::<4>().expect("a header is longer"));
    let mut padded = payload.to_vec();
    padded.resize(payload.len().next_multiple_of(8), 0);
    let mut head = (payload.len() as u32).to_le_bytes().to_vec();
    head.extend_from_slice(&u32::from(records).to_le_bytes());
    head.extend_from_slice(&header.first_batch.to_le_bytes());
    head.extend_from_slice(&0u64.to_le_bytes());
    head.extend_from_slice(&crc32c::crc32c(&padded).to_le_bytes());
    let checksum = crc32c::crc32c_append(seed, &head);
    head.extend_from_slice(&checksum.to_le_bytes());
    bytes.extend(head);
    bytes.extend(padded);
    bytes
}
