//! Creates and locks directories, and makes their directory entries durable.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::files::{FILE_MODE, Files};

/// Creates a directory and any missing parents, accessible only to this user. An existing directory is left unchanged.
pub fn make(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIR_MODE)
        .create(path)
}

/// Locks a directory through a lock file, until the returned file is dropped. Returns `None` if another process holds
/// the lock.
///
/// # Errors
/// Fails if the file cannot be opened, or if the file system does not support locks.
pub(crate) fn lock(file: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(file)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Whether an attempt to lock a file failed because another process holds the lock. Any other error does not count, because
/// some file systems cannot lock a directory, and some network file systems cannot lock at all.
pub fn is_lock_held(attempt: &Result<(), TryLockError>) -> bool {
    matches!(attempt, Err(TryLockError::WouldBlock))
}

/// Makes the entries of a directory and of its ancestors durable, because they may all have just been created. It stops
/// at the root of the file system. Directories that this user cannot read are skipped, as nothing was created in them.
pub fn sync_names_to<F: Files>(files: &F, dir: &Path) -> io::Result<()> {
    let device = files.metadata(dir)?.device;
    for above in dir.ancestors().skip(1) {
        let above = if above.as_os_str().is_empty() {
            Path::new(".")
        } else {
            above
        };
        if files.metadata(above)?.device != device {
            break;
        }
        match files.sync_dir(above) {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

const DIR_MODE: u32 = 0o700;

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::files::faulty::{Fault, FaultyFiles};

    #[test]
    fn the_names_of_all_created_directories_become_durable() {
        let temp = TempDir::new().expect("a folder");
        let dir = temp.path().join("a/b/c");
        make(&dir).expect("directories");
        let files = FaultyFiles::default();
        sync_names_to(&files, &dir).expect("synced");
        let synced = files.synced_dirs();
        for made_in in ["a/b", "a", ""] {
            let made_in = temp.path().join(made_in);
            assert!(
                synced
                    .iter()
                    .any(|it| it.components().eq(made_in.components())),
                "{made_in:?} in {synced:?}"
            );
        }
        files.inject(Fault::FailSyncDir);
        assert!(sync_names_to(&files, &dir).is_err());
    }

    #[test]
    fn a_relative_path_is_in_the_working_directory() {
        let files = FaultyFiles::default();
        sync_names_to(&files, Path::new("src/files")).expect("the tests run where the crate is");
        assert_eq!(files.synced_dirs(), [Path::new("src"), Path::new(".")]);
    }

    #[test]
    fn a_directory_has_one_lock() {
        let temp = TempDir::new().expect("a folder");
        let path = temp.path().join("LOCK");
        let held = lock(&path).expect("a lock");
        assert!(held.is_some());
        assert!(lock(&path).expect("an answer").is_none());
        drop(held);
        assert!(lock(&path).expect("a lock").is_some());
    }
}
