//! The protocols that look after a member's own state and log: their size, their place on the disk, and their repair.

pub(super) mod auto_compaction;
pub(super) mod background_compaction;
pub(super) mod checkpoints;
pub(super) mod eviction;
pub(super) mod snapshot_install;
pub(super) mod value_repair;
pub(super) mod wal_stall;

use auto_compaction::AutoCompactor;
use background_compaction::BackgroundCompaction;
use checkpoints::Checkpoints;
use eviction::Eviction;
use snapshot_install::SnapshotInstall;
use value_repair::ValueRepair;
use wal_stall::WalStall;

use super::context::Context;
use crate::raft::log_compaction::LogCompaction;

pub(super) struct StorageProtocols {
    pub(super) auto_compactor: AutoCompactor,
    pub(super) background_compaction: BackgroundCompaction,
    pub(super) checkpoints: Checkpoints,
    pub(super) eviction: Eviction,
    pub(super) value_repair: ValueRepair,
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
        value_repair: ValueRepair,
    ) -> Self {
        let config = &cx.config;
        Self {
            auto_compactor: AutoCompactor::new(config.auto_compaction, cx.now),
            background_compaction: BackgroundCompaction::new(cx),
            checkpoints,
            eviction: Eviction::default(),
            value_repair,
            log_compaction,
            wal_stall: WalStall::new(config),
            snapshot_install: SnapshotInstall::new(cx),
        }
    }
}
