//! Checkpoints: decides when the member writes its state to disk, so that older WAL segments can be deleted.

use super::context::Context;
use crate::member::Output;
use crate::raft::disk_op::DiskOp;

/// Tracks the last checkpoint and how much the WAL has grown since.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// The index of the checkpoint that is being written. Those of incoming snapshots do not count.
    running: Option<u64>,
    /// Bytes of the log after the last checkpoint.
    wal_bytes: u64,
    /// The index of the last checkpoint.
    index: u64,
    /// The size of its file.
    file_bytes: u64,
}

impl Checkpoints {
    /// `wal_bytes` is the number of WAL bytes written after the checkpoint at `index`.
    pub(super) fn new(wal_bytes: u64, index: u64) -> Self {
        Self {
            wal_bytes,
            index,
            ..Self::default()
        }
    }

    /// Records that `bytes` were appended to the WAL.
    pub(super) fn handle_wal_write(&mut self, bytes: u64) {
        self.wal_bytes += bytes;
    }

    /// Handles the result of writing the checkpoint at `index`: the file size in bytes, or an error.
    pub(super) fn handle_result(
        &mut self,
        cx: &mut Context,
        index: u64,
        result: Result<u64, String>,
    ) {
        self.running.take_if(|running| *running == index);
        let confirmed = result.as_ref().map(|_| ()).map_err(Clone::clone);
        cx.executor.enter(|| {
            let mut outbox = cx.outbox.borrow_mut();
            outbox.confirm_checkpoint(index, &confirmed);
        });
        if let Ok(bytes) = result {
            self.file_bytes = bytes;
            self.index = self.index.max(index);
            cx.output(Output::Disk(DiskOp::DropCovered { index }));
        }
    }

    /// Starts a checkpoint if the WAL has grown enough and no checkpoint is in progress.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        // The last checkpoint may be an incoming snapshot that this member has yet to install.
        let entries = cx.applied().saturating_sub(self.index);
        if entries == 0 || !self.is_due(cx, entries) || self.running.is_some() {
            return;
        }
        // An incoming snapshot is written as a newer checkpoint.
        if cx.outbox.borrow().is_checkpoint_pending() {
            return;
        }
        let checkpoint = cx.state_machine.borrow().checkpoint();
        if let Some(checkpoint) = checkpoint {
            self.running = Some(checkpoint.index);
            self.wal_bytes = 0;
            self.index = checkpoint.index;
            cx.output(Output::Disk(DiskOp::Checkpoint(checkpoint)));
        }
    }

    /// A large state is written less often, so that checkpoints do not dominate the disk.
    fn is_due(&self, cx: &Context, entries: u64) -> bool {
        let bytes_due = cx.config.checkpoint_wal_bytes.max(self.file_bytes / 2);
        let entries_due = cx.config.checkpoint_entries;
        self.wal_bytes >= bytes_due || entries_due.is_some_and(|due| entries >= due)
    }
}
