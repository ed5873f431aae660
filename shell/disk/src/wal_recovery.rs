//! Reads the WAL from its directory, segment by segment.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use metastore_core::storage::wal::{
    self, ChainError, RecordRef, Replay, Replayed, SegmentContents, SegmentHeader, UnfinishedEnd,
    WalIdentity,
};

use crate::files::Files;
use crate::segment_files::{list_segments, segment_path};
use crate::wal_error::WalError;
use crate::wal_reader::BatchIndex;

#[cfg(test)]
mod tests;

/// The contents of a complete WAL, and what the writer needs to continue it.
pub struct SegmentChain {
    /// The entries and the raft state.
    pub replayed: Replayed,
    /// All segments but the last, ascending.
    pub(crate) sealed: Vec<SealedSegment>,
    /// The end of the second-to-last segment, unless the last segment proves that it is durable. It must be made
    /// durable before anything is written to the last segment: it may be missing, or exist only in the page cache after
    /// a failed fsync.
    pub(crate) unfinished: Option<UnfinishedEnd>,
    pub(crate) last: LastSegment,
    /// A torn last write, which is truncated at startup.
    pub torn: Option<TornSegment>,
    /// One more than the highest entry index that the WAL has ever held.
    pub(crate) next_index: u64,
    pub(crate) batches: BatchIndex,
}

/// A segment that is no longer written to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SealedSegment {
    pub(crate) segment: u64,
    /// The highest index of its entries.
    pub(crate) last_index: Option<u64>,
}

/// The segment that is written to next.
pub(crate) struct LastSegment {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    pub(crate) last_index: Option<u64>,
    /// The size in bytes that the file is known to have durably.
    pub(crate) file_bytes: u64,
    /// The current size of the file in bytes.
    pub(crate) length: u64,
    /// Whether it has more than its head.
    is_in_use: bool,
    /// The offset of the last batch. `tail` holds its bytes, followed by zeros in place of anything that was truncated.
    pub(crate) tail_offset: u64,
    pub(crate) tail: Vec<u8>,
    /// The offset at which the next batch is written.
    pub(crate) end: u64,
    pub(crate) next_batch: u64,
}

/// An incomplete last write that was truncated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TornSegment {
    /// The segment's file.
    pub path: PathBuf,
    /// The offset at which the segment was truncated.
    pub offset: u64,
    /// The number of bytes that were dropped.
    pub dropped_bytes: u64,
}

/// Reads all segments without changing them. Returns `None` if there are none.
pub fn read_chain(
    files: &impl Files,
    dir: &Path,
    identity: WalIdentity,
    checkpoint: Option<u64>,
) -> Result<Option<SegmentChain>, WalError> {
    replay_chain(files, dir, identity, Replay::new(checkpoint))
}

/// Like [`read_chain`], with a replay that may have a limit.
pub(crate) fn replay_chain(
    files: &impl Files,
    dir: &Path,
    identity: WalIdentity,
    replay: Replay,
) -> Result<Option<SegmentChain>, WalError> {
    let segments = list_segments(files, dir).map_err(WalError::io("list", dir))?;
    let Some((&newest, older)) = segments.split_last() else {
        return Ok(None);
    };
    let mut reader = SegmentReader {
        files,
        dir,
        chain: wal::Chain::new(identity),
        replay,
        next_index: 0,
        batches: BatchIndex::default(),
        buffer: Vec::new(),
    };
    let (mut sealed, mut last_end) = (Vec::new(), None);
    for &segment in older {
        let last_index = reader.segment(segment, false, |bytes, contents, last_index| {
            last_end = end_of(segment, bytes, contents);
            last_index
        })?;
        sealed.push(SealedSegment {
            segment,
            last_index,
        });
    }
    let path = segment_path(dir, newest);
    let (last, torn) = reader.segment(newest, true, |bytes, contents, last_index| {
        last_segment(path, bytes, contents, last_index)
    })?;
    let unfinished = reader
        .chain
        .unfinished()
        .cloned()
        .or(last_end.filter(|_| !last.is_in_use));
    let replayed = reader
        .replay
        .finish()
        .map_err(|error| WalError::Inconsistent {
            path: dir.to_owned(),
            error,
        })?;
    Ok(Some(SegmentChain {
        replayed,
        sealed,
        unfinished,
        last,
        torn,
        next_index: reader.next_index,
        batches: reader.batches,
    }))
}

/// The state while segments are read.
struct SegmentReader<'a, F> {
    files: &'a F,
    dir: &'a Path,
    chain: wal::Chain,
    replay: Replay,
    next_index: u64,
    batches: BatchIndex,
    /// One for all segments, because fresh memory costs more than the read.
    buffer: Vec<u8>,
}

impl<F: Files> SegmentReader<'_, F> {
    /// Reads a file into the buffer. Growing the buffer by doubling would need up to three times the size of the file.
    fn read(&mut self, path: &Path) -> io::Result<usize> {
        let length = usize::try_from(self.files.metadata(path)?.bytes).map_err(io::Error::other)?;
        if length > self.buffer.capacity() {
            self.buffer = Vec::new();
            if length <= ZEROED_BYTES_MAX {
                self.buffer = read_sparsely(self.files.read(path)?, length)?;
                return Ok(self.buffer.len());
            }
        }
        self.buffer.clear();
        self.buffer.try_reserve_exact(length)?;
        self.files.read(path)?.read_to_end(&mut self.buffer)
    }

    /// Reads a segment. `keep` gets its bytes, its contents and the highest index in it, and returns what is needed
    /// later.
    fn segment<T>(
        &mut self,
        segment: u64,
        last: bool,
        keep: impl FnOnce(&[u8], &SegmentContents<'_>, Option<u64>) -> T,
    ) -> Result<T, WalError> {
        let path = segment_path(self.dir, segment);
        self.read(&path).map_err(WalError::io("read", &path))?;
        let bytes = self.buffer.as_slice();
        let contents = self.chain.read(segment, bytes, last);
        let contents = contents.map_err(|error| chain_error(self.dir, error))?;
        let mut last_index = None;
        for record in contents.batches.iter().flat_map(|batch| batch.records()) {
            match record {
                RecordRef::Entry { index, .. } => last_index = last_index.max(Some(index)),
                RecordRef::SegmentBegin { next_index } => {
                    self.next_index = self.next_index.max(next_index);
                }
                _ => {}
            }
            let applied = self.replay.apply(record);
            applied.map_err(|error| WalError::Inconsistent {
                path: path.clone(),
                error,
            })?;
        }
        for batch in &contents.batches {
            let indexes = batch.records().filter_map(|it| match it {
                RecordRef::Entry { index, .. } => Some(index),
                _ => None,
            });
            if let Some(first) = indexes.min() {
                self.batches.add(
                    first,
                    contents.header,
                    batch.offset as u64..(batch.offset + batch.bytes()) as u64,
                );
            }
        }
        // The last possible index is an error, so this cannot overflow.
        self.next_index = self.next_index.max(last_index.map_or(0, |last| last + 1));
        Ok(keep(bytes, &contents, last_index))
    }
}

/// A failed allocation of zeros would end the process, so a longer file gets memory that can be refused.
const ZEROED_BYTES_MAX: usize = 128 << 20;
const PIECE_BYTES: usize = 64 << 10;

/// Reads a file of about `length` bytes without touching the memory for its zeros. The page faults for a nearly empty
/// segment would otherwise take half of the time of a restart.
fn read_sparsely(mut file: impl Read, length: usize) -> io::Result<Vec<u8>> {
    let (mut bytes, mut piece) = (vec![0; length], Vec::with_capacity(length.min(PIECE_BYTES)));
    let mut end = 0;
    while (&mut file)
        .take(PIECE_BYTES as u64)
        .read_to_end(&mut piece)?
        > 0
    {
        bytes.resize(bytes.len().max(end + piece.len()), 0);
        let used = wal::used_bytes(&piece);
        bytes[end..end + used].copy_from_slice(&piece[..used]);
        end += piece.len();
        piece.clear();
    }
    bytes.truncate(end);
    Ok(bytes)
}

fn chain_error(dir: &Path, error: ChainError) -> WalError {
    match error {
        ChainError::Missing { segment } => WalError::SegmentMissing {
            path: segment_path(dir, segment),
        },
        ChainError::Corrupt {
            segment,
            corruption,
        } => WalError::Corrupt {
            path: segment_path(dir, segment),
            corruption,
        },
    }
}

/// The end of a segment, if it has one.
fn end_of(segment: u64, bytes: &[u8], contents: &SegmentContents<'_>) -> Option<UnfinishedEnd> {
    let offset = contents.next_nonce.and(contents.batches.last())?.offset;
    Some(UnfinishedEnd {
        segment,
        offset,
        bytes: bytes[offset..contents.end].to_vec(),
    })
}

fn last_segment(
    path: PathBuf,
    bytes: &[u8],
    contents: &SegmentContents<'_>,
    last_index: Option<u64>,
) -> (LastSegment, Option<TornSegment>) {
    let tail_offset = contents
        .batches
        .last()
        .expect("a segment has a first batch")
        .offset;
    let mut tail = bytes[tail_offset..contents.end].to_vec();
    tail.resize(
        tail.len() + contents.torn.map_or(0, |torn| torn.dropped_bytes),
        0,
    );
    let torn = contents.torn.map(|torn| TornSegment {
        path: path.clone(),
        offset: torn.offset as u64,
        dropped_bytes: torn.dropped_bytes as u64,
    });
    let last = LastSegment {
        header: contents.header,
        last_index,
        file_bytes: contents.file_bytes,
        length: bytes.len() as u64,
        is_in_use: contents.batches.len() > 1,
        tail_offset: tail_offset as u64,
        tail,
        end: contents.end as u64,
        next_batch: contents.next_batch,
        path,
    };
    (last, torn)
}
