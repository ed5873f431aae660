//! Checkers that observe a cluster from outside. Each verifies one property.
//!
//! Some checkers examine every view as soon as a member publishes it. The others examine the client history at the end
//! of a run. None of them knows whether the cluster is simulated or real.

#![forbid(unsafe_code)]

use std::time::Duration;

use metastore_core::state::published::Published;

pub mod backup_histories;
pub mod backups;
pub mod bank;
pub mod bounds;
pub mod careless;
pub mod connections;
pub mod corruption;
pub mod deadlines;
pub mod fairness;
pub mod history;
pub mod leaders;
pub mod leases;
pub mod leftovers;
pub mod linearizability;
pub mod locks;
pub mod membership_changes;
pub mod memberships;
pub mod model;
pub mod monotonic;
pub mod monotonic_reads;
pub mod quorums;
pub mod registers;
pub mod revision_history;
pub mod stream_order;
pub mod waste;
pub mod watches;

use leaders::Leaders;
use memberships::Memberships;
use monotonic::LastPublished;
use quorums::Quorums;
use revision_history::RevisionHistory;

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The name of the checker.
    pub checker: &'static str,
    /// A description of what the checker saw. It may have several lines.
    pub details: String,
}

impl Failure {
    /// Creates a failure of the named checker.
    pub fn new(checker: &'static str, details: impl Into<String>) -> Self {
        Self {
            checker,
            details: details.into(),
        }
    }
}

/// The checkers that see every published view.
#[derive(Default)]
pub struct ViewCheckers {
    /// All revisions that any member has published.
    pub revision_history: RevisionHistory,
    /// All memberships that any member has applied.
    pub memberships: Memberships,
    /// Checks that applied entries are durable on a quorum.
    pub quorums: Quorums,
    leaders: Leaders,
}

impl ViewCheckers {
    /// Discards the data of earlier rounds. Call it only when all members have the newest state and no request is in
    /// flight.
    pub fn forget(&mut self) {
        self.revision_history.forget();
        self.memberships.forget();
        self.leaders.forget();
    }

    /// Checks the view that member `id` publishes at the time `now` against everything that was published before.
    /// `shown` is the previous publication of the same process, and is updated. `acknowledged` is the newest revision
    /// in any response to a client.
    pub fn observe(
        &mut self,
        id: u64,
        shown: &mut LastPublished,
        published: &Published,
        acknowledged: i64,
        now: Duration,
    ) -> Result<(), Failure> {
        let before = *shown;
        shown.advance(published)?;
        self.leaders.observe(id, published)?;
        let revision = published.view.revision();
        if published.reads_need_no_quorum && revision < acknowledged {
            let details = format!(
                "the only voter leads at revision {revision}, but {acknowledged} was acknowledged"
            );
            return Err(Failure::new("durable", details));
        }
        self.revision_history
            .learn(before.revision + 1, published, now)
    }
}
