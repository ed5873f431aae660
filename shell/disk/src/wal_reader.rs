//! Reads entries back from a WAL that is being written, for a follower that lags behind the entries in memory.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use metastore_core::mvcc::Wait;
use metastore_core::raft::disk_op::{DiskReply, Read};
use metastore_core::storage::wal::{
    BATCH_HEADER_BYTES, RecordRef, SegmentHeader, is_batch_header, read_batch,
};
use parking_lot::Mutex;

use crate::files::Files;
use crate::segment_files::segment_path;

/// Says which batch has which entry. The writer and the readers share it.
#[derive(Clone, Default)]
pub(crate) struct BatchIndex(Arc<Mutex<VecDeque<Span>>>);

/// Adjacent batches. A span has the current entries from its first index up to that of the next span.
#[derive(Clone)]
struct Span {
    first_index: u64,
    segment: SegmentHeader,
    bytes: Range<u64>,
    /// The offset of its last batch.
    last_batch: u64,
}

/// Small batches share a span until it has this many bytes.
const SPAN_BYTES: u64 = 64 << 10;

impl BatchIndex {
    /// Adds a durable batch whose lowest entry has `first_index`. It replaces all entries from there on.
    pub(crate) fn add(&self, first_index: u64, segment: SegmentHeader, bytes: Range<u64>) {
        let mut spans = self.0.lock();
        while spans
            .pop_back_if(|it| it.first_index >= first_index)
            .is_some()
        {}
        match spans.back_mut() {
            Some(last) if last.segment == segment && bytes.end - last.bytes.start <= SPAN_BYTES => {
                (last.last_batch, last.bytes.end) = (bytes.start, bytes.end)
            }
            _ => spans.push_back(Span {
                first_index,
                segment,
                last_batch: bytes.start,
                bytes,
            }),
        }
    }

    /// Forgets the segments up to this one.
    pub(crate) fn forget(&self, segment: u64) {
        let mut spans = self.0.lock();
        while spans
            .pop_front_if(|it| it.segment.segment <= segment)
            .is_some()
        {}
    }

    /// The segments from the first to the last one with an entry.
    fn segments(&self) -> Range<u64> {
        let spans = self.0.lock();
        let ends = spans.front().zip(spans.back());
        ends.map_or(0..0, |(first, last)| {
            first.segment.segment..last.segment.segment + 1
        })
    }

    /// The span with the entry at `index`, and the first index of the next one.
    fn find(&self, index: u64) -> Option<(Span, u64)> {
        let spans = self.0.lock();
        let next = spans.partition_point(|it| it.first_index <= index);
        Some((
            spans[next.checked_sub(1)?].clone(),
            spans.get(next).map_or(u64::MAX, |it| it.first_index),
        ))
    }
}

/// Performs the reads of a member, on any thread.
pub struct WalReader<F> {
    pub(crate) files: Arc<F>,
    pub(crate) dir: PathBuf,
    pub(crate) batches: BatchIndex,
}

impl<F: Files> WalReader<F> {
    /// Performs a read, and waits for the disk.
    pub fn perform(&self, read: Read) -> DiskReply {
        match read {
            Read::Entries(indexes) => DiskReply::Entries(self.entries(indexes)),
            Read::Values(files, mut records) => {
                files.load_intact(&mut records);
                DiskReply::Values(records)
            }
        }
    }

    /// Checks that the segments which the WAL needs still have their names, and have not been emptied.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] with the name of a segment that is gone, or the system's error.
    pub fn check_segments(&self) -> io::Result<()> {
        for segment in self.batches.segments() {
            // A write after a truncation leaves a hole.
            self.check_at(segment, 0, "is gone or empty", |it| it[..8] != [0; 8])?;
        }
        let Some((span, _)) = self.batches.find(u64::MAX) else {
            return Ok(());
        };
        let (segment, problem) = (span.segment, "lacks its newest entries");
        self.check_at(segment.segment, span.last_batch, problem, |it| {
            is_batch_header(it, &segment)
        })?;
        let end = span.bytes.end - BATCH_HEADER_BYTES as u64;
        self.check_at(segment.segment, end, problem, |_| true)
    }

    /// Fails with `problem` unless the segment has valid bytes at `offset`.
    fn check_at(
        &self,
        segment: u64,
        offset: u64,
        problem: &str,
        is_valid: impl Fn(&[u8]) -> bool,
    ) -> io::Result<()> {
        use io::ErrorKind::{NotFound, UnexpectedEof};
        let (path, mut bytes) = (segment_path(&self.dir, segment), [0; BATCH_HEADER_BYTES]);
        let file = self.files.open_reader(&path);
        let is_lost = match file.and_then(|it| it.fill(&mut bytes, offset, Wait::ForDisk)) {
            Ok(()) => !is_valid(&bytes),
            Err(error) if matches!(error.kind(), NotFound | UnexpectedEof) => true,
            Err(error) => return Err(error),
        };
        // It may have been dropped meanwhile.
        match is_lost && self.batches.segments().contains(&segment) {
            true => Err(io::Error::new(
                NotFound,
                format!("{} {problem}", path.display()),
            )),
            false => Ok(()),
        }
    }

    /// The first of these entries, and those that can be read together with it.
    pub(crate) fn first_entries(&self, indexes: Range<u64>) -> Vec<Vec<u8>> {
        let end = self.batches.find(indexes.start).map_or(0, |it| it.1);
        self.entries(indexes.start..end.min(indexes.end))
    }

    fn entries(&self, mut indexes: Range<u64>) -> Vec<Vec<u8>> {
        let mut payloads = Vec::new();
        while let Some((span, end)) = self
            .batches
            .find(indexes.start)
            .filter(|_| !indexes.is_empty())
        {
            let wanted = indexes.start..end.min(indexes.end);
            match self.read(&span, &wanted) {
                Ok(found) => payloads.extend(found),
                Err(error) => {
                    let path = segment_path(&self.dir, span.segment.segment);
                    tracing::warn!(file = %path.display(), %error, "cannot read entries for a follower, so it gets a snapshot");
                    break;
                }
            }
            indexes.start = wanted.end;
        }
        payloads
    }

    fn read(&self, span: &Span, wanted: &Range<u64>) -> io::Result<Vec<Vec<u8>>> {
        let file = self
            .files
            .open_reader(&segment_path(&self.dir, span.segment.segment))?;
        let mut bytes = vec![0; span.bytes.clone().count()];
        file.fill(&mut bytes, span.bytes.start, Wait::ForDisk)?;
        let (mut rest, mut found) = (&bytes[..], BTreeMap::new());
        while let Some(records) = read_batch(&mut rest, &span.segment) {
            found.extend(records.filter_map(|record| match record {
                RecordRef::Entry { index, payload } if wanted.contains(&index) => {
                    Some((index, payload))
                }
                _ => None,
            }));
        }
        match rest.is_empty() && found.len() == wanted.clone().count() {
            true => Ok(found.into_values().map(<[u8]>::to_vec).collect()),
            false => Err(io::Error::other("a batch is damaged")),
        }
    }
}
