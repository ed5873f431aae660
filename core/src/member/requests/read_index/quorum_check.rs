//! The quorum check of a read index: the leader confirms that no newer leader existed when it took the index.
//!
//! The leader asks the other voters, and each responds unless it has voted in a later term. A newer leader needs votes
//! from a quorum. Any two quorums share a member, and that member can only have voted after it responded. So no newer
//! leader had been elected when the first voter responded, and the asking leader knew of every entry committed until
//! then. The argument depends neither on clocks nor on message delays. It holds even if the leader has been deposed by
//! the time the responses arrive.
//!
//! A follower that asks for a read index counts as having responded, but only for its own clients. They were waiting before
//! it asked, and it uses the index only if it has still not voted in a later term. With three voters, that saves the check.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::member::context::Context;
use crate::quorum::is_quorum;
use crate::raft::message::Forwarded;
use crate::raft::types::StoredMembership;

pub(super) struct QuorumCheck {
    /// The read index: what the leader knew to be committed before the check.
    pub(super) index: u64,
    membership: Arc<StoredMembership>,
    responded: BTreeSet<u64>,
}

impl QuorumCheck {
    /// Starts the check for an `index` that this leader took in `term`.
    pub(super) fn new(cx: &Context, term: u64, index: u64) -> Self {
        // The leader counts itself like the others: its vote in a later term may be on its way to the disk.
        let own = (cx.log.voted_term() <= term).then_some(cx.id);
        Self {
            index,
            membership: cx.newest_membership(),
            responded: own.into_iter().collect(),
        }
    }

    /// Asks the other voters that have not responded.
    pub(super) fn send(&self, cx: &mut Context, term: u64, number: u64) {
        let own = cx.id;
        for voter in self.missing().into_iter().filter(|id| *id != own) {
            cx.send(voter, number, Forwarded::LeadershipCheck { term });
        }
    }

    /// Records a voter's response. Returns whether a quorum has now responded.
    pub(super) fn handle_response(&mut self, from: u64) -> bool {
        self.responded.insert(from);
        self.has_quorum()
    }

    /// Whether a majority of the voters has responded. In a joint configuration, both voter sets need a majority.
    pub(super) fn has_quorum(&self) -> bool {
        self.has_quorum_with(None)
    }

    /// Like [`QuorumCheck::has_quorum`], if `follower` is counted too.
    pub(super) fn has_quorum_with(&self, follower: Option<u64>) -> bool {
        let counts = |id: u64| self.responded.contains(&id) || follower == Some(id);
        is_quorum(self.membership.membership().get_joint_config(), counts)
    }

    /// The voters that have not responded.
    fn missing(&self) -> Vec<u64> {
        let voters: BTreeSet<u64> = self.membership.membership().voter_ids().collect();
        voters.difference(&self.responded).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::membership::MembershipConfig;
    use crate::raft::types::Peer;

    fn check(configs: &[&[u64]], responded: &[u64]) -> QuorumCheck {
        let configs: Vec<BTreeSet<u64>> = configs
            .iter()
            .map(|voters| voters.iter().copied().collect())
            .collect();
        let peer = |id: u64| {
            (
                id,
                Peer {
                    urls: Vec::new(),
                    added_as_voter: true,
                },
            )
        };
        let nodes: BTreeMap<u64, Peer> = (1..=9).map(peer).collect();
        let membership = MembershipConfig::new(configs, nodes).expect("every voter is there");
        QuorumCheck {
            index: 1,
            membership: Arc::new(StoredMembership::new(None, membership)),
            responded: responded.iter().copied().collect(),
        }
    }

    #[test]
    fn a_quorum_is_more_than_half_of_every_set_of_voters_and_learners_count_nowhere() {
        for (configs, responded, has_quorum) in [
            (&[&[1][..]][..], &[1][..], true),
            (&[&[1, 2]], &[1], false),
            (&[&[1, 2]], &[1, 2], true),
            (&[&[1, 2, 3]], &[1, 9], false),
            (&[&[1, 2, 3]], &[1, 3], true),
            (&[&[2, 3, 4]], &[1, 2], false),
            (&[&[2, 3, 4]], &[1, 2, 4], true),
            (&[&[1, 2, 3], &[1, 2, 3, 4]], &[1, 2], false),
            (&[&[1, 2, 3], &[1, 2, 3, 4]], &[2, 3, 4], true),
            (&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 3], false),
            (&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 5], true),
        ] {
            let check = check(configs, responded);
            assert_eq!(check.has_quorum(), has_quorum, "{configs:?} {responded:?}");
            let missing = check.missing();
            assert!(missing.iter().all(|id| !responded.contains(id)));
            let voters: BTreeSet<u64> = configs.concat().into_iter().collect();
            assert!(
                voters
                    .iter()
                    .all(|id| responded.contains(id) || missing.contains(id))
            );
        }
    }
}
