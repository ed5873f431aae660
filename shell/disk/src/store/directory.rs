//! Creates, opens and deletes the index files and value files of a store.
//!
//! Each file has one handle, which all sets of files share. The directory deletes a file when only its own reference is left.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use metastore_core::mvcc::record::Position;
use metastore_core::mvcc::values::file_set::{FileId, StoreFile};
use metastore_core::mvcc::{Damage, Wait};
use metastore_core::storage::value_file;
use parking_lot::Mutex;

use crate::checkpoint_file::CheckpointError;
use crate::files::{Files, ReadAt};
use crate::paced_file::{Pace, PacedFile};

pub(super) const INDEX: &str = "index";
pub(super) const VALUES: &str = "values";
const READ_BYTES: usize = 256 << 10;

/// Gets each damaged value that a reader finds, and whether it is found for the first time.
pub(super) type DamageObserver = Box<dyn Fn(&Damage, bool) + Send + Sync>;

pub(super) struct Directory<F: Files> {
    pub(super) shared: Arc<Shared<F>>,
    pub(super) path: PathBuf,
    next_number: u64,
    handles: Vec<Arc<Handle<F>>>,
}

/// What the handles of one directory have in common.
pub(super) struct Shared<F> {
    pub(super) files: Arc<F>,
    pub(super) observer: OnceLock<DamageObserver>,
    /// How many more files may stay open. The others are opened for each read.
    descriptors_left: AtomicUsize,
}

pub(super) struct Handle<F> {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    shared: Arc<Shared<F>>,
    reader: OnceLock<Box<dyn ReadAt>>,
    damaged: Mutex<BTreeSet<Position>>,
    is_broken: AtomicBool,
}

/// A file that is being written.
pub(super) struct NewFile<F: Files> {
    pub(super) handle: Arc<Handle<F>>,
    output: PacedFile<F, Arc<F>>,
}

impl<F: Files> Directory<F> {
    /// Lists the files without changing any.
    pub(super) fn open(
        files: Arc<F>,
        path: &Path,
        open_files_max: usize,
    ) -> Result<Self, CheckpointError> {
        let mut paths = files
            .list(path)
            .map_err(CheckpointError::of("list", path))?;
        paths.sort_unstable();
        let shared = Arc::new(Shared {
            files,
            observer: OnceLock::new(),
            descriptors_left: open_files_max.into(),
        });
        let mut directory = Self {
            shared,
            path: path.to_owned(),
            next_number: 1,
            handles: Vec::new(),
        };
        for path in paths {
            let number = path
                .file_stem()
                .and_then(|it| u64::from_str_radix(it.to_str()?, 16).ok());
            let extension = [INDEX, VALUES]
                .into_iter()
                .find(|it| path.extension() == Some(it.as_ref()));
            if let Some((number, extension)) = number.zip(extension) {
                directory.handle(number, extension);
            }
        }
        Ok(directory)
    }

    /// The handle of a file, which need not exist.
    pub(super) fn handle(&mut self, number: u64, extension: &str) -> Arc<Handle<F>> {
        let path = self.path.join(format!("{number:016x}.{extension}"));
        if let Some(known) = self
            .handles
            .iter()
            .find(|it| it.number == number && it.path == path)
        {
            return Arc::clone(known);
        }
        self.next_number = self.next_number.max(number.saturating_add(1));
        let shared = Arc::clone(&self.shared);
        let handle = Arc::new(Handle {
            number,
            path,
            shared,
            reader: OnceLock::new(),
            damaged: Mutex::default(),
            is_broken: false.into(),
        });
        self.handles.push(Arc::clone(&handle));
        handle
    }

    /// Creates a file under its final name. Nothing reads it before a manifest names it.
    pub(super) fn create(
        &mut self,
        extension: &str,
        pace: Pace,
    ) -> Result<NewFile<F>, CheckpointError> {
        let (handle, files) = (
            self.handle(self.next_number, extension),
            Arc::clone(&self.shared.files),
        );
        let file = files
            .open(&handle.path, true)
            .map_err(CheckpointError::of("create", &handle.path))?;
        Ok(NewFile {
            handle,
            output: PacedFile::new(files, file, pace),
        })
    }

    /// Deletes the files that nothing refers to. A deletion that fails is repeated by the next call, and one that a crash
    /// undoes is repeated after the next start.
    pub(super) fn remove_unused(&mut self) {
        let files = &self.shared.files;
        let stays = |path| {
            files
                .remove(path)
                .is_err_and(|it| it.kind() != io::ErrorKind::NotFound)
        };
        self.handles = Vec::from_iter(
            self.handles
                .iter()
                .filter(|it| Arc::strong_count(it) > 1 || stays(&it.path))
                .cloned(),
        );
    }

    pub(super) fn file_count(&self) -> usize {
        self.handles.len()
    }
}

impl<F: Files> NewFile<F> {
    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.output
            .append(bytes)
            .map_err(CheckpointError::of("write", &self.handle.path))
    }

    /// Makes the contents durable, and returns their length.
    pub(super) fn finish(self) -> Result<(Arc<Handle<F>>, u64), CheckpointError> {
        let (_, bytes) = self
            .output
            .finish()
            .map_err(CheckpointError::of("fsync", &self.handle.path))?;
        Ok((self.handle, bytes))
    }
}

impl<F: Files> Handle<F> {
    fn check_contents(&self, reader: &dyn ReadAt, id: FileId) -> io::Result<()> {
        let read = |bytes: &mut [u8], offset| reader.fill(bytes, offset, Wait::ForDisk);
        if self.shared.files.metadata(&self.path)?.bytes != id.bytes {
            return Err(io::Error::other("its length has changed"));
        }
        if self.path.extension() == Some(VALUES.as_ref()) {
            return value_file::Directory::read(id, read).map(drop);
        }
        let (mut piece, mut checksum) = (Vec::new(), 0);
        for offset in (0..id.bytes).step_by(READ_BYTES) {
            piece.resize((offset..id.bytes).count().min(READ_BYTES), 0);
            read(&mut piece, offset)?;
            checksum = crc32c::crc32c_append(checksum, &piece);
        }
        (checksum == id.checksum)
            .then_some(())
            .ok_or_else(|| io::Error::other("the checksum does not match"))
    }

    /// Keeps the file open if the limit allows that. Call it before readers get the handle.
    pub(super) fn keep_open(&self) -> io::Result<()> {
        let left = &self.shared.descriptors_left;
        if left.load(Ordering::Relaxed) > 0
            && self
                .reader
                .set(self.shared.files.open_reader(&self.path)?)
                .is_ok()
        {
            left.fetch_sub(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl<F: Files> StoreFile for Handle<F> {
    fn read_at(&self, bytes: &mut [u8], offset: u64, wait: Wait) -> io::Result<()> {
        match (self.reader.get(), wait) {
            (Some(reader), _) => reader.fill(bytes, offset, wait),
            (None, Wait::ForDisk) => self
                .shared
                .files
                .open_reader(&self.path)?
                .fill(bytes, offset, wait),
            (None, Wait::Never) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn report(&self, damage: &Damage) {
        if let Some(observer) = self.shared.observer.get() {
            let is_new = self.damaged.lock().insert(damage.record.position());
            observer(damage, is_new);
        }
    }

    fn verify(&self, id: FileId) -> io::Result<()> {
        // The descriptor that stays open would hide a file that was deleted or replaced.
        let result = match self.shared.files.open_reader(&self.path) {
            // Other errors, such as a lack of descriptors, say nothing about the file.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
            reader => reader.and_then(|it| self.check_contents(&*it, id)),
        };
        result.inspect_err(|_| self.is_broken.store(true, Ordering::Relaxed))
    }

    fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Relaxed)
    }

    fn is_damaged(&self) -> bool {
        !self.damaged.lock().is_empty()
    }
}

impl<F> Drop for Handle<F> {
    fn drop(&mut self) {
        self.shared
            .descriptors_left
            .fetch_add(self.reader.get().is_some().into(), Ordering::Relaxed);
    }
}

impl<F> fmt::Display for Handle<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

impl<F> fmt::Debug for Handle<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
