//! What a member reports about itself is true, and it reports nothing twice.

use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_core::member::{Input, Member, Output, Report};
use metastore_core::mvcc::values::needs_files;
use metastore_core::raft::disk_op::DiskReply;
use metastore_core::state::published::Published;

use super::{Monitor, Step, Verdict};

#[derive(Default)]
pub(super) struct Reports {
    /// Whether the first step, whose views have no predecessor, has ended.
    has_started: bool,
    has_published_attributes: bool,
    /// While it takes itself for corrupt: whether a majority has confirmed that.
    corruption: Option<bool>,
    /// Whether a new compact revision still awaits the report that its records are removed.
    is_compacting: bool,
    /// Whether this step has loaded values. It may evict them again before it publishes.
    has_loaded: bool,
}

impl Reports {
    fn check_view(&mut self, step: &Step<'_>, new: &Published) -> Verdict {
        let old = step.published;
        let status = |it: &Published| {
            let raft = (it.applied, it.committed, it.term, it.leader);
            (
                raft,
                it.reads_need_no_quorum,
                (it.wal_stalled_for, it.trouble, it.condition),
                it.bytes_in_use,
                (it.view.released_bytes(), it.released_bytes_min),
            )
        };
        let has_moved_values = || {
            !std::sync::Arc::ptr_eq(new.view.files(), old.view.files())
                || new
                    .view
                    .held()
                    .map(|it| needs_files([it]))
                    .ne(old.view.held().map(|it| needs_files([it])))
        };
        let is_new = status(new) != status(old) || new.members != old.members;
        ensure!(
            is_new
                || std::mem::take(&mut self.has_loaded)
                || has_moved_values()
                || !self.has_started,
            "it publishes a view in which nothing has changed"
        );
        ensure!(
            new.members.is_sorted_by(|one, next| one.id < next.id),
            "members is not sorted by id: {:?}",
            new.members
        );
        let is_explained = match new.condition.rejection() {
            Some(RequestError::Corrupt) => self.corruption == Some(true),
            Some(_) => new.leader.is_none(),
            None => self.corruption != Some(true),
        };
        ensure!(
            is_explained,
            "rejection is {:?} under the leader {:?}",
            new.condition.rejection(),
            new.leader
        );
        ensure!(
            !new.reads_need_no_quorum
                || new.leader == Some(step.config.id) && self.corruption.is_none(),
            "reads_need_no_quorum is set, but it is not a sound leader"
        );
        if new.applied == old.applied && self.has_started {
            let total = |it: &Published| it.bytes_in_use + it.removed_bytes;
            ensure!(
                total(new) == total(old),
                "removed_bytes does not grow by what bytes_in_use loses"
            );
        }
        self.is_compacting |=
            self.has_started && new.view.compact_revision() > old.view.compact_revision();
        Ok(())
    }
}

impl Monitor for Reports {
    fn input(&mut self, _: &Step<'_>, input: &Input) {
        self.has_loaded = matches!(input, Input::DiskReply(_, DiskReply::Values(_)));
    }

    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        let member = |id| {
            step.published
                .committed_members
                .iter()
                .find(|it| it.id == id)
        };
        match output {
            Output::Publish(new) => return self.check_view(step, new),
            Output::AttributesPublished => {
                ensure!(
                    !self.has_published_attributes,
                    "it reports twice that its attributes are published"
                );
                ensure!(
                    self.has_started,
                    "it reports that its attributes are published before it has proposed them"
                );
                self.has_published_attributes = true;
            }
            Output::Report(Report::LearnerPromoted(id)) => ensure!(
                step.config.auto_promote_learners && member(*id).is_none_or(|it| !it.is_learner),
                "it reports a promotion of m{id} that it has not made"
            ),
            Output::Report(Report::HandsOver(id)) => ensure!(
                step.config.avoids_leadership,
                "it hands over to m{id} although it does not avoid leadership"
            ),
            Output::Report(Report::Corrupt { by_majority, .. }) => {
                let before = self.corruption.replace(*by_majority);
                ensure!(
                    before < self.corruption,
                    "it reports twice that it is corrupt"
                );
            }
            Output::Report(Report::CorruptionCleared) => {
                ensure!(
                    self.corruption.take() == Some(false),
                    "it withdraws a report of corruption that is final or was never made"
                );
            }
            Output::Login { index, .. } => ensure!(
                self.has_started,
                "it revives the token of entry {index} from before its start"
            ),
            Output::Compacted { .. } => self.is_compacting = false,
            _ => {}
        }
        Ok(())
    }

    fn end_step(&mut self, _: &Step<'_>, _: &Member) -> Verdict {
        self.has_started = true;
        Ok(())
    }

    fn deadline(&self, step: &Step<'_>) -> Option<(Duration, &'static str)> {
        let due = step.now + Duration::from_millis(1);
        self.is_compacting
            .then_some((due, "remove compacted records"))
    }
}
