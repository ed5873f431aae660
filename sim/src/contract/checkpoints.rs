//! A member writes a checkpoint when its configuration says so, and then drops the WAL that no follower may need. While it
//! writes one, it takes no further values beyond their budget.

use metastore_core::member::{Input, Member, Output, Recovered};
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::state::checkpoint::Checkpoint;

use super::{Monitor, Step, Verdict};

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The index of the newest checkpoint, the size of the last file, and the WAL bytes since the member began one.
    index: u64,
    file_bytes: u64,
    wal_bytes: u64,
    /// The indexes of the checkpoints that are being written, including those of incoming snapshots.
    unfinished: Vec<u64>,
    /// The newest durable checkpoint of this process, and the index up to which the WAL is dropped.
    durable: Option<u64>,
    dropped: Option<u64>,
    /// Whether a checkpoint has failed since the last one that succeeded, so that it is tried again.
    has_failed: bool,

    /// While its own checkpoint is written: how many views have added values although there were too many.
    excess_views: Option<u32>,
}

impl Checkpoints {
    pub(super) fn new(recovered: &Recovered) -> Self {
        Self {
            index: recovered.log.purged.map_or(0, |it| it.index()),
            wal_bytes: recovered.log.bytes(),
            ..Self::default()
        }
    }

    fn is_due(
        &self,
        Step {
            config, published, ..
        }: &Step<'_>,
    ) -> bool {
        let entries = published.applied.saturating_sub(self.index);
        let has_bytes = self.wal_bytes >= config.checkpoint_wal_bytes.max(self.file_bytes / 2);
        let has_entries = config.checkpoint_entries.is_some_and(|it| entries >= it);
        self.unfinished.is_empty() && entries > 0 && (has_bytes || has_entries)
    }
}

/// Whether the values give a reason for a checkpoint that the WAL does not call for.
fn has_file_work(Checkpoint { plan, view, .. }: &Checkpoint) -> bool {
    plan.is_urgent || plan.finds_garbage || !plan.repaired.is_empty() || view.files().is_unfinished
}

impl Monitor for Checkpoints {
    fn input(&mut self, _: &Step<'_>, input: &Input) {
        if let Input::Checkpointed { index, result, .. } = input {
            self.unfinished.retain(|it| it != index);
            (self.excess_views, self.has_failed) = (None, result.is_err());
            if let Ok(bytes) = result {
                (self.index, self.file_bytes, self.durable) = (
                    self.index.max(*index),
                    *bytes,
                    self.durable.max(Some(*index)),
                );
            }
        }
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        match output {
            Output::Disk(DiskOp::Write { records, .. }) => {
                self.wal_bytes += records
                    .iter()
                    .map(|it| it.encoded_len() as u64)
                    .sum::<u64>();
            }
            Output::Disk(DiskOp::Checkpoint(checkpoint)) => {
                let index = checkpoint.index;
                if !checkpoint.awaited {
                    let is_due = self.is_due(step)
                        || self.unfinished.is_empty()
                            && (self.has_failed || has_file_work(checkpoint));
                    ensure!(
                        is_due,
                        "its checkpoint at entry {index} is not due: {self:?}"
                    );
                    (self.index, self.wal_bytes, self.excess_views) = (index, 0, Some(0));
                }
                self.unfinished.push(index);
            }
            Output::Disk(DiskOp::DropCovered { index }) => {
                self.dropped = Some(*index);
                ensure!(
                    self.dropped <= self.durable,
                    "it drops its WAL up to entry {index} without a durable checkpoint"
                );
            }
            Output::Publish(next) => {
                let (before, values) = (step.published, step.config.values);
                let mut records = (before.view.revision() + 1..=next.view.revision())
                    .flat_map(|it| next.view.records(it));
                if before.resident_value_bytes.min(next.resident_value_bytes)
                    > values.budget_bytes + values.slack_bytes
                    && next.resident_value_bytes > before.resident_value_bytes
                    && before.removed_bytes == next.removed_bytes
                    && records.any(|it| !it.is_tombstone())
                    && let Some(views) = &mut self.excess_views
                {
                    // Eviction may make room between two views, and an entry may have begun earlier.
                    *views += 1;
                    ensure!(
                        *views <= 4,
                        "it keeps adding to {} bytes of values: {values:?}",
                        before.resident_value_bytes
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, member: &Member) -> Verdict {
        ensure!(
            self.dropped == self.durable || member.inspect().has_unloaded_entries(),
            "it keeps the WAL that a checkpoint covers: {self:?}"
        );
        ensure!(
            !self.is_due(step),
            "it does not begin the checkpoint that is due: {self:?}"
        );
        Ok(())
    }
}
