//! The quorum check of a read index: a leader makes sure that there was no later leader when it took the index.
//!
//! The leader asks the other voters. A voter responds if it has voted in no later term. A leader of a later term needs votes
//! from a quorum, and every two quorums share a member, which then voted after its response. So when the first voter
//! responded, no later leader had been elected, and the asking leader knew of everything that was committed by then. This
//! depends neither on clocks nor on how long messages take. The leader may even have been replaced when the responses
//! arrive.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::member::context::Context;
use crate::raft::message::Forwarded;
use crate::raft::types::StoredMembership;

pub(super) struct QuorumCheck {
    /// The read index: what the leader knew to be committed before the check.
    pub(super) index: u64,
    membership: Arc<StoredMembership>,
    responded: BTreeSet<u64>,
}

impl QuorumCheck {
    /// The check of an index that this leader took in this term.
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

    /// A voter has responded. Returns whether there is a quorum.
    pub(super) fn handle_response(&mut self, from: u64) -> bool {
        self.responded.insert(from);
        self.has_quorum()
    }

    /// Whether a majority of every voter set in force has responded.
    pub(super) fn has_quorum(&self) -> bool {
        let mut configs = self.membership.membership().get_joint_config().iter();
        configs.all(|voters| 2 * voters.intersection(&self.responded).count() > voters.len())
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
