//! Checks that auto compaction keeps its retention, and that it compacts everything older.

use std::time::Duration;

use metastore_checkers::Failure;
use metastore_checkers::history::Record;
use metastore_checkers::model::Op;
use metastore_core::api::command::Request;

use super::{Reference, fingerprint};
use crate::cluster::Cluster;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

impl Cluster {
    /// Checks the committed entry at `index`, if it is a compaction that has taken effect.
    pub(super) fn check_compaction(
        &self,
        reference: &Reference,
        index: u64,
    ) -> Result<(), Failure> {
        let Some((command, Ok(_))) = reference.command(index) else {
            return Ok(());
        };
        let Request::Compact(request) = command.request() else {
            return Ok(());
        };
        let (revision, world) = (request.revision, &self.world);
        // The checkers of the history must know of compactions that none of its clients has requested.
        if world.general_clients + world.retention_ms > 0 {
            let begun = self.moment(
                self.trace
                    .detail(format_args!("entry {index} compacts revision {revision}")),
            );
            let op = Op::Compact {
                revision,
                physical: false,
            };
            self.history.borrow_mut().push(Record {
                client: 0,
                op,
                begun,
                ended: None,
            });
        }
        if reference.allowed.contains_key(&fingerprint(command)) {
            return Ok(());
        }
        self.sometimes.saw(Situation::AutoCompacted);
        let written = self
            .checkers
            .borrow()
            .revision_history
            .revision(revision)
            .map(|it| it.shown_at);
        // The leader's clock may be fast.
        let retention = Duration::from_millis(world.retention_ms)
            .div_f64(1.0 + world.clock_rate_ppm_max as f64 / 1e6);
        match world.retention_ms > 0 && written.is_none_or(|at| at + retention <= now()) {
            true => Ok(()),
            false => {
                let details = format!(
                    "no client asked for entry {index}, and the retention does not allow it: it compacts revision {revision}, which was written at {written:?}"
                );
                Err(Failure::new("compaction", details))
            }
        }
    }

    /// Checks a cluster that has been idle for more than twice its retention.
    pub(crate) fn check_auto_compaction(&self) -> Result<(), Failure> {
        let reference = self.reference.borrow();
        let (newest, compacted) = (
            reference.newest().kv.revision(),
            reference.newest().kv.compact_revision(),
        );
        match self.world.retention_ms == 0 || self.world.skips_reference > 0 || compacted == newest
        {
            true => Ok(()),
            false => Err(Failure::new(
                "compaction",
                format!("auto compaction has stopped at {compacted}, before revision {newest}"),
            )),
        }
    }
}
