//! Writes the parts of an incoming snapshot that do not fit into memory.

use std::sync::Arc;

use metastore_core::mvcc::FileSet;
use metastore_core::raft::disk_op::{DiskReply, Stage, StagedCheckpoint};
use metastore_core::storage::checkpoint::manifest::Manifest;

use super::StoreFiles;
use super::index_writer::IndexWriter;
use super::value_writer::ValueWriter;
use crate::checkpoint_file::{CheckpointError, Pace};
use crate::files::Files;

/// The unfinished files of a snapshot.
pub(super) struct Staged<F: Files> {
    values: ValueWriter<F>,
    index: Option<IndexWriter<F>>,
}

impl<F: Files> StoreFiles<F> {
    /// Writes parts of an incoming snapshot.
    pub fn stage(&mut self, stage: &Stage) -> DiskReply {
        let transfer = Arc::downgrade(&stage.transfer);
        let staged = match self.staged.take() {
            Some((current, staged)) if current.ptr_eq(&transfer) => staged,
            _ => Ok(Staged {
                values: self.empty_writer(Pace::Slices),
                index: None,
            }),
        };
        let text = |error: CheckpointError| error.to_string();
        let staged = staged.and_then(|it| self.extend(it, stage).map_err(text));
        DiskReply::Staged(match stage.is_last {
            true => staged
                .and_then(|it| self.complete(it, stage.checkpoint.as_deref()).map_err(text))
                .map(Some),
            false => {
                let (_, staged) = self.staged.insert((transfer, staged));
                staged.as_ref().map(|_| None).map_err(Clone::clone)
            }
        })
    }

    fn extend(
        &mut self,
        mut staged: Staged<F>,
        stage: &Stage,
    ) -> Result<Staged<F>, CheckpointError> {
        staged.values.write(&mut self.dir, &stage.records)?;
        if !stage.index.is_empty() {
            let index = match &mut staged.index {
                Some(index) => index,
                none => none.insert(IndexWriter::create(&mut self.dir, Pace::Slices)?),
            };
            index.append(&stage.index)?;
        }
        Ok(staged)
    }

    fn complete(
        &mut self,
        staged: Staged<F>,
        checkpoint: Option<&StagedCheckpoint>,
    ) -> Result<Arc<FileSet>, CheckpointError> {
        let mut set = staged.values.finish()?;
        let Some(checkpoint) = checkpoint else {
            return Ok(set.into());
        };
        let index = staged.index.expect("a checkpoint comes with its index");
        // No view gets this set, and a manifest does not have the revisions.
        set.index_files.push(index.finish(0, 0)?);
        set.inline_bytes = checkpoint.inline_bytes;
        self.sync_names()?;
        let (manifest, set) = (
            Manifest::of(&set, checkpoint.metadata.clone()).to_bytes(),
            Arc::new(set),
        );
        let before_rename = || self.manifests.push((checkpoint.index, Arc::clone(&set)));
        self.checkpoints.write(
            checkpoint.index,
            Pace::Slices,
            [Ok(manifest)],
            before_rename,
        )?;
        Ok(set)
    }
}
