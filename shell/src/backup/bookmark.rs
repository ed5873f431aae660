//! The file in which a member records its newest backup.
//!
//! It is stored in the WAL directory, because it must be rolled back whenever the WAL is, even with a separate
//! `--wal-dir`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result};
use metastore_core::backup::Bookmark;
use metastore_disk::data_dir::BACKUP_BOOKMARK;
use metastore_disk::files::{Files, RealFiles, write_atomically};
use prost::Message;

pub(crate) struct BookmarkFile(PathBuf);

impl BookmarkFile {
    pub(crate) fn in_dir(wal_dir: &Path) -> Self {
        Self(wal_dir.join(BACKUP_BOOKMARK))
    }

    /// Reads the bookmark. A damaged file is treated as missing, so the member starts a new series, which is always
    /// safe.
    pub(super) fn load(&self) -> Result<Option<Bookmark>> {
        match fs::read(&self.0) {
            Ok(bytes) if bytes.is_empty() => Ok(None),
            Ok(bytes) => Ok(Bookmark::decode(&bytes[..]).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", self.0.display())),
        }
    }

    pub(super) fn store(&self, bookmark: &Bookmark) -> Result<()> {
        write_atomically(&RealFiles, &self.0, &bookmark.encode_to_vec())
            .with_context(|| format!("cannot write {}", self.0.display()))
    }

    pub(crate) fn remove(&self) -> Result<()> {
        match fs::remove_file(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed
                .and_then(|()| RealFiles.sync_dir(&self.0.with_file_name("")))
                .with_context(|| format!("cannot remove {}", self.0.display())),
        }
    }
}
