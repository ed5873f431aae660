//! Keeps a running member out of a directory that has taken the place of its own.
//!
//! An operator may put a restore or a backup there before stopping the member. The member names its files by their paths,
//! so it would overwrite them. The pins apply to the whole process, so that no user of [`Files`](super::Files) can forget
//! them. The check comes just before each operation, and is not atomic with it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::directories::is_lock_held;

/// Each pin with the directories that it guards. A check holds only the pins that concern it, because a pin that is held keeps
/// its lock after its owner has dropped it.
static PINS: Mutex<Vec<(Vec<PathBuf>, Weak<PinnedPath>)>> = Mutex::new(Vec::new());

/// A directory or a lock file that a path must keep leading to, until this is dropped.
#[derive(Debug)]
pub struct PinnedPath {
    /// Where it belongs.
    pub path: PathBuf,
    /// The id of its file system.
    pub device: u64,
    inode: u64,
    /// It stays open, so that nothing else can get its inode.
    file: File,
}

impl PinnedPath {
    /// While another one is at `path`, the files directly in it and in `parents` seem to be missing.
    pub(crate) fn new(path: PathBuf, parents: Vec<PathBuf>) -> io::Result<Arc<Self>> {
        let guarded = [parents, vec![path.clone()]].concat();
        let file = File::open(&path)?;
        let found = file.metadata()?;
        let pin = Arc::new(Self {
            path,
            device: found.dev(),
            inode: found.ino(),
            file,
        });
        let mut pins = PINS.lock();
        pins.retain(|(_, pin)| pin.strong_count() > 0);
        pins.push((guarded, Arc::downgrade(&pin)));
        Ok(pin)
    }

    /// Takes its lock, and returns `false` if another process has it. Some file systems cannot lock a directory, which counts
    /// as a success.
    pub(crate) fn try_lock(&self) -> bool {
        !is_lock_held(&self.file.try_lock())
    }

    /// Fails with `NotFound` if the path now leads to another directory, or to none.
    pub fn check_same(&self) -> io::Result<()> {
        self.compare(&fs::metadata(&self.path)?)
    }

    /// The same, with a message that ends a start. Call it after each wait, because what the start has read may be out of date.
    pub fn check_after_wait(&self) -> io::Result<()> {
        self.check_same().map_err(|error| {
            io::Error::other(format!(
                "{}: {error}; that happened while this member was starting, so start it again",
                self.path.display()
            ))
        })
    }

    fn compare(&self, found: &fs::Metadata) -> io::Result<()> {
        if (found.dev(), found.ino()) == (self.device, self.inode) {
            return Ok(());
        }
        let reason = "another directory has its place";
        Err(io::Error::new(io::ErrorKind::NotFound, reason))
    }
}

/// Returns `dir`, unless a pin shows that it has been replaced.
pub(super) fn own_dir(dir: &Path) -> io::Result<&Path> {
    // The lock is released first, because one of the disks may hang.
    let pins =
        Vec::from_iter(PINS.lock().iter().filter_map(|(guarded, pin)| {
            guarded.iter().any(|it| it == dir).then(|| pin.upgrade())?
        }));
    for pin in pins {
        if let Ok(found) = fs::metadata(&pin.path) {
            pin.compare(&found)?;
        }
    }
    Ok(dir)
}

/// Returns `path`, unless its directory has been replaced.
pub(super) fn own_file(path: &Path) -> io::Result<&Path> {
    path.parent().map(own_dir).transpose()?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn work_in_another_directory_does_not_prolong_a_lock() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let _other = PinnedPath::new(other.path().into(), Vec::new()).unwrap();
        let is_done = AtomicBool::new(false);
        let is_always_free = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    own_dir(other.path()).unwrap();
                }
            });
            let is_free =
                |_| PinnedPath::new(own.path().into(), Vec::new()).is_ok_and(|it| it.try_lock());
            let is_always_free = (0..5_000).all(is_free);
            is_done.store(true, Ordering::Relaxed);
            is_always_free
        });
        assert!(is_always_free);
    }
}
