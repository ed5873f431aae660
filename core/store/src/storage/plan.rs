//! Decides what an incremental checkpoint writes: which index files it keeps, and which value files it rewrites.

use crate::mvcc::values::file_set::ValueFile;
use crate::mvcc::{FileSet, Record, View};

/// Small value files are merged when there are this many.
const SMALL_FILES_MAX: usize = 16;

/// What a member asks of an incremental checkpoint.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Longer values go to value files.
    pub inline_bytes: usize,
    /// The size at which a value file is full, in bytes.
    pub file_bytes: u64,
    /// The approximate size of an index file with all records, in bytes. It is rather too high than too low.
    pub index_bytes: u64,
    /// Whether to look for the values that compactions have removed. That visits every record in memory.
    pub finds_garbage: bool,
    /// Files with a lower number are rewritten if they have any garbage. It is 0 unless a client has asked to defragment.
    pub defragments_below: u64,
    /// Whether memory or a client waits for the checkpoint, so that it is written without pauses.
    pub is_urgent: bool,
    /// Whether values arrive so fast that memory would soon wait for the checkpoint. It then has no pauses either.
    pub is_under_load: bool,
    /// Records whose values are damaged on disk and must be written again.
    pub repaired: Vec<Record>,
}

impl Plan {
    /// How many of the view's index files the checkpoint keeps. It writes one more, unless those are up to date.
    ///
    /// All records are written again when the increments have outgrown the first file, or when half of the files is garbage.
    /// The cost is therefore proportional to the changes since the last time. The exception is a compaction that has
    /// removed revisions that no file has.
    pub fn kept_index_files(&self, view: &View) -> usize {
        let files = view.files();
        let Some((first, last)) = files.index_files.first().zip(files.index_files.last()) else {
            return 0;
        };
        let continues = |revision: i64| view.log.first_revision() <= revision + 1;
        let is_wasteful = files.index_bytes()
            > 2 * first.id.bytes.min(self.index_bytes) + self.small_bytes() / 64;
        let is_fragmented = first.id.number < self.defragments_below
            && first.compact_revision < view.compact_revision();
        if is_wasteful
            || is_fragmented
            || files.index_files.iter().any(|it| it.file.is_broken())
            || !continues(last.revision)
            || files.inline_bytes != self.inline_bytes
        {
            return 0;
        }
        // Small increments are merged like the digits of a binary counter, so that frequent checkpoints leave few files.
        let merged = files.index_files.windows(2).rev().take_while(|pair| {
            let (from, to) = (pair[0].revision, pair[1].revision);
            pair[1].id.bytes < self.small_bytes() / 8
                && to - from <= view.revision() - to
                && continues(from)
        });
        files.index_files.len() - merged.count()
    }

    /// The keys of the value files that garbage collection should rewrite, those with the least to copy first.
    ///
    /// A file qualifies when three eighths of it are garbage. That keeps both the disk use and the bytes written below etcd's.
    pub fn victims(&self, files: &FileSet) -> Vec<usize> {
        let movable = || {
            files
                .value_files
                .iter()
                .filter(|(_, it)| it.live_bytes != it.unreadable_bytes)
        };
        let is_small = |it: &ValueFile| it.live_bytes < self.small_bytes();
        let has_many_small = movable().filter(|(_, it)| is_small(it)).count() >= SMALL_FILES_MAX;
        let mut victims = Vec::from_iter(movable().filter(|(_, it)| {
            let is_unwanted = it.id.number < self.defragments_below || it.file.is_damaged();
            8 * it.live_bytes <= 5 * it.value_bytes
                || is_unwanted && it.live_bytes < it.value_bytes
                || it.file.is_broken()
                || has_many_small && is_small(it)
        }));
        victims.sort_by_key(|(_, it)| it.live_bytes);
        victims.into_iter().map(|(key, _)| key).collect()
    }

    fn small_bytes(&self) -> u64 {
        self.file_bytes / 8
    }
}
