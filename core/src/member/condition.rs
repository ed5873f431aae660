//! Combines what the protocols have found into the member's [`Condition`].

use super::Member;
use super::membership::standing::awaits_majority;
use crate::api::condition::Condition;

impl Member {
    /// The condition at this moment. The published one may be a round older.
    pub(super) fn condition(&self) -> Condition {
        let drop_out = &self.health.drop_out;
        self.health.availability.complete(Condition {
            is_fenced: self.membership.fencing.fence().is_some(),
            awaits_majority: awaits_majority(&self.cx),
            // It depends on the leader, so it changes only together with that.
            may_be_removed: self.cx.published.condition.may_be_removed,
            corruption: self.integrity.corruption_check.corruption(),
            has_dropped_out: drop_out.refuses_clients(),
            has_lost_files: drop_out.has_lost_files(),
            wal: self.storage.wal_stall.health(self.cx.now),
            is_degraded: drop_out.is_degraded(&self.cx)
                || self.storage.wal_stall.is_stalled(self.cx.now),
            lacks_value: self.integrity.value_repair.is_stuck(&self.cx),
            ..Condition::default()
        })
    }

    /// Decides what becomes of the clients. Returns whether the condition has yet to be published.
    pub(super) fn poll_condition(&mut self) -> bool {
        if self.is_stopped {
            return false;
        }
        if !self.health.availability.has_caught_up {
            // Operators often remove another member next, so this one must have its vote.
            self.health.availability.has_caught_up = self.cx.config.attributes.is_none()
                || self.membership.attributes.has_reported() && self.cx.has_finished_joining();
        }
        let condition = self.condition();
        self.health.availability.poll(&mut self.cx, condition) != self.cx.published.condition
    }
}
