//! Checkpoints: decides when the member writes its state to disk. That lets it delete older WAL segments, evict values and
//! collect garbage.

use std::sync::Arc;
use std::time::Duration;

use crate::api::error::RequestError;
use crate::api::response::ClientResponse;
use crate::member::Output;
use crate::member::context::Context;
use crate::mvcc::{FileSet, Record, Store};
use crate::raft::disk_op::DiskOp;
use crate::storage::plan::Plan;

/// The pause after a failed checkpoint, before one is tried for any reason but the size of the WAL. It doubles with
/// each further failure, up to the second number of times.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_DOUBLINGS_MAX: u32 = 2;
/// For how long a member counts as under load after unwritten values have filled half of their budget. Their amount at
/// the start of a checkpoint does not tell, because it is lowest when apply has just waited for the previous one.
const LOAD_TIME: Duration = Duration::from_secs(2);

/// Tracks the last checkpoint and what has changed since.
#[derive(Default)]
pub(crate) struct Checkpoints {
    /// The checkpoint that is being written. Those of incoming snapshots do not count.
    running: Option<Running>,
    /// Bytes of the log after the last checkpoint.
    wal_bytes: u64,
    /// Bytes of the log that the running checkpoint covers, and those of the failed ones before it.
    pending_wal_bytes: u64,
    /// The number of failed checkpoints since the last one that succeeded.
    failures: u32,
    /// The index of the last checkpoint.
    index: u64,
    /// The bytes that it has written, without value files.
    file_bytes: u64,
    /// The index of the newest checkpoint that this process has made durable, and the one up to which the WAL is dropped.
    durable: Option<u64>,
    dropped: Option<u64>,
    retry_at: Option<Duration>,
    /// See [`LOAD_TIME`].
    under_load_until: Duration,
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
    released_bytes: u64,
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
    pub(crate) fn new(wal_bytes: u64, index: u64) -> Self {
        Self {
            wal_bytes,
            index,
            ..Self::default()
        }
    }

    /// Records that `bytes` were appended to the WAL.
    pub(crate) fn handle_wal_write(&mut self, bytes: u64) {
        self.wal_bytes += bytes;
    }

    pub(crate) fn handle_broken_file(&mut self) {
        self.has_broken_file = true;
    }

    /// Takes a request to defragment. It has no deadline, because its duration depends on the size of the store.
    pub(crate) fn handle_defragment(&mut self, token: u64) {
        self.requested.push(token);
    }

    /// Handles the result of writing the checkpoint at `index`. See [`Input::Checkpointed`](crate::member::Input::Checkpointed).
    pub(crate) fn handle_result(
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
            (self.file_bytes, self.pending_wal_bytes, self.failures) = (bytes, 0, 0);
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
                if has_many_unwritten(cx, data.state.kv()) {
                    self.under_load_until = cx.now + LOAD_TIME;
                }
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
            Err(_) => {
                let pause = RETRY_PAUSE * (1 << self.failures.min(RETRY_DOUBLINGS_MAX));
                self.retry_at = Some(cx.now + pause);
                self.failures = self.failures.saturating_add(1);
            }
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
    pub(crate) fn poll(&mut self, cx: &mut Context) {
        if self.dropped < self.durable
            && let Some(index) = self.durable.and_then(|it| cx.log.release_wal(it))
            && self.dropped.replace(index) != Some(index)
        {
            assert!(
                Some(index) <= self.durable,
                "the WAL is dropped only up to a durable checkpoint"
            );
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
        let kv = data.state.kv();
        // A snapshot begins a new count.
        self.collected_bytes = self.collected_bytes.min(kv.removed_bytes());
        let is_due = self.is_wal_long(cx)
            || self.retry_at.is_none() && (self.has_failed() || self.has_file_work(cx, kv));
        let Some(checkpoint) = is_due.then(|| data.checkpoint(self.plan(cx, kv))).flatten() else {
            return;
        };
        let plan = &checkpoint.plan;
        self.running = Some(Running {
            index: checkpoint.index,
            released_bytes: kv.view.released_bytes,
            value_bytes: kv.residency.unwritten_bytes,
            repaired: plan.repaired.clone(),
            collected_bytes: if plan.finds_garbage {
                kv.removed_bytes()
            } else {
                self.collected_bytes
            },
        });
        drop(data);
        self.pending_wal_bytes += std::mem::take(&mut self.wal_bytes);
        self.index = checkpoint.index;
        cx.output(Output::Disk(DiskOp::Checkpoint(checkpoint.into())));
    }

    /// Whether a checkpoint of this member's own state is being written.
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether that checkpoint has a view from before so many [bytes were released](crate::mvcc::View::released_bytes).
    pub(crate) fn is_older_than(&self, released_bytes: u64) -> bool {
        self.running
            .as_ref()
            .is_some_and(|it| it.released_bytes < released_bytes)
    }

    /// Whether the last checkpoint of this member's own state has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Whether the values in memory, or the WAL that a start would replay, have outgrown their budgets.
    pub(crate) fn are_overdue(&self, cx: &Context) -> bool {
        let data = cx.state_machine.borrow();
        self.pending_wal_bytes + self.wal_bytes > 2 * self.wal_bytes_due(cx)
            || data.memory.is_exceeded_by(data.state.kv())
    }

    /// Answers all waiting clients with an error.
    pub(crate) fn close(&mut self, cx: &mut Context, error: &RequestError) {
        let begun = self
            .defragmentation
            .take()
            .into_iter()
            .flat_map(|it| it.tokens);
        for token in begun.chain(self.requested.drain(..)) {
            cx.respond(token, Err(error.clone()));
        }
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }

    /// After a large checkpoint the next one comes later, so that checkpoints do not dominate the disk.
    fn wal_bytes_due(&self, cx: &Context) -> u64 {
        cx.config.checkpoint_wal_bytes.max(self.file_bytes / 2)
    }

    fn is_wal_long(&self, cx: &Context) -> bool {
        let entries = cx.applied() - self.index;
        let bytes_due = self.wal_bytes_due(cx);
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
            is_under_load: cx.now < self.under_load_until,
            repaired: kv.residency.repaired.values().cloned().collect(),
            ..cx.config.values.plan()
        }
    }
}

/// One half of the budget is written while the other fills.
fn has_many_unwritten(cx: &Context, kv: &Store) -> bool {
    kv.residency.unwritten_bytes > cx.config.values.budget_bytes / 2
}
