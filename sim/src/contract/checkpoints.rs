//! A member writes a checkpoint exactly when its configuration says so, and then drops the WAL that it covers.

use metastore_core::member::{Input, Member, Output, Recovered};
use metastore_core::raft::disk_op::DiskOp;

use super::{Monitor, Step, Verdict};

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The index of the newest checkpoint, the size of the last file, and the WAL bytes since the member began one.
    index: u64,
    file_bytes: u64,
    wal_bytes: u64,
    /// The indexes of the checkpoints that are being written, including those of incoming snapshots.
    unfinished: Vec<u64>,
    /// The checkpoint that has become durable in this step.
    durable: Option<u64>,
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

impl Monitor for Checkpoints {
    fn input(&mut self, _: &Step<'_>, input: &Input) {
        if let Input::Checkpointed { index, result } = input {
            self.unfinished.retain(|it| it != index);
            if let Ok(bytes) = result {
                (self.index, self.file_bytes, self.durable) =
                    (self.index.max(*index), *bytes, Some(*index));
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
                    ensure!(
                        self.is_due(step),
                        "its checkpoint at entry {index} is not due: {self:?}"
                    );
                    (self.index, self.wal_bytes) = (index, 0);
                }
                self.unfinished.push(index);
            }
            Output::Disk(DiskOp::DropCovered { index }) => {
                ensure!(
                    self.durable.take() == Some(*index),
                    "it drops its WAL up to entry {index} without a durable checkpoint"
                );
            }
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, step: &Step<'_>, _: &Member) -> Verdict {
        ensure!(
            self.durable.is_none(),
            "it keeps the WAL that a checkpoint covers: {self:?}"
        );
        ensure!(
            !self.is_due(step),
            "it does not begin the checkpoint that is due: {self:?}"
        );
        Ok(())
    }
}
