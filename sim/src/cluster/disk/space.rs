//! Checks that a member frees the disk space that it no longer needs.

use std::path::Path;

use metastore_core::storage::wal::{RecordRef, SegmentContents};
use metastore_disk::data_dir::SNAP_DIR;

use super::damage::decode;
use super::{DATA_DIR, Disk, number_of};

impl Disk {
    /// Checks that the checkpoint at `index` is the only one. Call it after a checkpoint was written without any error.
    ///
    /// # Errors
    /// Names the files that were left behind.
    pub(crate) fn check_only_checkpoint(&self, index: u64) -> Result<(), String> {
        let dir = Path::new(DATA_DIR).join(SNAP_DIR);
        let (mut files, checkpoints) = (
            self.files.with_cache(|it| it.children(&dir)),
            self.checkpoints(),
        );
        // Views may still need the files of older checkpoints. A drill checks that those are deleted in the end.
        files.retain(|(path, _)| {
            path.extension()
                .is_none_or(|it| it != "index" && it != "values")
        });
        // A checkpoint that was reported as failed may have its name, and be newer.
        let newest = checkpoints.iter().filter(|it| number_of(&it.0) >= index);
        match files.len() == newest.count() {
            true => Ok(()),
            false => Err(format!("keeps files beside its new checkpoint: {files:?}")),
        }
    }

    /// Checks the size of segments. A segment grows while the next one is being prepared, but only to four times its
    /// nominal size plus one batch. Call it only if no batch is larger than two segments.
    pub(super) fn check_segment_length(&self) -> Result<(), String> {
        let mut segments = self.segments();
        let length = |inode| self.files.with_cache(|it| it.contents(inode).len()) as u64;
        let (path, inode) = segments.pop().expect("a log has a segment");
        if self
            .open
            .as_ref()
            .is_some_and(|it| it.segments.take_has_waited())
            && let Some(full) = segments.last().map(|it| length(it.1))
            && full < 4 * self.settings.wal.segment_bytes
        {
            return Err(format!(
                "a write waits for {} after only {full} bytes",
                path.display()
            ));
        }
        let bytes = length(inode);
        match bytes <= 7 * self.settings.wal.segment_bytes {
            true => Ok(()),
            false => Err(format!("{} has grown to {bytes} bytes", path.display())),
        }
    }

    /// Runs the pending work on segments, and checks that the covered ones are gone. Call it after
    /// [`Disk::drop_covered`]. Removals that failed earlier are retried only if that call `requested` a new one.
    ///
    /// # Errors
    /// Names the oldest segment if it is no longer needed.
    pub(crate) fn check_dropped(&mut self, index: u64, requested: bool) -> Result<(), String> {
        self.open_files().segments.work();
        let segments = self.segments();
        let known = self.writer().wal().segment_count();
        let failed = if requested { 0 } else { segments.len() - known };
        let [(oldest, inode), _, ..] = &segments[failed..] else {
            return Ok(());
        };
        let bytes = self.contents(*inode);
        match decode(oldest, &bytes).is_some_and(|it| last_entry(&it) <= Some(index)) {
            true => Err(format!(
                "keeps {}, which has no entry after {index}",
                oldest.display()
            )),
            false => Ok(()),
        }
    }
}

/// The highest index in a segment.
pub(super) fn last_entry(segment: &SegmentContents<'_>) -> Option<u64> {
    let records = segment.batches.iter().flat_map(|batch| batch.records());
    let indexes = records.filter_map(|record| match record {
        RecordRef::Entry { index, .. } => Some(index),
        _ => None,
    });
    indexes.max()
}
