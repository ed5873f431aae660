//! Stops a member or marks it as corrupt, and answers the clients that are waiting.

use super::Member;
use super::cluster::corruption_check::CorruptionChange;
use crate::api::error::RequestError;
use crate::member::{Output, Report, Stop};

impl Member {
    /// Answers all waiting clients and stops participating in the cluster.
    pub(super) fn stop(&mut self, reason: Stop) {
        let error = RequestError::Stopped;
        self.is_stopped = true;
        self.requests.proposals.close(&mut self.cx, &error);
        self.requests.lock_keys.close(&mut self.cx, &error);
        self.storage
            .background_compaction
            .close(&mut self.cx, &error);
        self.storage.checkpoints.close(&mut self.cx, &error);
        self.requests.read_index.close(&mut self.cx, &error);
        self.requests.lease_requests.close(&mut self.cx, &error);
        self.requests.membership_changes.close(&mut self.cx, &error);
        self.requests.leader_transfer.close(&mut self.cx, &error);
        self.cx.output(Output::Stop(reason));
    }

    /// Reports a change of the corruption status. A member that has become corrupt also rejects its waiting reads.
    pub(super) fn report_corruption(&mut self) {
        match self.cluster.corruption_check.take_change() {
            Some(CorruptionChange::Corrupt {
                index,
                by_majority,
                is_new,
            }) => {
                if is_new {
                    self.requests
                        .read_index
                        .close(&mut self.cx, &RequestError::Corrupt);
                }
                self.cx
                    .output(Output::Report(Report::Corrupt { index, by_majority }));
            }
            Some(CorruptionChange::Cleared) => {
                self.cx.output(Output::Report(Report::CorruptionCleared))
            }
            None => {}
        }
    }
}
