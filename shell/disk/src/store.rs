//! Writes the state of a member to disk: as one file, or incrementally as a manifest with index files and value files.
//!
//! A checkpoint continues the files of the view that it is given, and changes none of them. Its own files count from the
//! moment that its manifest is renamed. A crash or an error before that leaves only files that nothing refers to.

mod directory;
mod index_writer;
mod load;
mod scrub;
mod staging;
mod value_writer;

use std::sync::{Arc, Weak};

use metastore_core::config::ValueConfig;
use metastore_core::mvcc::{Damage, FileSet, View};
use metastore_core::state::checkpoint::Checkpoint;
use metastore_core::storage::checkpoint::Encoder;
use metastore_core::storage::checkpoint::manifest::Manifest;
use metastore_core::storage::plan::Plan;

use self::directory::Directory;
use self::index_writer::IndexWriter;
pub use self::scrub::Scrub;
use self::staging::Staged;
use self::value_writer::ValueWriter;
use crate::checkpoint_file::{CheckpointError, Checkpoints, Pace};
use crate::files::Files;

/// The limits within which a store is loaded and written.
#[derive(Debug, Clone, Copy)]
pub struct StoreOptions {
    /// The member's configuration.
    pub values: ValueConfig,
    /// The memory that the index may take at a start, in bytes.
    pub index_bytes_max: u64,
    /// The number of value files that stay open.
    pub open_files_max: usize,
    /// How checkpoints are written that nobody waits for.
    pub background_pace: Pace,
}

impl Default for StoreOptions {
    /// The options of a tool, which keeps no values in memory unless the checkpoint is a single file.
    fn default() -> Self {
        Self {
            values: ValueConfig::with_budget(0),
            index_bytes_max: u64::MAX,
            open_files_max: 64,
            background_pace: Pace::SlicesWithPauses,
        }
    }
}

/// The checkpoints of one member and the files that they name.
pub struct StoreFiles<F: Files> {
    checkpoints: Checkpoints<F>,
    dir: Directory<F>,
    options: StoreOptions,
    /// The files of each manifest that the next start may load, with its index. These references keep them on disk.
    manifests: Vec<(u64, Arc<FileSet>)>,
    /// The incoming snapshot and its files so far.
    staged: Option<(Weak<()>, StagedFiles<F>)>,
}

type StagedFiles<F> = Result<Staged<F>, String>;

/// A durable checkpoint.
pub struct Written {
    /// The bytes that were written, without value files.
    pub bytes: u64,
    /// Its files.
    pub files: Arc<FileSet>,
}

impl<F: Files> StoreFiles<F> {
    /// Lists the files beside the checkpoints. Load the newest checkpoint before anything else, because all files that it
    /// does not name are unused.
    pub fn open(
        checkpoints: Checkpoints<F>,
        options: StoreOptions,
    ) -> Result<Self, CheckpointError> {
        let (files, path) = checkpoints.location();
        let dir = Directory::open(Arc::clone(files), path, options.open_files_max)?;
        Ok(Self {
            checkpoints,
            dir,
            options,
            manifests: Vec::new(),
            staged: None,
        })
    }

    /// Calls `observer` whenever a reader on any thread finds a damaged value, and says whether that is the first time.
    pub fn observe_damage(&self, observer: impl Fn(&Damage, bool) + Send + Sync + 'static) {
        assert!(
            self.dir.shared.observer.set(Box::new(observer)).is_ok(),
            "there is one observer"
        );
    }

    /// Durably writes a checkpoint, and removes the older ones.
    pub fn write(&mut self, checkpoint: &Checkpoint) -> Result<Written, CheckpointError> {
        let Checkpoint {
            index, view, plan, ..
        } = checkpoint;
        // Even an urgent one is written in slices, because an fsync of the WAL must not wait for all of it.
        let is_urgent = checkpoint.awaited || plan.is_urgent || plan.is_under_load;
        let pace = if is_urgent {
            Pace::Slices
        } else {
            self.options.background_pace
        };
        let metadata = checkpoint.description.encode();
        let (files, index_bytes) = self.write_files(view, plan, pace)?;
        let (manifest, files) = (Manifest::of(&files, metadata).to_bytes(), Arc::new(files));
        // An error after this point does not prove that a start will not find the manifest.
        let before_rename = || self.manifests.push((*index, Arc::clone(&files)));
        let file = self
            .checkpoints
            .replace_with(*index, pace, [Ok(manifest)], before_rename)?;
        self.manifests
            .retain(|(at, set)| at > index || Arc::ptr_eq(set, &files));
        Ok(Written {
            bytes: file.bytes + index_bytes,
            files,
        })
    }

    /// Deletes the files that no manifest, view or transfer needs. Returns whether others are left that the newest manifest
    /// does not name, so that a later call may delete more.
    pub fn remove_unused(&mut self) -> bool {
        self.staged
            .take_if(|(transfer, _)| transfer.strong_count() == 0);
        self.dir.remove_unused();
        self.dir.file_count()
            > self
                .manifests
                .last()
                .map_or(0, |(_, it)| it.index_files.len() + it.value_files.len())
    }

    fn empty_writer(&self, pace: Pace) -> ValueWriter<F> {
        ValueWriter::new(FileSet::default(), self.options.values.file_bytes, pace)
    }

    /// Writes everything but the manifest. Returns the files, and the length of the new index file.
    fn write_files(
        &mut self,
        view: &View,
        plan: &Plan,
        pace: Pace,
    ) -> Result<(FileSet, u64), CheckpointError> {
        let mut set = FileSet::clone(view.files());
        set.index_files.truncate(plan.kept_index_files(view));
        if plan.finds_garbage || set.has_broken_value_file() {
            set.retain_values_of(view.held());
        }
        let victims = plan.victims(&set);
        let mut writer = ValueWriter::new(set, plan.file_bytes, pace);
        let index_bytes = self.write_index(view, plan, pace, &mut writer)?;
        writer.write(&mut self.dir, &plan.repaired)?;
        // Collection must keep up with new values, but must not delay the next checkpoint much.
        let bytes_max = writer.written_bytes + writer.written_bytes.max(plan.file_bytes);
        for victim in victims {
            if writer.written_bytes < bytes_max {
                writer.evacuate(&mut self.dir, victim, view)?;
            }
        }
        let mut set = writer.finish()?;
        (set.revision, set.inline_bytes) = (view.revision(), plan.inline_bytes);
        set.is_unfinished = !plan.victims(&set).is_empty();
        self.sync_names()?;
        Ok((set, index_bytes))
    }

    fn sync_names(&self) -> Result<(), CheckpointError> {
        let dir = &self.dir;
        dir.shared
            .files
            .sync_dir(&dir.path)
            .map_err(CheckpointError::of("fsync", &dir.path))
    }

    /// Writes the records that the kept index files lack, and those of their values that no file has yet.
    fn write_index(
        &mut self,
        view: &View,
        plan: &Plan,
        pace: Pace,
        writer: &mut ValueWriter<F>,
    ) -> Result<u64, CheckpointError> {
        let (revision, compact_revision) = (view.revision(), view.compact_revision());
        let last = writer.set.index_files.last();
        if last.is_some_and(|it| (it.revision, it.compact_revision) == (revision, compact_revision))
        {
            return Ok(0);
        }
        let mut frames =
            Encoder::index(view.clone(), last.map(|it| it.revision), plan.inline_bytes);
        let mut file = IndexWriter::create(&mut self.dir, pace)?;
        while let Some(frame) = frames.next() {
            file.append(&frame)?;
            let mut new = frames.take_left_out();
            new.retain(|it| writer.set.table.get(it.position()).is_none());
            new.retain(|it| it.mod_revision() >= compact_revision || view.own_copy(it).is_some());
            writer.write(&mut self.dir, &new)?;
        }
        let index = file.finish(revision, compact_revision)?;
        let bytes = index.id.bytes;
        writer.set.index_files.push(index);
        Ok(bytes)
    }
}
