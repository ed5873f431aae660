//! Stops a member or marks it as corrupt, and answers the clients that are waiting.

use super::Member;
use super::corruption_check::CorruptionChange;
use crate::api::error::RequestError;
use crate::member::Output;

impl Member {
    /// Answers all waiting clients and stops participating in the cluster. `last` is the final output and gives the
    /// reason.
    pub(super) fn stop(&mut self, last: Output) {
        let error = RequestError::Stopped;
        self.is_stopped = true;
        self.proposals.close(&mut self.cx, &error);
        self.lock_keys.close(&mut self.cx, &error);
        self.background_compaction.close(&mut self.cx, &error);
        self.checkpoints.close(&mut self.cx, &error);
        self.read_index.close(&mut self.cx, &error);
        self.lease_requests.close(&mut self.cx, &error);
        self.membership_changes.close(&mut self.cx, &error);
        self.leader_transfer.close(&mut self.cx, &error);
        self.cx.output(last);
    }

    /// Reports a change of the corruption status. A member that has become corrupt also rejects its waiting reads.
    pub(super) fn report_corruption(&mut self) {
        match self.corruption_check.take_change() {
            Some(CorruptionChange::Corrupt {
                index,
                by_majority,
                is_new,
            }) => {
                if is_new {
                    self.read_index.close(&mut self.cx, &RequestError::Corrupt);
                }
                self.cx.output(Output::Corrupt { index, by_majority });
            }
            Some(CorruptionChange::Cleared) => self.cx.output(Output::CorruptionCleared),
            None => {}
        }
    }
}
