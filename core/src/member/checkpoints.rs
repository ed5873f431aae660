//! Checkpoints: decides when the member writes its state to disk. That lets it delete older WAL segments, evict values and
//! collect garbage.

use std::sync::Arc;
use std::time::Duration;

use super::Output;
use super::context::Context;
use crate::api::error::RequestError;
use crate::api::response::ClientResponse;
use crate::mvcc::{FileSet, Record, Store};
use crate::raft::disk_op::DiskOp;
use crate::storage::plan::Plan;

/// The pause after a failed checkpoint, before one is tried for any reason but the size of the WAL.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Tracks the last checkpoint and what has changed since.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// The checkpoint that is being written. Those of incoming snapshots do not count.
    running: Option<Running>,
    /// Bytes of the log after the last checkpoint.
    wal_bytes: u64,
    /// The index of the last checkpoint.
    index: u64,
    /// The bytes that it has written, without value files.
    file_bytes: u64,
    /// The index of the newest checkpoint that this process has made durable, and the one up to which the WAL is dropped.
    durable: Option<u64>,
    dropped: Option<u64>,
    retry_at: Option<Duration>,
    /// [`Store::removed_bytes`] when a checkpoint last looked for garbage.
    collected_bytes: u64,
    /// The tokens of the clients that have asked to defragment since the current defragmentation began.
    requested: Vec<u64>,
    defragmentation: Option<Defragmentation>,
    /// Whether a broken file was reported since the last checkpoint began. The scrub reports it again if that fails.
    has_broken_file: bool,
}

/// What a checkpoint achieves if it succeeds.
struct Running {
    index: u64,
    value_bytes: u64,
    repaired: Vec<Record>,
    collected_bytes: u64,
}

/// A series of checkpoints that rewrites all files with garbage.
struct Defragmentation {
    tokens: Vec<u64>,
    /// See [`Plan::defragments_below`]. Later files are exempt, so that the series ends under load.
    below: u64,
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

    pub(super) fn handle_broken_file(&mut self) {
        self.has_broken_file = true;
    }

    /// Takes a request to defragment. It has no deadline, because its duration depends on the size of the store.
    pub(super) fn handle_defragment(&mut self, cx: &mut Context, token: u64) {
        // Below that version every checkpoint is a single file without garbage.
        if !cx.state_machine.borrow().state.has_value_files() {
            return cx.respond(token, Ok(ClientResponse::Defragmented(Ok(()))));
        }
        self.requested.push(token);
    }

    /// Handles the result of writing the checkpoint at `index`. See [`Input::Checkpointed`](super::Input::Checkpointed).
    pub(super) fn handle_result(
        &mut self,
        cx: &mut Context,
        index: u64,
        result: Result<u64, String>,
        files: Option<Arc<FileSet>>,
    ) {
        let confirmed = result.clone().map(|_| files);
        match self.running.take_if(|it| it.index == index) {
            Some(running) => self.finish(cx, &running, confirmed),
            None => cx
                .executor
                .enter(|| cx.outbox.borrow_mut().confirm_checkpoint(index, confirmed)),
        }
        if let Ok(bytes) = result {
            self.file_bytes = bytes;
            self.index = self.index.max(index);
            self.durable = self.durable.max(Some(index));
        }
    }

    fn finish(
        &mut self,
        cx: &mut Context,
        running: &Running,
        result: Result<Option<Arc<FileSet>>, String>,
    ) {
        match &result {
            Ok(Some(files)) => {
                let mut data = cx.state_machine.borrow_mut();
                data.state.kv_mut().set_files(Arc::clone(files));
                data.state
                    .kv_mut()
                    .mark_written(running.value_bytes, &running.repaired);
                self.collected_bytes = running.collected_bytes;
                if files.is_unfinished {
                    return;
                }
            }
            Ok(None) => {}
            Err(_) => self.retry_at = Some(cx.now + RETRY_PAUSE),
        }
        for token in self
            .defragmentation
            .take()
            .into_iter()
            .flat_map(|it| it.tokens)
        {
            cx.respond(
                token,
                Ok(ClientResponse::Defragmented(result.clone().map(drop))),
            );
        }
    }

    /// Drops the WAL that is no longer needed, and starts a checkpoint if one is due and none is in progress.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        if self.dropped < self.durable
            && let Some(index) = self.durable.and_then(|it| cx.log.release_wal(it))
            && self.dropped.replace(index) != Some(index)
        {
            cx.output(Output::Disk(DiskOp::DropCovered { index }));
        }
        self.retry_at.take_if(|at| *at <= cx.now);
        // The last checkpoint may be an incoming snapshot that this member has yet to install.
        if cx.applied() < self.index || self.running.is_some() {
            return;
        }
        // An incoming snapshot is written as a newer checkpoint.
        if cx.outbox.borrow().is_checkpoint_pending() {
            return;
        }
        let data = cx.state_machine.borrow();
        let (kv, is_incremental) = (data.state.kv(), data.state.has_value_files());
        // A snapshot begins a new count.
        self.collected_bytes = self.collected_bytes.min(kv.removed_bytes());
        let is_due = self.is_wal_long(cx)
            || is_incremental && self.retry_at.is_none() && self.has_file_work(cx, kv);
        let Some(mut checkpoint) = is_due.then(|| data.checkpoint()).flatten() else {
            return;
        };
        let plan = self.plan(cx, kv);
        self.running = Some(Running {
            index: checkpoint.index,
            value_bytes: kv.residency.unwritten_bytes,
            repaired: plan.repaired.clone(),
            collected_bytes: if plan.finds_garbage {
                kv.removed_bytes()
            } else {
                self.collected_bytes
            },
        });
        checkpoint.plan = is_incremental.then(|| plan.into());
        drop(data);
        self.wal_bytes = 0;
        self.index = checkpoint.index;
        cx.output(Output::Disk(DiskOp::Checkpoint(checkpoint.into())));
    }

    /// Whether a checkpoint of this member's own state is being written.
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Answers all waiting clients with an error.
    pub(super) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        let begun = self
            .defragmentation
            .take()
            .into_iter()
            .flat_map(|it| it.tokens);
        for token in begun.chain(self.requested.drain(..)) {
            cx.respond(token, Err(error.clone()));
        }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }

    /// After a large checkpoint the next one comes later, so that checkpoints do not dominate the disk.
    fn is_wal_long(&self, cx: &Context) -> bool {
        let entries = cx.applied() - self.index;
        let bytes_due = cx.config.checkpoint_wal_bytes.max(self.file_bytes / 2);
        let entries_due = cx.config.checkpoint_entries;
        entries > 0
            && (self.wal_bytes >= bytes_due || entries_due.is_some_and(|due| entries >= due))
    }

    fn has_file_work(&self, cx: &Context, kv: &Store) -> bool {
        let wants_collection = !self.requested.is_empty() || self.has_much_garbage(cx, kv);
        has_many_unwritten(cx, kv)
            || !kv.residency.repaired.is_empty()
            || kv.view.files.is_unfinished
            || self.has_broken_file
            || self.defragmentation.is_some()
            || wants_collection && kv.is_compaction_finished()
    }

    /// Looking for garbage visits all records, so it waits until compactions have removed a fixed part of the store.
    fn has_much_garbage(&self, cx: &Context, kv: &Store) -> bool {
        kv.removed_bytes() - self.collected_bytes
            > (kv.bytes_in_use() / 16).max(cx.config.values.file_bytes / 2)
    }

    fn plan(&mut self, cx: &Context, kv: &Store) -> Plan {
        let files = &kv.view.files;
        let begins = self.defragmentation.is_none()
            && !self.requested.is_empty()
            && kv.is_compaction_finished();
        if begins {
            let ids = files
                .value_files
                .iter()
                .map(|(_, it)| it.id)
                .chain(files.index_files.iter().map(|it| it.id));
            let below = ids.map(|it| it.number + 1).max().unwrap_or(0);
            self.defragmentation = Some(Defragmentation {
                tokens: std::mem::take(&mut self.requested),
                below,
            });
        }
        Plan {
            index_bytes: kv.index_record_bytes(),
            finds_garbage: begins || self.has_much_garbage(cx, kv),
            defragments_below: self.defragmentation.as_ref().map_or(0, |it| it.below),
            is_urgent: std::mem::take(&mut self.has_broken_file)
                || has_many_unwritten(cx, kv)
                || self.defragmentation.is_some(),
            repaired: kv.residency.repaired.values().cloned().collect(),
            ..cx.config.values.plan()
        }
    }
}

/// One half of the budget is written while the other fills.
fn has_many_unwritten(cx: &Context, kv: &Store) -> bool {
    kv.residency.unwritten_bytes > cx.config.values.budget_bytes / 2
}
