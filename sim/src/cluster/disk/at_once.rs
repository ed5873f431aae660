//! A disk that takes no time and never fails, for runs that are not about disks.

use std::time::Duration;

use metastore_core::member::Input;
use metastore_core::raft::disk_op::DiskOp;

use super::Disk;
use crate::cluster::storage::checkpointed;

impl Disk {
    /// Performs an operation, and returns the input that follows from it.
    pub(crate) fn perform_at_once(&mut self, now: Duration, op: DiskOp) -> Option<Input> {
        match op {
            DiskOp::Write {
                ticket,
                records,
                sync,
            } => {
                self.write(now, ticket, records, sync);
                let result = self.commit(None).map(drop).map_err(|it| it.to_string());
                Some(Input::Written {
                    up_to: ticket,
                    result,
                })
            }
            DiskOp::Checkpoint(checkpoint) => {
                let index = checkpoint.index;
                self.begin_checkpoint(checkpoint);
                Some(checkpointed(index, self.write_checkpoint(false)))
            }
            DiskOp::Read(call, read) => Some(Input::DiskReply(call, self.read(read, 0))),
            DiskOp::Stage(call, stage) => Some(Input::DiskReply(call, self.stage(&stage, false))),
            DiskOp::Directories(directories) => {
                self.set_directories(directories);
                None
            }
            DiskOp::DropCovered { index } => {
                self.drop_covered(index);
                None
            }
        }
    }
}
