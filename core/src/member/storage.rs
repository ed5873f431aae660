//! The protocols that look after a member's own state and log: their size, and their place on the disk.

pub(super) mod auto_compaction;
pub(super) mod background_compaction;
pub(super) mod checkpoints;
pub(super) mod eviction;
pub(super) mod snapshot_install;
pub(super) mod wal_stall;

use auto_compaction::AutoCompactor;
use background_compaction::BackgroundCompaction;
use checkpoints::Checkpoints;
use eviction::Eviction;
use snapshot_install::SnapshotInstall;
use wal_stall::WalStall;

use super::Output;
use super::context::Context;
use crate::config::{MemoryPressure, MemoryShares};
use crate::raft::disk_op::DiskOp;
use crate::raft::log_compaction::{CompactionStatus, LogCompaction};
use crate::raft::metrics::RaftStatus;

pub(super) struct StorageProtocols {
    pub(super) auto_compactor: AutoCompactor,
    pub(super) background_compaction: BackgroundCompaction,
    pub(super) checkpoints: Checkpoints,
    pub(super) eviction: Eviction,
    pub(super) log_compaction: LogCompaction,
    pub(super) wal_stall: WalStall,
    pub(super) snapshot_install: SnapshotInstall,
}

impl StorageProtocols {
    /// Takes the protocols that had to exist before raft started, and creates the others.
    pub(super) fn new(
        cx: &Context,
        checkpoints: Checkpoints,
        log_compaction: LogCompaction,
    ) -> Self {
        let config = &cx.config;
        Self {
            auto_compactor: AutoCompactor::new(config.auto_compaction, cx.now),
            background_compaction: BackgroundCompaction::new(cx),
            checkpoints,
            eviction: Eviction::default(),
            log_compaction,
            wal_stall: WalStall::new(config),
            snapshot_install: SnapshotInstall::new(cx),
        }
    }

    pub(super) fn handle_memory(&mut self, cx: &mut Context, shares: MemoryShares) {
        cx.config.set_memory(shares);
        cx.state_machine.borrow_mut().memory = shares;
        self.log_compaction.set_limits(cx.config.limits);
        self.snapshot_install.set_values(cx.config.values);
    }

    /// Reacts to what raft has committed and applied. The log in memory is compacted independently of checkpoints and the WAL.
    pub(super) fn handle_raft_status(&mut self, cx: &Context, status: &RaftStatus) {
        self.wal_stall.handle_committed(cx.now, status.committed);
        let status = {
            let state_machine = cx.state_machine.borrow();
            CompactionStatus {
                applied: state_machine.last_applied.map_or(0, |id| id.index()),
                snapshot: status.snapshot,
                replicated: status.replicated,
                state_bytes: state_machine.state.kv().bytes_in_use(),
                state_memory_bytes: state_machine.state.kv().index_record_bytes(),
                has_peers: cx.published.members.len() > 1,
                lacks_memory: self.eviction.pressure > MemoryPressure::Low,
            }
        };
        self.log_compaction.poll(&cx.executor, &cx.raft, status);
        self.background_compaction.handle_applied(cx);
    }

    /// Moves raft's queued disk operations to the outputs.
    pub(super) fn flush_disk_ops(&mut self, cx: &mut Context) {
        loop {
            let disk_op = cx.outbox.borrow_mut().next_disk();
            let Some(disk_op) = disk_op else { break };
            if let DiskOp::Write {
                ticket,
                records,
                sync,
            } = &disk_op
            {
                let bytes = records.iter().map(|record| record.encoded_len() as u64);
                self.checkpoints.handle_wal_write(bytes.sum());
                if *sync && !records.is_empty() {
                    self.wal_stall.handle_write(cx.now, *ticket, records);
                }
            }
            cx.output(Output::Disk(disk_op));
        }
    }
}
