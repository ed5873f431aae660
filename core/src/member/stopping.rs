//! Stops a member or marks it as corrupt, and answers the clients that are waiting.

use std::time::Duration;

use super::Member;
use super::integrity::corruption_check::CorruptionChange;
use crate::api::error::RequestError;
use crate::member::{Output, Report, Stop};

impl Member {
    /// Answers all waiting clients and stops participating in the cluster. Only the first reason counts.
    pub(super) fn stop(&mut self, reason: Stop) {
        if std::mem::replace(&mut self.is_stopped, true) {
            return;
        }
        let (cx, error) = (&mut self.cx, RequestError::Stopped);
        self.requests.close(cx, &error);
        self.storage.background_compaction.close(cx, &error);
        self.storage.checkpoints.close(cx, &error);
        self.leadership.leader_transfer.close(cx, &error);
        let is_fenced = matches!(reason, Stop::Fenced(_));
        cx.output(Output::Stop(reason));
        if is_fenced {
            // Its process goes on, so its clients and its operator must see that it no longer serves.
            self.publish(&self.cx.raft_status(Duration::ZERO), None);
            self.membership.report(&mut self.cx, &[]);
        }
    }

    /// Reports a change of the corruption status. A member that has become corrupt also rejects its waiting reads.
    pub(super) fn report_corruption(&mut self) {
        match self.integrity.corruption_check.take_change() {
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
