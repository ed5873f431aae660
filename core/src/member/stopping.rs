//! How a member stops taking part, and what becomes of the clients that wait.

use super::Member;
use super::corruption_check::CorruptionChange;
use crate::api::error::RequestError;
use crate::member::Output;

impl Member {
    /// Answers all waiting clients and takes no part from now on. The last output says why.
    pub(super) fn stop(&mut self, last: Output) {
        let error = RequestError::Stopped;
        self.is_stopped = true;
        self.cx.raft.runtime_config().elect(false);
        self.proposals.close(&mut self.cx, &error);
        self.lock_keys.close(&mut self.cx, &error);
        self.background_compaction.close(&mut self.cx, &error);
        self.read_index.close(&mut self.cx, &error);
        self.lease_requests.close(&mut self.cx, &error);
        self.membership_changes.close(&mut self.cx, &error);
        self.leader_transfer.close(&mut self.cx, &error);
        self.cx.output(last);
    }

    /// Reports what a corruption check has changed. A corrupt member also rejects the reads that wait.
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
