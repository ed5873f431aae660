//! Checks that every entry that a member publishes as applied is durable on a quorum.

use crate::Failure;
use crate::memberships::Configuration;

/// Tracks the highest index that any member has published as applied.
#[derive(Debug, Default)]
pub struct Quorums {
    shown: u64,
}

impl Quorums {
    /// Whether no member has published this entry as applied.
    pub fn is_new(&self, index: u64) -> bool {
        index > self.shown
    }

    /// Checks a member's claim that it has applied all entries up to `index`. `holds` returns the last durable log
    /// index of a given member, which may include entries that were truncated later.
    ///
    /// Any of `memberships` may be the one in effect. Only the first publication of an entry is checked, because one of
    /// the quorum's disks may be lost later.
    ///
    /// # Errors
    /// Fails if none of the memberships has a quorum that holds the entry.
    pub fn show<'a>(
        &mut self,
        index: u64,
        mut memberships: impl Iterator<Item = &'a Configuration>,
        holds: impl Fn(u64) -> u64,
    ) -> Result<(), Failure> {
        if !self.is_new(index) {
            return Ok(());
        }
        self.shown = index;
        let mut seen = Vec::new();
        let decided = memberships.any(|membership| {
            let members = membership.members.keys().copied();
            seen = members.map(|id| (id, holds(id))).collect();
            let holding = seen.iter().filter(|(_, held)| *held >= index);
            membership.is_quorum(&holding.map(|(id, _)| *id).collect())
        });
        if decided || seen.is_empty() {
            return Ok(());
        }
        let held = seen.iter().map(|(id, held)| format!("m{id} {held}"));
        let held = held.collect::<Vec<String>>().join(", ");
        let details = format!("entry {index} is shown as applied, and disks hold only: {held}");
        Err(Failure::new("quorum", details))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use metastore_core::raft::types::Peer;

    use super::*;

    fn three() -> Configuration {
        let peer = Peer {
            urls: Vec::new(),
            added_as_voter: false,
        };
        Configuration {
            term: 1,
            index: 0,
            voters: vec![BTreeSet::from([1, 2, 3])],
            members: (1..=4).map(|id| (id, peer.clone())).collect(),
        }
    }

    fn show(quorums: &mut Quorums, index: u64, disks: [u64; 4]) -> Result<(), &'static str> {
        let disks: BTreeMap<u64, u64> = (1..).zip(disks).collect();
        let shown = quorums.show(index, [&three()].into_iter(), |id| disks[&id]);
        shown.map_err(|failure| failure.checker)
    }

    #[test]
    fn an_entry_on_a_quorum_of_voters_may_be_applied() {
        let mut quorums = Quorums::default();
        assert_eq!(show(&mut quorums, 5, [5, 0, 7, 0]), Ok(()));
        assert_eq!(
            show(&mut quorums, 5, [0, 0, 0, 0]),
            Ok(()),
            "checked before"
        );
    }

    #[test]
    fn an_entry_on_a_leader_and_a_learner_may_not_be_applied() {
        let mut quorums = Quorums::default();
        assert_eq!(show(&mut quorums, 5, [5, 4, 4, 5]), Err("quorum"));
    }

    #[test]
    fn a_joint_membership_needs_both_quorums() {
        let mut joint = three();
        joint.voters.push(BTreeSet::from([3, 4]));
        let holds = |without: u64| move |id: u64| if id == without { 0 } else { 9 };
        let check = |index, without| {
            let mut quorums = Quorums::default();
            quorums
                .show(index, [&joint].into_iter(), holds(without))
                .is_ok()
        };
        assert!(check(9, 1));
        assert!(!check(9, 4));
    }
}
