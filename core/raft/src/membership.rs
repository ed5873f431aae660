//! Membership changes in raft.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload, Membership};

use super::Raft;
use super::runtime::Executor;
use super::types::{LogId, Peer, TypeConfig};
use metastore_store::api::error::{MembershipError, RequestError};
use metastore_store::api::membership::MembershipChange;

/// All members as openraft stores them.
pub type MembershipConfig = Membership<u64, Peer>;

/// The members that clients see as learners. This excludes voters that are still catching up.
pub fn learners(membership: &MembershipConfig) -> impl Iterator<Item = u64> {
    let votes = |id| membership.voter_ids().any(|voter| voter == id);
    let nodes = membership.nodes();
    nodes.filter_map(move |(id, peer)| (!peer.added_as_voter && !votes(*id)).then_some(*id))
}

/// A membership change for openraft.
pub enum MembershipStep {
    /// It leaves the voters as they are.
    Members(ChangeMembers<u64, Peer>),
    /// These memberships follow each other. The last one is not joint.
    Voters(Vec<MembershipConfig>),
}

impl MembershipStep {
    /// The change that a client requested.
    pub fn of(change: MembershipChange, membership: &MembershipConfig) -> Self {
        let mut voters = BTreeSet::from_iter(membership.voter_ids());
        Self::Members(match change {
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
            MembershipChange::Remove { id } => match voters.remove(&id) {
                true => return Self::through_joint(membership, voters),
                false => ChangeMembers::RemoveNodes(BTreeSet::from([id])),
            },
            MembershipChange::Update { id, peer_urls } => {
                let peer = Peer {
                    urls: peer_urls,
                    added_as_voter: membership
                        .get_node(&id)
                        .is_some_and(|peer| peer.added_as_voter),
                };
                ChangeMembers::SetNodes(BTreeMap::from([(id, peer)]))
            }
            MembershipChange::Promote { id } => {
                voters.insert(id);
                return Self::through_joint(membership, voters);
            }
        })
    }

    /// openraft 0.10.2 would change one voter with a single entry, which it does not send to a voter that leaves. That member
    /// learns of its removal from the joint configuration.
    fn through_joint(membership: &MembershipConfig, voters: BTreeSet<u64>) -> Self {
        let configurations = vec![membership.voter_ids().collect(), voters];
        let joint = with_voters(membership, configurations, |_| true);
        let last = after_joint(&joint);
        Self::Voters(vec![joint, last])
    }

    /// The step that completes a joint configuration left behind by an earlier leader. `None` if the membership is not
    /// joint.
    pub fn unfinished(membership: &MembershipConfig) -> Option<Self> {
        let joint = membership.get_joint_config().len() > 1;
        joint.then(|| Self::Voters(vec![after_joint(membership)]))
    }

    /// Starts the change, and puts its outcome into `result`. `base` is the entry with the membership for which it was made.
    pub fn start(
        self,
        executor: &Executor,
        raft: Raft,
        base: Option<LogId>,
        result: Rc<RefCell<Option<Result<(), RequestError>>>>,
    ) {
        drop(executor.spawn(async move {
            let finished = self.run(raft, base).await;
            *result.borrow_mut() = Some(finished);
        }));
    }

    async fn run(self, raft: Raft, mut base: Option<LogId>) -> Result<(), RequestError> {
        match self {
            Self::Members(change) => drop(
                raft.0
                    .change_membership(change, false)
                    .await
                    .map_err(error_of)?,
            ),
            Self::Voters(memberships) => {
                for membership in memberships {
                    let is_next = Precondition::LastMembershipLogId {
                        last_membership_log_id: base,
                    };
                    let append =
                        raft.0
                            .append_membership(membership, EntryPayload::Blank, [is_next]);
                    base = Some(append.await.map_err(error_of)?.log_id);
                }
            }
        }
        Ok(())
    }
}

fn error_of(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> RequestError {
    match error {
        RaftError::Fatal(_) => RequestError::Stopped,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::EmptyMembership(_),
        )) => RequestError::Membership(MembershipError::NotEnoughStarted),
        // A change may take two entries, and the first one may be in the log.
        RaftError::APIError(_) => RequestError::LeaderChanged,
    }
}

/// The second configuration of a joint membership, without the voters that only the first has.
fn after_joint(joint: &MembershipConfig) -> MembershipConfig {
    let voters = joint.get_joint_config().last().cloned().unwrap_or_default();
    let stays = |id| voters.contains(&id) || joint.voter_ids().all(|it| it != id);
    with_voters(joint, vec![voters.clone()], stays)
}

fn with_voters(
    membership: &MembershipConfig,
    configurations: Vec<BTreeSet<u64>>,
    stays: impl Fn(u64) -> bool,
) -> MembershipConfig {
    let members = membership.nodes().filter(|(id, _)| stays(**id));
    let members = BTreeMap::from_iter(members.map(|(id, peer)| (*id, peer.clone())));
    Membership::new(configurations, members).expect("only members are promoted")
}

/// Whether the leader has work left on this membership: it is joint, or a joining voter awaits promotion.
pub fn is_unfinished(membership: &MembershipConfig) -> bool {
    MembershipStep::unfinished(membership).is_some() || joining_voters(membership).next().is_some()
}

/// The learners that become voters when they have caught up.
pub fn joining_voters(membership: &MembershipConfig) -> impl Iterator<Item = u64> {
    let added_as_voter = |id: &u64| {
        membership
            .get_node(id)
            .is_some_and(|peer| peer.added_as_voter)
    };
    membership.non_write_voter_ids().filter(added_as_voter)
}
