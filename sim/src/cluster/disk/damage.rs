//! Damage to synced data: flipped bits, and log files that are truncated, lost or swapped.

use std::fmt;

use metastore_core::storage::wal::decode_segment;

use super::Disk;
use crate::runner::rng::Rng;

/// The damage that was done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    /// A bit has flipped in the log segment of this number.
    Segment(u64),
    /// A bit has flipped in the checkpoint at this index.
    Checkpoint(u64),
    /// A log file was truncated, lost or swapped with another. The error has to name this segment.
    Files(u64),
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Damage::Segment(number) | Damage::Files(number) => write!(f, "segment {number}:"),
            Damage::Checkpoint(_) => f.write_str("checkpoint:"),
        }
    }
}

impl Disk {
    /// Flips a bit in old data: in the checkpoint, or in the log before its last batch. A damaged last batch could not
    /// be told from one that was never synced. Returns where, or nothing if there is no old data.
    pub(crate) fn flip_bit(&mut self, rng: &mut Rng) -> Option<String> {
        let checkpoint = self.checkpoints.iter_mut().next_back();
        if let Some((index, bytes)) = checkpoint
            && rng.permille(400)
        {
            let (byte, bit) = flip(rng, bytes);
            self.damage = Some(Damage::Checkpoint(*index));
            return Some(format!(
                "bit {bit} of byte {byte} of the checkpoint at {index}"
            ));
        }
        let place = rng.index(self.segments.len());
        let last = place + 1 == self.segments.len();
        let expected = self.expected(place);
        let cold = {
            let segment = &self.segments[place];
            let contents = decode_segment(&segment.bytes, expected).ok()?;
            let newest = contents.batches.last()?.offset;
            // The end marker of a segment is old once the next segment is in use.
            let next = self.segments.get(place + 1);
            let settled = next.is_some_and(|next| next.end > next.body);
            if last || !settled {
                newest
            } else {
                segment.end
            }
        };
        let segment = &mut self.segments[place];
        let number = segment.header.segment;
        let (byte, bit) = flip(rng, &mut segment.bytes[..cold]);
        self.damage = Some(Damage::Segment(number));
        Some(format!("bit {bit} of byte {byte} of segment {number}"))
    }

    /// The damage, if it is still there.
    pub(crate) fn remaining_damage(&self) -> Option<Damage> {
        self.damage.filter(|damage| match damage {
            Damage::Segment(number) => {
                let mut segments = self.segments.iter();
                segments.any(|segment| segment.header.segment == *number)
            }
            Damage::Files(_) => true,
            Damage::Checkpoint(index) => self.checkpoints.contains_key(index),
        })
    }

    /// Whether the damage is still there.
    pub(crate) fn is_damaged(&self) -> bool {
        self.remaining_damage().is_some()
    }

    /// Truncates, removes or swaps files of the log while the member is down. Returns what it did. A file that a
    /// checkpoint covers may be missing, and so may a segment that is not proved to have been in use. Those are
    /// truncated instead.
    pub(crate) fn lose_files(&mut self, rng: &mut Rng) -> String {
        let (count, place) = (self.segments.len(), rng.index(self.segments.len()));
        let (named, what) = match rng.index(3) {
            0 if count > 1 && self.is_loss_detectable(place) => {
                let gone = self.segments.remove(place).header.segment;
                // Only the next segment can prove that the oldest is missing.
                (
                    gone + u64::from(place == 0),
                    format!("segment {gone} is lost"),
                )
            }
            1 if count > 1 => {
                let other = (place + 1 + rng.index(count - 1)) % count;
                let (one, other) = (place.min(other), place.max(other));
                let (front, back) = self.segments.split_at_mut(other);
                std::mem::swap(&mut front[one].bytes, &mut back[0].bytes);
                let numbers = [one, other].map(|place| self.segments[place].header.segment);
                let what = format!("segments {} and {} are swapped", numbers[0], numbers[1]);
                (numbers[0], what)
            }
            _ => {
                // Space that was preallocated for a write that never came is no loss.
                let bytes = self.recorded_length(place);
                let segment = &mut self.segments[place];
                let (number, left) = (segment.header.segment, rng.index(bytes));
                segment.bytes.truncate(left);
                let what = format!("segment {number} is truncated from {bytes} bytes to {left}");
                (number, what)
            }
        };
        self.damage = Some(Damage::Files(named));
        what
    }

    /// The length of a file according to its last batch.
    fn recorded_length(&self, place: usize) -> usize {
        let bytes = &self.segments[place].bytes;
        let contents = decode_segment(bytes, self.expected(place));
        let named = contents.map(|it| usize::try_from(it.file_bytes).unwrap_or(usize::MAX));
        named.unwrap_or(bytes.len()).min(bytes.len())
    }

    fn is_loss_detectable(&self, place: usize) -> bool {
        if place == 0 {
            let covered = self.checkpoints.last_key_value().map(|(index, _)| *index);
            return self.segments[0].last_index > covered;
        }
        // A crash can leave a segment that is not in use, and nothing proves that it existed.
        let before = decode_segment(&self.segments[place - 1].bytes, self.expected(place - 1));
        before.is_ok_and(|before| before.next_nonce.is_some())
    }

    /// Extends truncated files to their full length, with zeros.
    pub(crate) fn pad_files(&mut self) {
        for segment in &mut self.segments {
            let whole = segment.bytes.len().max(self.segment_bytes);
            segment.bytes.resize(whole, 0);
        }
    }
}

fn flip(rng: &mut Rng, bytes: &mut [u8]) -> (usize, u32) {
    let byte = rng.index(bytes.len());
    let bit = u32::try_from(rng.index(8)).unwrap_or(0);
    bytes[byte] ^= 1 << bit;
    (byte, bit)
}
