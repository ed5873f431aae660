//! Converts a snapshot file and the change files that follow it into a checkpoint.

use std::io::{Seek, Write};
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, bail, ensure};
use metastore_core::api::lease::TTL_SECONDS_MAX;
use metastore_core::etcd_snapshot::{FileChain, Import, REVISION_MAX, ReadAt};

use super::file::SnapshotFile;
use super::progress::Progress;
use super::sort::{RUN_BYTES, Sorter};

/// The TTL of a lease that began and ended between two files.
const UNSEEN_LEASE_SECONDS: i64 = 60;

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
            return self.read(file).context(name.clone());
        }
        let (read, hash) = thread::scope(|scope| {
            let hash = scope.spawn(|| file.hash());
            (
                self.read(file),
                hash.join().expect("hashing does not panic"),
            )
        });
        let hash = read.and_then(|()| Ok(hash?)).context(name.clone())?;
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

    fn read(&mut self, file: &SnapshotFile) -> Result<()> {
        let mut progress = Progress::new("reading", file.size());
        Ok(self.files.read(file, |record| {
            progress.add(record.as_bytes().len())?;
            self.sorter.push(record)
        })?)
    }

    /// The files that have been read so far.
    pub(crate) fn files(&self) -> &FileChain {
        &self.files
    }
}
