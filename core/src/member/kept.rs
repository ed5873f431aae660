//! Lists the per-member state that a member holds, so that the simulator can check that it is freed soon after a member
//! is removed.

use super::Member;
use crate::raft::metrics;

/// The per-member state that a member holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Kept {
    /// One pair for each piece of state: a description, and the id of the member that it concerns.
    pub entries: Vec<(&'static str, u64)>,
    /// The members that this leader replicates to, including itself. `None` if this member is not the leader.
    pub replicated_to: Option<Vec<u64>>,
}

impl Kept {
    pub(super) fn add(&mut self, what: &'static str, members: impl IntoIterator<Item = u64>) {
        self.entries
            .extend(members.into_iter().map(|id| (what, id)));
    }
}

impl Member {
    /// Lists all per-member state that this member holds outside the log and the replicated state.
    pub fn kept(&self) -> Kept {
        let cx = &self.cx;
        let mut kept = Kept {
            entries: Vec::new(),
            replicated_to: metrics::replicated_to(&cx.raft),
        };
        kept.add("the time of a heartbeat", metrics::heartbeats_to(&cx.raft));
        kept.add("a pending call", cx.outbox.borrow().called());
        kept.add(
            "entries for a snapshot",
            self.storage.log_compaction.retained_for(),
        );
        kept.add("numbers of requests", cx.request_numbers.senders());
        kept.add("lease responses", cx.lease_responses.keys().copied());
        self.requests.proposals.list_kept(&mut kept);
        self.requests.read_index.list_kept(&mut kept);
        self.requests.lease_requests.list_kept(&mut kept);
        self.requests.membership_changes.list_kept(&mut kept);
        self.requests.leader_transfer.list_kept(&mut kept);
        self.cluster.check_quorum.list_kept(&mut kept);
        self.cluster.member_discovery.list_kept(&mut kept);
        self.cluster.peer_directories.list_kept(&mut kept);
        self.cluster.corruption_check.list_kept(&mut kept);
        kept
    }
}
