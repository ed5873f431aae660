//! Writes and reads checkpoint files. A checkpoint is written under a temporary name, fsynced and then renamed. The
//! core defines the contents.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::files::Files;
pub use crate::paced_file::Pace;
use crate::paced_file::PacedFile;

#[cfg(test)]
mod tests;

/// The directory that holds a member's checkpoints.
///
/// *Invariant:* every file that has the name of a checkpoint is complete and durable.
pub struct Checkpoints<F: Files> {
    files: Arc<F>,
    dir: PathBuf,
}

/// A durable checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointFile {
    /// The last raft log index that the checkpoint covers.
    pub index: u64,
    /// The path of the file.
    pub path: PathBuf,
    /// The size of the file in bytes.
    pub bytes: u64,
}

/// A failed operation on a checkpoint file. It is displayed as one line.
#[derive(Debug, thiserror::Error)]
#[error("{path}: cannot {action}: {source}")]
pub struct CheckpointError {
    /// The operation.
    pub action: &'static str,
    /// Its file or directory.
    pub path: PathBuf,
    /// The operating system's error.
    pub source: io::Error,
}

impl CheckpointError {
    pub(crate) fn of(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

impl<F: Files> Checkpoints<F> {
    pub(crate) fn location(&self) -> (&Arc<F>, &Path) {
        (&self.files, &self.dir)
    }

    /// Refers to the directory without reading or changing it.
    pub fn at(files: Arc<F>, dir: &Path) -> Self {
        Checkpoints {
            files,
            dir: dir.to_owned(),
        }
    }

    /// Opens the directory and removes files left by interrupted writes. With `sync`, it also makes the newest
    /// checkpoint durable, in case the previous process did not. Without `sync`, a machine crash may lose directory
    /// entries.
    pub fn open(files: Arc<F>, dir: &Path, sync: bool) -> Result<Checkpoints<F>, CheckpointError> {
        let error = |action| {
            move |source| CheckpointError {
                action,
                path: dir.to_owned(),
                source,
            }
        };
        let failed = error("clear");
        for path in files.list(dir).map_err(failed)? {
            if path
                .extension()
                .is_some_and(|extension| extension == UNFINISHED)
            {
                files.remove(&path).map_err(failed)?;
            }
        }
        let checkpoints = Checkpoints::at(files, dir);
        if sync {
            let files = &checkpoints.files;
            if let Some(newest) = checkpoints.list()?.first() {
                // A process with `--unsafe-no-fsync` may have written it. Syncing a clean file costs nothing.
                let synced = files.open(&newest.path, false);
                synced
                    .and_then(|file| files.sync(&file))
                    .map_err(error("fsync a checkpoint in"))?;
            }
            // The last process may have ended after it renamed a checkpoint, and before the new name was durable.
            files.sync_dir(dir).map_err(error("fsync"))?;
        }
        Ok(checkpoints)
    }

    /// Durably writes the checkpoint that covers the raft log up to `index`, then removes the older checkpoints. If the
    /// write fails, the older ones are kept.
    pub fn replace(
        &self,
        index: u64,
        pace: Pace,
        chunks: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<CheckpointFile, CheckpointError> {
        self.replace_with(index, pace, chunks.into_iter().map(Ok), || ())
    }

    /// Like [`Checkpoints::replace`], for chunks that can fail. It calls `before_rename` when the contents are durable.
    pub(crate) fn replace_with(
        &self,
        index: u64,
        pace: Pace,
        chunks: impl IntoIterator<Item = io::Result<Vec<u8>>>,
        before_rename: impl FnOnce(),
    ) -> Result<CheckpointFile, CheckpointError> {
        let file = self.write(index, pace, chunks, before_rename)?;
        // The new checkpoint is valid even if the older ones stay. The next one tries again to remove them.
        if let Err(error) = self.remove_older_than(&file) {
            tracing::warn!(%error, "cannot remove older checkpoints, so they keep using disk space");
        }
        Ok(file)
    }

    /// Durably writes one checkpoint, replacing any that has the same index.
    pub(crate) fn write(
        &self,
        index: u64,
        pace: Pace,
        chunks: impl IntoIterator<Item = io::Result<Vec<u8>>>,
        before_rename: impl FnOnce(),
    ) -> Result<CheckpointFile, CheckpointError> {
        let path = self.path(index);
        let unfinished = path.with_extension(UNFINISHED);
        match self.write_beside(&unfinished, &path, pace, chunks, before_rename) {
            Ok(bytes) => Ok(CheckpointFile { index, path, bytes }),
            Err(source) => {
                // This frees the space. The error to return is the first one.
                let _ = self.files.remove(&unfinished);
                Err(CheckpointError {
                    action: "write",
                    path,
                    source,
                })
            }
        }
    }

    /// Lists all checkpoints, newest first.
    pub fn list(&self) -> Result<Vec<CheckpointFile>, CheckpointError> {
        let failed = |source| CheckpointError {
            action: "list",
            path: self.dir.clone(),
            source,
        };
        let mut found = Vec::new();
        for path in self.files.list(&self.dir).map_err(failed)? {
            if let Some(index) = index_of(&path) {
                let bytes = self.files.metadata(&path).map_err(failed)?.bytes;
                found.push(CheckpointFile { index, path, bytes });
            }
        }
        found.sort_unstable_by_key(|file| std::cmp::Reverse(file.index));
        Ok(found)
    }

    /// Removes all checkpoints older than this one, which is durable because `write` or `list` returned it.
    fn remove_older_than(&self, kept: &CheckpointFile) -> Result<(), CheckpointError> {
        for old in self
            .list()?
            .into_iter()
            .filter(|file| file.index < kept.index)
        {
            let failed = |source| CheckpointError {
                action: "remove",
                path: old.path.clone(),
                source,
            };
            self.files.remove(&old.path).map_err(failed)?;
        }
        let failed = |source| CheckpointError {
            action: "fsync",
            path: self.dir.clone(),
            source,
        };
        self.files.sync_dir(&self.dir).map_err(failed)
    }

    fn write_beside(
        &self,
        unfinished: &Path,
        path: &Path,
        pace: Pace,
        chunks: impl IntoIterator<Item = io::Result<Vec<u8>>>,
        before_rename: impl FnOnce(),
    ) -> io::Result<u64> {
        let file = self.files.open(unfinished, true)?;
        let mut paced = PacedFile::new(&*self.files, file, pace);
        for chunk in chunks {
            paced.append(&chunk?)?;
        }
        let (_, bytes) = paced.finish()?;
        before_rename();
        self.files.rename(unfinished, path)?;
        if pace != Pace::Unsynced {
            self.files.sync_dir(&self.dir)?;
        }
        Ok(bytes)
    }

    /// The path of the checkpoint with this index.
    pub fn path(&self, index: u64) -> PathBuf {
        self.dir.join(format!("{index:016x}.{EXTENSION}"))
    }
}

/// Reads a checkpoint in chunks of at most 1 MiB. The iterator stops after the first error.
pub struct CheckpointReader {
    /// `None` after the end.
    file: Option<Box<dyn Read>>,
    left: u64,
}

impl CheckpointReader {
    /// Opens a file that has the length `bytes`.
    pub fn open(files: &impl Files, path: &Path, bytes: u64) -> Result<Self, CheckpointError> {
        let file = files
            .read(path)
            .map_err(CheckpointError::of("read", path))?;
        Ok(Self {
            file: Some(file),
            left: bytes,
        })
    }
}

impl Iterator for CheckpointReader {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<io::Result<Vec<u8>>> {
        if self.left == 0 {
            self.file = None;
        }
        let file = self.file.as_mut()?;
        let mut chunk =
            vec![0; usize::try_from(self.left.min(CHUNK_BYTES_MAX)).expect("a chunk is small")];
        self.left -= chunk.len() as u64;
        match file.read_exact(&mut chunk) {
            Ok(()) => Some(Ok(chunk)),
            Err(error) => {
                self.file = None;
                Some(Err(error))
            }
        }
    }
}

fn index_of(path: &Path) -> Option<u64> {
    let stem = path.file_stem()?.to_str()?;
    let ours = path.extension()? == EXTENSION && stem.len() == 16;
    ours.then(|| u64::from_str_radix(stem, 16).ok())?
}

const EXTENSION: &str = "checkpoint";
const UNFINISHED: &str = "tmp";
const CHUNK_BYTES_MAX: u64 = 1 << 20;
