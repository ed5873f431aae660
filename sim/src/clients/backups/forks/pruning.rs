//! Replaces the member of a forked history, and prunes the backups of its predecessors.

use metastore_checkers::Failure;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::history::Stamp;
use metastore_core::backup::{Folder, Kept, Plan, Pruning, SeriesId};
use metastore_core::state::{State, StateView};

use super::{Drill, path};
use crate::runner::sometimes::Situation;

fn apply(view: &mut StateView, command: &Command) {
    let mut state = State::from_view(view, view.applied);
    state
        .apply(view.applied + 1, command)
        .expect("a stamp is never refused");
    *view = state.view();
}

impl Drill<'_> {
    /// The new member may get its state from peers that were rolled back.
    pub(super) fn replace_member(&mut self) {
        self.checker.forked();
        if let Some(copy) = self.copies.last().filter(|_| self.rng.permille(400)) {
            self.directory = copy.clone();
        }
        (self.directory.member, self.directory.bookmark) = (self.rng.next_u64(), None);
        self.restart();
    }

    /// The proposal may be lost. It may also reach a leader that was rolled back and has other keys.
    pub(super) fn stamp(&mut self, plan: &Plan) -> Option<Stamp> {
        let nonce = self.rng.next_u64();
        let command = Command::new(plan.stamp_request(nonce), Caller::Server);
        let own = &mut self.directory.state;
        if self.rng.permille(50) {
            return None;
        }
        if let Some(copy) = self.copies.last_mut()
            && copy.state.kv.revision() != own.kv.revision()
            && self.rng.permille(300)
        {
            apply(&mut copy.state, &command);
        }
        apply(own, &command);
        plan.stamp(nonce, &own.cluster)
    }

    fn folder(&self, series: SeriesId) -> Folder {
        Folder {
            path: path(series),
            member: self.owners[&series].to_string(),
            series: Some(series),
            objects: self.bucket[&series].iter().copied().collect(),
            ..Folder::default()
        }
    }

    /// The command is interrupted after each batch, and run again.
    pub(super) fn prune(&mut self) -> Result<(), Failure> {
        let (Some(successor), Some(snapshot)) =
            (self.writer.series(), self.writer.newest_snapshot())
        else {
            return Ok(());
        };
        let continued = self.uploads[snapshot].state.cluster.stamps();
        let pruning = Pruning {
            cluster: String::new(),
            members: [self.directory.member.to_string()].into(),
            before_ms: self.now_ms,
        };
        let plan = |drill: &Self, series| {
            let folder = drill.folder(series);
            let stamp = drill.uploads[&pruning.last_file(&folder)?].stamp;
            pruning.plan(&folder, stamp, &continued)
        };
        for series in Vec::from_iter(self.bucket.keys().copied()) {
            if let Err(reason) = plan(self, series) {
                self.cluster
                    .sometimes
                    .saw_if(reason == Kept::NotContinued, Situation::ForkedSeriesKept);
                continue;
            }
            self.cluster.sometimes.saw(Situation::SeriesPruned);
            self.checker.pruned(&path(series), &path(successor))?;
            while !self.bucket[&series].is_empty() {
                let batches = plan(self, series).map_err(|reason| {
                    Failure::new(
                        "backup-histories",
                        format!("pruning cannot go on: {reason}"),
                    )
                })?;
                let batch = batches
                    .iter()
                    .find(|it| !it.is_empty())
                    .expect("there is a marker");
                self.bucket
                    .entry(series)
                    .or_default()
                    .retain(|it| !batch.contains(it));
            }
            self.bucket.remove(&series);
        }
        Ok(())
    }
}
