//! Lists the per-member state that a member holds, so that the simulator can check that it is freed soon after a member
//! is removed.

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
