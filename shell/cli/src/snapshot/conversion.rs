//! Converts a snapshot file and the change files that follow it into a checkpoint.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use metastore_core::api::lease::TTL_SECONDS_MAX;
use metastore_core::conversion::Replay;
use metastore_core::etcd_snapshot::{FileChain, Import, Imported, REVISION_MAX, ReadAt};
use metastore_core::mvcc::Record;
use metastore_core::raft;

use super::file::SnapshotFile;
use super::progress::Progress;
use super::sort::{RUN_BYTES, Sorter};

/// The TTL of a lease that began and ended between two files.
const UNSEEN_LEASE_SECONDS: i64 = 60;
const SYNC_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Default)]
pub(crate) struct Options {
    pub(crate) skip_hash_check: bool,
    /// The last revision to include.
    pub(crate) to_revision: Option<i64>,
    /// A number, at least 1, to add to the revision. The store is then compacted at the new revision.
    pub(crate) bump_revision: Option<i64>,
}

pub(crate) struct Conversion {
    options: Options,
    sorter: Sorter,
    files: FileChain,
}

impl Conversion {
    /// Starts a conversion. `folder` needs as much free space as the input files take.
    pub(crate) fn new(folder: &Path, options: Options) -> Result<Self> {
        let runs = super::temporary_file(folder)
            .with_context(|| format!("cannot write in {}", folder.display()))?;
        Ok(Self {
            options,
            sorter: Sorter::new(runs, RUN_BYTES),
            files: FileChain::new(options.to_revision, options.bump_revision.is_none()),
        })
    }

    /// Reads the next file: first a snapshot, then change files in order.
    pub(crate) fn add(&mut self, file: &SnapshotFile) -> Result<()> {
        let name = &file.name;
        if self.options.skip_hash_check {
            return self.read(file, |_| ()).context(name.clone());
        }
        let (read, hash) = thread::scope(|scope| {
            let hash = scope.spawn(|| file.hash());
            (
                self.read(file, |_| ()),
                hash.join().expect("hashing does not panic"),
            )
        });
        let hash = read.and(hash).context(name.clone())?;
        match hash.finish() {
            _ if !file.has_hash() => bail!(
                "{name} has no SHA-256 at its end; if it is from a data directory, add --skip-hash-check"
            ),
            // etcdutl 3.7.4.
            Err(error) => bail!(
                "{name}: {error}; use another copy. Add --skip-hash-check only if `etcdutl hashkv` has modified the file"
            ),
            Ok(()) => Ok(()),
        }
    }

    /// Reads the database of an etcd member, and applies the end of its log.
    pub(crate) fn add_with_log(
        &mut self,
        file: &SnapshotFile,
        mut replay: Replay<'_>,
    ) -> io::Result<()> {
        self.read(file, |it| replay.observe(it))?;
        let records = self
            .files
            .extend(|revision, metadata| replay.apply(revision, metadata))?;
        records.into_iter().try_for_each(|it| self.sorter.push(it))
    }

    /// Writes all records. The caller finishes the checkpoint.
    pub(crate) fn import<W: Write + Seek>(self, output: W) -> Result<Import<W>> {
        let last = self.files.revision();
        let mut metadata = self.files.into_metadata().expect("a file was added");
        let first = metadata.compact_revision.max(1);
        let revision = self.options.to_revision.unwrap_or(last);
        ensure!(
            (first..=last).contains(&revision),
            "--to-revision {revision}: the snapshot has revisions {first} to {last}"
        );
        if let Some(bump) = self.options.bump_revision {
            ensure!(
                bump <= REVISION_MAX - revision,
                "--bump-revision {bump} would exceed the highest possible revision, {REVISION_MAX}"
            );
            metadata.compact_revision = revision + bump;
        }
        // etcd never deletes a key whose lease is missing.
        let missing_lease_seconds = if revision < last {
            UNSEEN_LEASE_SECONDS
        } else {
            TTL_SECONDS_MAX
        };
        let mut import = Import::new(output, metadata, missing_lease_seconds)?;
        self.sorter.merge(|record| import.push(record))?;
        Ok(import)
    }

    /// Runs the remaining steps of a restore and discards the output.
    pub(crate) fn check(self) -> Result<Imported> {
        let import = self.import(io::empty())?;
        Ok(import.finish(raft::placeholder_metadata())?)
    }

    fn read(&mut self, file: &SnapshotFile, mut observe: impl FnMut(&Record)) -> io::Result<()> {
        let mut progress = Progress::new("reading", file.size());
        self.files.read(file, |record| {
            observe(&record);
            progress.add(record.stored_len())?;
            self.sorter.push(record)
        })
    }

    /// The files that have been read so far.
    pub(crate) fn files(&self) -> &FileChain {
        &self.files
    }
}

/// Fails if a member under the memory limit of this process would refuse to start with an index of `needed` bytes.
pub(crate) fn check_memory(needed: u64) -> Result<()> {
    let available = metastore_server::tooling::index_bytes_max();
    ensure!(
        needed <= available,
        "the keys, their history and the short values need about {} MiB of memory, but the memory limit leaves only {} MiB \
         for them; raise the limit of this command and of the member",
        needed.div_ceil(1 << 20),
        available >> 20
    );
    Ok(())
}

/// Syncs the file periodically while `work` runs, so that the final fsync has little left to write.
pub(crate) fn while_syncing<T>(file: &File, work: impl FnOnce() -> Result<T>) -> Result<T> {
    thread::scope(|scope| {
        let (working, done) = mpsc::channel::<()>();
        let syncs = scope.spawn(move || {
            while done.recv_timeout(SYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                file.sync_data()?;
            }
            io::Result::Ok(())
        });
        let result = work();
        drop(working);
        syncs.join().expect("a sync does not panic")?;
        result
    })
}
