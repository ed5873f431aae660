//! The protocols that check this member's log and state against those of the others, and repair damaged values.

pub(super) mod copy_check;
pub(super) mod corruption_check;
pub(super) mod divergence;
pub(super) mod snapshot_check;
pub(super) mod value_repair;

use copy_check::CopyCheck;
use corruption_check::CorruptionCheck;
use divergence::Refusals;
use snapshot_check::SnapshotCheck;
use value_repair::ValueRepair;

use super::context::Context;

pub(super) struct IntegrityProtocols {
    pub(super) corruption_check: CorruptionCheck,
    pub(super) copy_check: CopyCheck,
    pub(super) snapshot_check: SnapshotCheck,
    pub(super) refusals: Refusals,
    pub(super) value_repair: ValueRepair,
}

impl IntegrityProtocols {
    /// Takes the protocol that had to exist before raft started, and creates the others.
    pub(super) fn new(value_repair: ValueRepair) -> Self {
        Self {
            corruption_check: CorruptionCheck::default(),
            copy_check: CopyCheck::default(),
            snapshot_check: SnapshotCheck::default(),
            refusals: Refusals::default(),
            value_repair,
        }
    }

    /// Compares hashes if that is due, or if a snapshot waits for it. Returns whether there is work for another round.
    pub(super) fn poll_hashes(&mut self, cx: &mut Context, is_raft_leader: bool) -> bool {
        let check = &mut self.corruption_check;
        if (self.snapshot_check).poll(cx, check.comparisons(), check.is_corrupt()) {
            check.check_soon(cx);
        }
        check.poll(cx, is_raft_leader)
    }
}
