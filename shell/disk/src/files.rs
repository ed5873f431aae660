//! The file system operations on which durability depends, behind a trait so that tests can simulate crashes.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use metastore_core::mvcc::Wait;

pub use self::pinned_path::PinnedPath;
use self::pinned_path::{own_dir, own_file};
use crate::directories;

pub mod faulty;
mod pinned_path;

/// A file system. The provided methods call the operating system, because tests replace only the writes. The simulator
/// replaces every method.
pub trait Files: Send + Sync + 'static {
    /// An open file.
    type File: Send + 'static;

    /// Opens a file for writing. With `create` it is created or truncated.
    fn open(&self, path: &Path, create: bool) -> io::Result<Self::File>;
    /// Writes all bytes at the offset. After an error, any part of them may have been written.
    fn write_at(&self, file: &Self::File, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the contents of the file durable. After an error, the state of everything written since the last fsync is
    /// unknown.
    fn sync(&self, file: &Self::File) -> io::Result<()>;
    /// Renames a file, replacing any file that already has the new name.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// See [`directories::make`].
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        directories::make(dir)
    }

    /// Takes the lock of a file, which is created if it is missing. `None` means that another process has it.
    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        Ok(directories::lock(path)?.map(|file| Box::new(file) as Lock))
    }

    /// The paths in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(own_dir(dir)?)?
            .map(|it| Ok(it?.path()))
            .collect()
    }

    /// What a path names. It follows links.
    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        fs::metadata(own_file(path)?).map(|it| Metadata {
            is_dir: it.is_dir(),
            bytes: it.len(),
            device: it.dev(),
        })
    }

    /// Opens a file for reading from its beginning.
    fn read(&self, path: &Path) -> io::Result<Box<dyn Read>> {
        Ok(Box::new(File::open(own_file(path)?)?))
    }

    /// Opens a file for reading at any offset, from any thread.
    fn open_reader(&self, path: &Path) -> io::Result<Box<dyn ReadAt>> {
        Ok(Box::new(File::open(own_file(path)?)?))
    }

    /// A random number, which tells a file from earlier ones of its name.
    fn nonce(&self) -> u64 {
        // The keys of the standard library's hasher come from the random source of the system.
        RandomState::new().hash_one(std::process::id())
    }
}

/// A file that is open for reading.
pub trait ReadAt: Send + Sync {
    /// Fills `bytes` from `offset`. With [`Wait::Never`], an error only means that the read must be repeated with a wait.
    fn fill(&self, bytes: &mut [u8], offset: u64, wait: Wait) -> io::Result<()>;
}

impl ReadAt for File {
    fn fill(&self, bytes: &mut [u8], offset: u64, wait: Wait) -> io::Result<()> {
        if wait == Wait::ForDisk {
            return self.read_exact_at(bytes, offset);
        }
        // Some file systems, such as tmpfs, do not support this flag.
        #[cfg(target_os = "linux")]
        if rustix::io::preadv2(
            self,
            &mut [io::IoSliceMut::new(bytes)],
            offset,
            rustix::io::ReadWriteFlags::NOWAIT,
        )? == bytes.len()
        {
            return Ok(());
        }
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// Holds a lock until it is dropped.
pub type Lock = Box<dyn std::fmt::Debug + Send + Sync>;

/// What a file system knows about a path.
#[derive(Debug, Clone, Copy)]
pub struct Metadata {
    /// Whether it is a directory.
    pub is_dir: bool,
    /// The length of a file.
    pub bytes: u64,
    /// The device id of the file system that contains it.
    pub device: u64,
}

/// The real file system, apart from what has replaced a [`PinnedPath`].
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
            .open(own_file(path)?)
    }

    fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_data()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(own_file(from)?, own_file(to)?)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(own_file(path)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(own_dir(dir)?)?.sync_all()
    }
}

/// Reads a whole file.
pub(crate) fn read_whole(files: &impl Files, path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    files.read(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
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

/// Files contain keys and values, so only their owner may read them.
pub const FILE_MODE: u32 = 0o600;
