//! Damages data that was already fsynced, by flipping bits or by truncating, deleting or swapping files.

use std::path::{Path, PathBuf};

use metastore_core::storage::wal::{Expected, SegmentContents, SegmentHeader, decode_segment};
use metastore_disk::files::Files;

use super::page_cache::PageCache;
use super::space::last_entry;
use super::{DATA_DIR, Disk, number_of};
use crate::runner::rng::Rng;

/// The damage that was done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) kind: DamageKind,
    /// The text that the member's error message must contain.
    pub(crate) named: String,
}

/// What was damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DamageKind {
    /// A bit has flipped in the segment with this inode.
    Segment(u64),
    /// A bit has flipped in the checkpoint with this inode.
    Checkpoint(u64),
    /// A file was truncated, lost or swapped with another.
    Files,
}

impl Disk {
    /// Flips a bit in old data: in the checkpoint, or in the WAL before its last batch. A damaged last batch would be
    /// indistinguishable from one that was never fsynced. Returns the location, or `None` if there is no old data.
    pub(crate) fn flip_bit(&mut self, rng: &mut Rng) -> Option<String> {
        let segments = self.settled_segments()?;
        let (path, inode, old_bytes, kind) = match self.checkpoints().pop() {
            Some((path, inode)) if rng.permille(400) => (
                path,
                inode,
                self.contents(inode).len(),
                DamageKind::Checkpoint(inode),
            ),
            _ => {
                let place = rng.index(segments.len());
                let (path, inode) = segments[place].clone();
                // The end marker of a segment is old once the next segment is in use.
                let is_in_use = |next| self.inspect(next, |it| it.batches.len() > 1);
                let is_settled = segments.get(place + 1).and_then(is_in_use) == Some(true);
                let old_bytes = self.inspect(&segments[place], |it| match is_settled {
                    true => it.end,
                    false => newest_batch(it),
                })?;
                (path, inode, old_bytes, DamageKind::Segment(inode))
            }
        };
        let (byte, bit) = (rng.index(old_bytes), rng.index(8));
        self.change(inode, |bytes| bytes[byte] ^= 1 << bit);
        let named = path.display().to_string();
        let place = format!("bit {bit} of byte {byte} of {named}");
        self.damage = Some(Damage { kind, named });
        Some(place)
    }

    /// The damage, if a start would read it now.
    pub(crate) fn readable_damage(&self) -> Option<Damage> {
        self.damage.clone().filter(|damage| match damage.kind {
            DamageKind::Segment(inode) => self.segments().iter().any(|it| it.1 == inode),
            DamageKind::Checkpoint(inode) => {
                self.checkpoints().last().is_some_and(|it| it.1 == inode)
            }
            DamageKind::Files => true,
        })
    }

    /// Whether a start may still read the damage. If the damaged file was removed or replaced, this makes that change
    /// durable.
    pub(crate) fn is_damaged(&mut self) -> bool {
        let is_damaged = self.readable_damage().is_some();
        if !is_damaged && self.damage.take().is_some() {
            self.files.with_cache(PageCache::write_back);
        }
        is_damaged
    }

    /// Truncates, deletes or swaps files while the member is down, and returns a description of the damage.
    ///
    /// Recovery accepts the absence of a file that a checkpoint covers, and of a segment that it cannot prove was in
    /// use. Such files are truncated instead of deleted.
    pub(crate) fn lose_files(&mut self, rng: &mut Rng) -> Option<String> {
        let segments = self.settled_segments()?;
        let (count, place) = (segments.len(), rng.index(segments.len()));
        let name = |place: usize| segments[place].0.display().to_string();
        let (named, what) = match rng.index(8) {
            0 if self.last_index > 0 => {
                self.lose(&Path::new(DATA_DIR).join("member/identity"));
                ("`identity`".to_owned(), "the identity is lost".to_owned())
            }
            1 => {
                segments.iter().for_each(|it| self.lose(&it.0));
                let named = format!("{}: the WAL is missing", self.wal_dir().display());
                (named, "all segments are lost".to_owned())
            }
            2 | 3 if count > 1 && self.is_loss_detectable(&segments, place) => {
                self.lose(&segments[place].0);
                // Only the next segment can prove that the oldest is missing.
                (name(place.max(1)), format!("{} is lost", name(place)))
            }
            4 | 5 if count > 1 => {
                let other = (place + 1 + rng.index(count - 1)) % count;
                let (one, two) = (segments[place].1, segments[other].1);
                for (inode, swapped) in [(one, self.contents(two)), (two, self.contents(one))] {
                    self.change(inode, |bytes| bytes.clone_from(&swapped));
                }
                (
                    name(place.min(other)),
                    format!("{} and {} are swapped", name(place), name(other)),
                )
            }
            _ => {
                // Space that was preallocated for a write that never came is no loss.
                let bytes = self.inspect(&segments[place], |it| it.file_bytes)?;
                let left = usize::try_from(rng.between(0, bytes - 1)).ok()?;
                self.change(segments[place].1, |bytes| bytes.truncate(left));
                (
                    name(place),
                    format!("{} is truncated from {bytes} bytes to {left}", name(place)),
                )
            }
        };
        let kind = DamageKind::Files;
        self.damage = Some(Damage { kind, named });
        Some(what)
    }

    /// Makes everything durable. Returns the segments, unless the first start is incomplete.
    fn settled_segments(&self) -> Option<Vec<(PathBuf, u64)>> {
        self.files.with_cache(PageCache::write_back);
        self.files
            .metadata(&Path::new(DATA_DIR).join("member/identity"))
            .ok()?;
        Some(self.segments()).filter(|it| !it.is_empty())
    }

    fn is_loss_detectable(&self, segments: &[(PathBuf, u64)], place: usize) -> bool {
        if place == 0 {
            let covered = self.checkpoints().last().map(|it| number_of(&it.0));
            return self.inspect(&segments[0], last_entry).flatten() > covered;
        }
        // A crash can leave a segment that is not in use, and nothing proves that it existed.
        self.inspect(&segments[place - 1], |it| it.next_nonce.is_some()) == Some(true)
    }

    /// Looks into a segment, unless it is damaged.
    fn inspect<T>(
        &self,
        (path, inode): &(PathBuf, u64),
        look: impl FnOnce(&SegmentContents<'_>) -> T,
    ) -> Option<T> {
        decode(path, &self.contents(*inode)).map(|it| look(&it))
    }

    pub(super) fn change(&self, inode: u64, change: impl Fn(&mut Vec<u8>)) {
        self.files.with_cache(|it| it.damage(inode, change));
    }

    pub(super) fn lose(&self, path: &Path) {
        self.files.remove(path).expect("it is there");
        self.files.with_cache(PageCache::write_back);
    }
}

/// The contents of a segment, unless it is damaged.
pub(super) fn decode<'a>(path: &Path, bytes: &'a [u8]) -> Option<SegmentContents<'a>> {
    let expected = Expected {
        identity: SegmentHeader::decode(bytes).ok()?.identity,
        segment: number_of(path),
        first_batch: None,
    };
    decode_segment(bytes, expected).ok()
}

fn newest_batch(segment: &SegmentContents<'_>) -> usize {
    segment
        .batches
        .last()
        .expect("a segment has a first batch")
        .offset
}
