//! Makes what an earlier process has left of the WAL durable, before anything is added to it.

use std::path::Path;

use metastore_core::storage::wal::{
    SEGMENT_HEADER_BYTES, SegmentHeader, UnfinishedEnd, WalIdentity,
};

use super::{CurrentSegment, WalOptions, write_durably};
use crate::files::{Files, read_whole};
use crate::segment_files::segment_path;
use crate::wal_error::WalError;
use crate::wal_recovery::{LastSegment, SealedSegment};

/// Writes the end of a segment, which the last process may not have made durable. The name of the next segment must be durable.
pub(super) fn write_end<F: Files>(
    files: &F,
    dir: &Path,
    end: &UnfinishedEnd,
    sync: bool,
) -> Result<(), WalError> {
    let path = segment_path(dir, end.segment);
    let file = files
        .open(&path, false)
        .map_err(WalError::io("open", &path))?;
    write_durably(files, &file, &path, &end.bytes, end.offset as u64, sync)
}

/// The identity of the WAL of an interrupted creation. It had another random id, and may have had other flags.
pub(super) fn interrupted_identity(
    files: &impl Files,
    dir: &Path,
    identity: WalIdentity,
) -> WalIdentity {
    let found = read_whole(files, &segment_path(dir, 1)).ok();
    let header = found.and_then(|bytes| SegmentHeader::decode(&bytes).ok());
    header.map_or(identity, |header| header.identity)
}

/// Makes the sealed segments durable, because a process with `--unsafe-no-fsync` may have written them. For a clean
/// file this costs little more than a flush of the disk's cache.
pub(super) fn sync_sealed<F: Files>(
    files: &F,
    dir: &Path,
    sealed: &[SealedSegment],
) -> Result<(), WalError> {
    for SealedSegment { segment, .. } in sealed {
        let path = segment_path(dir, *segment);
        let file = files.open(&path, false);
        file.and_then(|file| files.sync(&file))
            .map_err(WalError::io("fdatasync", &path))?;
    }
    Ok(())
}

/// Opens the last segment, and writes its last batch again, with zeros over everything that was cut off. After a failed
/// sync of the last process, pages may look clean without being on the disk; this makes them dirty again.
pub(super) fn reopen<F: Files>(
    files: &F,
    last: LastSegment,
    options: WalOptions,
) -> Result<CurrentSegment<F>, WalError> {
    let LastSegment {
        path,
        header,
        last_index,
        file_bytes,
        length,
        tail_offset,
        tail,
        end,
        ..
    } = last;
    let file = files
        .open(&path, false)
        .map_err(WalError::io("open", &path))?;
    write_durably(files, &file, &path, &tail, tail_offset, options.sync)?;
    // The end of the head is unknown here. It is enough that the segment has more than its head, and the record
    // `Opened` follows.
    Ok(CurrentSegment {
        file,
        path,
        header,
        end,
        body: SEGMENT_HEADER_BYTES as u64,
        prepared: file_bytes,
        full_at: file_bytes.min(options.segment_bytes),
        reopened_bytes: length,
        sparse_from: None,
        small_batches: 0,
        last_index,
    })
}
