//! Writes one index file, for a checkpoint or for an incoming snapshot.

use metastore_core::mvcc::values::file_set::{FileId, IndexFile};

use super::directory::{Directory, INDEX, NewFile};
use crate::checkpoint_file::{CheckpointError, Pace};
use crate::files::Files;

/// An unfinished index file.
pub(super) struct IndexWriter<F: Files> {
    file: NewFile<F>,
    /// The checksum of the bytes so far.
    checksum: u32,
}

impl<F: Files> IndexWriter<F> {
    pub(super) fn create(dir: &mut Directory<F>, pace: Pace) -> Result<Self, CheckpointError> {
        let file = dir.create(INDEX, pace)?;
        Ok(Self { file, checksum: 0 })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.file.append(bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }

    /// Makes the contents durable. The revisions are those of the store that the file describes.
    pub(super) fn finish(
        self,
        revision: i64,
        compact_revision: i64,
    ) -> Result<IndexFile, CheckpointError> {
        let (file, bytes) = self.file.finish()?;
        let id = FileId {
            number: file.number,
            bytes,
            checksum: self.checksum,
        };
        Ok(IndexFile {
            id,
            file,
            revision,
            compact_revision,
        })
    }
}
