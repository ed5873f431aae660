//! Membership changes in raft.

use std::collections::{BTreeMap, BTreeSet};

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Membership};

use super::types::{Peer, Raft};
use crate::api::error::{MembershipError, RequestError};
use crate::api::membership::MembershipChange;

/// All members as openraft stores them.
pub(crate) type MembershipConfig = Membership<u64, Peer>;

/// The members that clients see as learners. This excludes voters that are still catching up.
pub(crate) fn learners(membership: &MembershipConfig) -> impl Iterator<Item = u64> {
    let votes = |id| membership.voter_ids().any(|voter| voter == id);
    let nodes = membership.nodes();
    nodes.filter_map(move |(id, peer)| (!peer.added_as_voter && !votes(*id)).then_some(*id))
}

/// A membership change for openraft.
pub(crate) struct MembershipStep(ChangeMembers<u64, Peer>);

impl MembershipStep {
    /// The change that a client requested.
    pub(crate) fn of(change: MembershipChange, membership: &MembershipConfig) -> Self {
        Self(match change {
            MembershipChange::Add {
                id,
                peer_urls,
                learner,
            } => {
                let peer = Peer {
                    urls: peer_urls,
                    added_as_voter: !learner,
                };
                ChangeMembers::AddNodes(BTreeMap::from([(id, peer)]))
            }
            MembershipChange::Remove { id } => {
                let ids = BTreeSet::from([id]);
                match membership.voter_ids().any(|voter| voter == id) {
                    true => ChangeMembers::RemoveVoters(ids),
                    false => ChangeMembers::RemoveNodes(ids),
                }
            }
            MembershipChange::Update { id, peer_urls } => {
                let peer = Peer {
                    urls: peer_urls,
                    added_as_voter: membership
                        .get_node(&id)
                        .is_some_and(|peer| peer.added_as_voter),
                };
                ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]))
            }
            MembershipChange::Promote { id } => ChangeMembers::AddVoterIds(BTreeSet::from([id])),
        })
    }

    /// The step that completes a joint configuration left behind by an earlier leader. `None` if the membership is not
    /// joint.
    pub(crate) fn unfinished(membership: &MembershipConfig) -> Option<Self> {
        let joint = membership.get_joint_config().len() > 1;
        joint.then(|| Self(ChangeMembers::AddVoterIds(BTreeSet::new())))
    }

    /// Performs the change. Adding or removing a voter goes through a joint configuration.
    pub(crate) async fn run(self, raft: Raft) -> Result<(), RequestError> {
        match raft.change_membership(self.0, false).await {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(_)) => Err(RequestError::Stopped),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::EmptyMembership(_),
            ))) => Err(RequestError::Membership(MembershipError::NotEnoughStarted)),
            // A change may take two entries, and the first one may be in the log.
            Err(RaftError::APIError(_)) => Err(RequestError::LeaderChanged),
        }
    }
}

/// Whether the leader has work left on this membership: it is joint, or a joining voter awaits promotion.
pub(crate) fn is_unfinished(membership: &MembershipConfig) -> bool {
    MembershipStep::unfinished(membership).is_some() || joining_voters(membership).next().is_some()
}

/// The learners that become voters when they have caught up.
pub(crate) fn joining_voters(membership: &MembershipConfig) -> impl Iterator<Item = u64> {
    let added_as_voter = |id: &u64| {
        membership
            .get_node(id)
            .is_some_and(|peer| peer.added_as_voter)
    };
    membership.learner_ids().filter(added_as_voter)
}
