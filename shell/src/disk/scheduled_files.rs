//! An in-memory file system for model-checked tests. Other threads may be scheduled during each fsync.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use metastore_core::storage::wal::WalIdentity;
use metastore_disk::files::Files;
use metastore_disk::wal_file::{Wal, WalOptions};

use crate::sync::model;
use crate::sync::thread::{self, Thread};

/// Remembers which bytes were fsynced, but not their offsets. Taking its lock is not a scheduling point.
#[derive(Default)]
pub(crate) struct ScheduledFiles(Mutex<DiskState>);

#[derive(Default)]
struct DiskState {
    durable: Vec<Vec<u8>>,
    /// Syncs that succeed before all others fail.
    syncs_left: Option<usize>,
    /// The new names of renamed files, and who waits for one.
    names: Vec<PathBuf>,
    waiting: Option<Thread>,
}

impl ScheduledFiles {
    /// Creates a WAL with segments of this size. The directory must exist, and stays empty.
    pub(crate) fn create_wal(self: &Arc<Self>, dir: &Path, segment_bytes: u64) -> Wal<Self> {
        let identity = WalIdentity {
            cluster_id: 1,
            member_id: 1,
            wal_id: 1,
        };
        let options = WalOptions {
            segment_bytes,
            ..WalOptions::default()
        };
        Wal::create(Arc::clone(self), dir, identity, options).expect("a log")
    }

    /// Lets this many more fsyncs succeed, and fails the following ones.
    pub(crate) fn fail_after(&self, syncs: usize) {
        self.state().syncs_left = Some(syncs);
    }

    /// Whether a write with these bytes was synced.
    pub(crate) fn is_durable(&self, bytes: &[u8]) -> bool {
        let contains = |write: &Vec<u8>| write.windows(bytes.len()).any(|it| it == bytes);
        self.state().durable.iter().rev().any(contains)
    }

    /// Waits until a file has been renamed to this path.
    pub(crate) fn wait_for_name(&self, path: &Path) {
        while !self.state().names.iter().any(|name| name == path) {
            self.state().waiting = Some(thread::current());
            thread::park();
        }
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().expect("no panic")
    }
}

impl Files for ScheduledFiles {
    /// The writes since the last sync.
    type File = Mutex<Vec<Vec<u8>>>;

    fn open(&self, _: &Path, _: bool) -> io::Result<Self::File> {
        Ok(Mutex::default())
    }

    fn write_at(&self, file: &Self::File, bytes: &[u8], _: u64) -> io::Result<()> {
        file.lock().expect("no panic").push(bytes.to_vec());
        Ok(())
    }

    fn sync(&self, file: &Self::File) -> io::Result<()> {
        model::switch();
        let mut state = self.state();
        match &mut state.syncs_left {
            Some(0) => return Err(io::Error::other("the disk has failed")),
            Some(left) => *left -= 1,
            None => {}
        }
        state.durable.append(&mut file.lock().expect("no panic"));
        Ok(())
    }

    fn rename(&self, _: &Path, to: &Path) -> io::Result<()> {
        self.state().names.push(to.to_owned());
        let waiting = self.state().waiting.take();
        if let Some(waiting) = waiting {
            waiting.unpark();
        }
        Ok(())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }
}
