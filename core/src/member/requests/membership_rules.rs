//! The rules for membership changes. The leader checks them before it proposes a change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::api::error::MembershipError;
use crate::api::membership::MembershipChange;
use crate::api::response::MemberInfo;
use crate::quorum::majority;

/// The configured rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The maximum number of learners.
    pub(crate) learners_max: usize,
    /// Whether changes that endanger the quorum are rejected.
    pub(crate) strict: bool,
}

/// What the leader knows of the cluster.
#[derive(Clone, Copy)]
pub(crate) struct ClusterStatus<'a> {
    /// All members, sorted by id. A joining voter is listed as a voter even before it has caught up.
    pub(crate) members: &'a [MemberInfo],
    /// The members that vote in raft. This excludes joining voters that are still catching up.
    pub(crate) voting: &'a BTreeSet<u64>,
    /// The ids of all removed members.
    pub(crate) removed: &'a BTreeSet<u64>,
    /// The last log index that each member is known to hold, including the leader.
    pub(crate) matched: &'a BTreeMap<u64, u64>,
    /// The members that are connected to the leader, including itself.
    pub(crate) active: &'a BTreeSet<u64>,
    pub(crate) leader: u64,
}

impl ClusterStatus<'_> {
    fn member(&self, id: u64) -> Result<&MemberInfo, MembershipError> {
        let found = self.members.iter().find(|member| member.id == id);
        found.ok_or(MembershipError::NotFound)
    }

    fn voters(&self) -> impl Iterator<Item = &MemberInfo> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Whether member `id` has replicated at least 90% of the leader's log.
    pub(crate) fn in_sync(&self, id: u64) -> bool {
        let matched = |id| u128::from(self.matched.get(&id).copied().unwrap_or_default());
        matched(id) * 10 >= matched(self.leader) * 9
    }

    fn url_is_taken(&self, id: u64, urls: &[String]) -> bool {
        let mut others = self.members.iter().filter(|member| member.id != id);
        others.any(|other| urls.iter().any(|url| other.peer_urls.contains(url)))
    }
}

/// Checks whether a change may be proposed now.
pub(crate) fn check(
    change: &MembershipChange,
    cluster: &ClusterStatus<'_>,
    rules: Rules,
) -> Result<(), MembershipError> {
    match change {
        MembershipChange::Add {
            id,
            peer_urls,
            learner,
        } => {
            if rules.strict {
                may_add(cluster, *learner)?;
            }
            if cluster.removed.contains(id) {
                return Err(MembershipError::NotFound);
            }
            if cluster.member(*id).is_ok() {
                return Err(MembershipError::IdExists);
            }
            if cluster.url_is_taken(*id, peer_urls) {
                return Err(MembershipError::UrlExists);
            }
            let learners = cluster.members.iter().filter(|member| member.is_learner);
            if *learner && learners.count() >= rules.learners_max {
                return Err(MembershipError::TooManyLearners);
            }
            Ok(())
        }
        MembershipChange::Remove { id } => {
            let member = cluster.member(*id);
            if rules.strict && !member.is_ok_and(|member| member.is_learner) {
                may_remove(cluster, *id)?;
            }
            member.map(|_| ())
        }
        MembershipChange::Update { id, peer_urls } => {
            cluster.member(*id)?;
            if cluster.url_is_taken(*id, peer_urls) {
                return Err(MembershipError::UrlExists);
            }
            Ok(())
        }
        MembershipChange::Promote { id } => {
            let member = cluster.member(*id)?;
            if !cluster.in_sync(*id) {
                return Err(MembershipError::NotInSync);
            }
            let voters = cluster.voters().count();
            if rules.strict && started(cluster.voters()) + 1 < majority(voters + 1) {
                return Err(MembershipError::NotEnoughStarted);
            }
            match member.is_learner {
                true => Ok(()),
                false => Err(MembershipError::NotLearner),
            }
        }
    }
}

/// The state of the connection from the member that received a request to one of its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// Not connected.
    None,
    /// Connected for less than [`HEALTHY_AFTER`].
    Fresh,
    /// Connected for at least [`HEALTHY_AFTER`].
    Lasting,
}

/// How long members have to be connected before they count as healthy.
pub const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// Checks a change on the member that received it, before the leader is involved, so that the client gets an error
/// immediately if no quorum is reachable. `own` is this member's id, and `contact` returns the state of its connection
/// to a peer.
///
/// # Errors
/// If the change would endanger the quorum.
pub fn check_contacts(
    change: &MembershipChange,
    members: &[MemberInfo],
    own: u64,
    contact: impl Fn(u64) -> Contact,
) -> Result<(), MembershipError> {
    let voters = || members.iter().filter(|member| !member.is_learner);
    let is_lasting = |id: u64| id == own || contact(id) == Contact::Lasting;
    let lasting = voters().filter(|voter| is_lasting(voter.id)).count();
    match change {
        MembershipChange::Add { learner, .. } => {
            let needed = match voters().count() {
                0 | 1 => return Ok(()),
                voters => majority(voters + 1),
            };
            if !learner && started(voters()) < needed {
                return Err(MembershipError::NotEnoughStarted);
            }
            healthy(lasting >= needed)
        }
        MembershipChange::Remove { id } => {
            if members.iter().any(|it| it.id == *id && it.is_learner) {
                return Ok(());
            }
            let rest = || voters().filter(|voter| voter.id != *id);
            let needed = majority(rest().count());
            if started(rest()) < needed {
                return Err(MembershipError::NotEnoughStarted);
            }
            // A removed member may still be connected, but the quorum does not depend on it.
            let is_member = members.iter().any(|it| it.id == *id);
            let is_gone = !is_member || *id != own && contact(*id) == Contact::None;
            healthy(is_gone || lasting > needed)
        }
        MembershipChange::Update { .. } | MembershipChange::Promote { .. } => Ok(()),
    }
}

fn healthy(is_healthy: bool) -> Result<(), MembershipError> {
    match is_healthy {
        true => Ok(()),
        false => Err(MembershipError::Unhealthy),
    }
}

/// Whether an allowed change has to wait until a joining voter has caught up.
///
/// A removal needs a quorum of the remaining raft voters. If too few of them are active, raft can neither finish nor
/// undo the removal. [`check`] has already established that there are enough once the joining member votes.
pub(crate) fn must_wait(change: &MembershipChange, cluster: &ClusterStatus<'_>) -> bool {
    let MembershipChange::Remove { id } = change else {
        return false;
    };
    let rest = || cluster.voting.iter().filter(|voter| *voter != id);
    let active = rest()
        .filter(|voter| cluster.active.contains(voter))
        .count();
    let mut voters = cluster.voters();
    let added_as_voter =
        |it: &MemberInfo| !cluster.voting.contains(&it.id) && cluster.active.contains(&it.id);
    cluster.voting.contains(id) && active < majority(rest().count()) && voters.any(added_as_voter)
}

/// A quorum must remain even if the new member never starts. A cluster of one may always grow.
fn may_add(cluster: &ClusterStatus<'_>, learner: bool) -> Result<(), MembershipError> {
    let voters = cluster.voters().count();
    if voters <= 1 {
        return Ok(());
    }
    if !learner && started(cluster.voters()) < majority(voters + 1) {
        return Err(MembershipError::NotEnoughStarted);
    }
    let active = cluster.voters().filter(|v| cluster.active.contains(&v.id));
    if active.count() < majority(voters + 1) {
        return Err(MembershipError::Unhealthy);
    }
    Ok(())
}

/// A quorum of the remaining voters must have started. It must also be active, unless the removed member is not.
fn may_remove(cluster: &ClusterStatus<'_>, id: u64) -> Result<(), MembershipError> {
    let rest = || cluster.voters().filter(|voter| voter.id != id);
    let needed = majority(rest().count());
    if started(rest()) < needed {
        return Err(MembershipError::NotEnoughStarted);
    }
    let active = rest().filter(|voter| cluster.active.contains(&voter.id));
    let is_active_member = cluster.member(id).is_ok() && cluster.active.contains(&id);
    if is_active_member && active.count() < needed {
        return Err(MembershipError::Unhealthy);
    }
    Ok(())
}

/// Counts the members that have started once. Those have published their name.
fn started<'a>(members: impl Iterator<Item = &'a MemberInfo>) -> usize {
    members.filter(|member| !member.name.is_empty()).count()
}

#[cfg(test)]
mod tests;
