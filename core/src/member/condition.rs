//! Combines what the protocols have found into the member's [`Condition`].

use super::Member;
use crate::api::condition::Condition;

impl Member {
    /// The condition at this moment. The published one may be a round older.
    pub(super) fn condition(&self) -> Condition {
        let cluster = &self.cluster;
        cluster.availability.complete(Condition {
            has_yielded: cluster.survey.has_yielded(),
            // It depends on the leader, so it changes only together with that.
            may_be_removed: self.cx.published.condition.may_be_removed,
            corruption: cluster.corruption_check.corruption(),
            has_dropped_out: cluster.drop_out.refuses_clients(),
            has_lost_files: cluster.drop_out.has_lost_files(),
            wal: self.storage.wal_stall.health(self.cx.now),
            is_degraded: cluster.drop_out.is_degraded(&self.cx)
                || self.storage.wal_stall.is_stalled(self.cx.now),
            lacks_value: self.storage.value_repair.is_stuck(&self.cx),
            ..Condition::default()
        })
    }

    /// Decides what becomes of the clients. Returns whether the condition has yet to be published.
    pub(super) fn poll_condition(&mut self) -> bool {
        if self.is_stopped {
            return false;
        }
        if !self.cluster.availability.has_caught_up {
            // Operators often remove another member next, so this one must have its vote.
            self.cluster.availability.has_caught_up = self.cx.config.attributes.is_none()
                || self.cluster.attributes.has_reported() && self.has_finished_joining();
        }
        let condition = self.condition();
        self.cluster.availability.poll(&mut self.cx, condition) != self.cx.published.condition
    }

    pub(super) fn has_unpublished_condition(&self) -> bool {
        self.condition() != self.cx.published.condition
    }
}
