//! The file operations whose order and errors decide what survives a crash. Tests replace them.
//!
//! Reading is not among them: a running member reads nothing back that it wrote.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

#[cfg(test)]
pub(crate) mod faulty;
#[cfg(test)]
pub(crate) mod scheduled;

/// The writing half of a file system.
pub trait Files: Send + Sync + 'static {
    /// An open file.
    type File: Send + 'static;

    /// Opens a file for writing. With `create` it is created or truncated.
    fn open(&self, path: &Path, create: bool) -> io::Result<Self::File>;
    /// Writes all bytes at the offset. After an error any part of them may be written.
    fn write_at(&self, file: &Self::File, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the contents of the file durable. After an error the state of everything since the last sync is unknown.
    fn sync(&self, file: &Self::File) -> io::Result<()>;
    /// Renames the file, and replaces a file that has the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a name.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// The operating system's files.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealFiles;

impl Files for RealFiles {
    type File = File;

    fn open(&self, path: &Path, create: bool) -> io::Result<File> {
        OpenOptions::new()
            .write(true)
            .create(create)
            .truncate(create)
            .mode(FILE_MODE)
            .open(path)
    }

    fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// Writes a small file. After a crash it has either the old or the new contents.
pub fn write_atomically<F: Files>(files: &F, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path
        .parent()
        .expect("a file in a data directory has a parent");
    let unfinished = path.with_extension("tmp");
    let file = files.open(&unfinished, true)?;
    files.write_at(&file, bytes, 0)?;
    files.sync(&file)?;
    files.rename(&unfinished, path)?;
    files.sync_dir(dir)
}

/// Only this user may read keys and values.
pub(crate) const FILE_MODE: u32 = 0o600;
