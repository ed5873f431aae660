//! A model of etcd's `--strict-reconfig-check`: a change must leave a quorum of voters that have started and are
//! connected.

use metastore_core::api::error::MembershipError;
use metastore_core::api::membership::MembershipChange::{self, Add, Promote, Remove, Update};
use metastore_core::api::response::MemberInfo;
use metastore_core::member::membership_rules::Contact;

/// Checks a committed step from one member list to the next.
pub(super) fn check_step(before: &[MemberInfo], after: &[MemberInfo]) -> Result<(), String> {
    let (old, new) = (voters(before).count(), voters(after).count());
    // The first entry has no predecessor, and a single voter may always add a second one.
    if old != new
        && (old > 1 || new == 0)
        && !is_majority(
            voters(after).filter(has_started).count() + promoted(before, after),
            new,
        )
    {
        return Err(format!("too few of the voters have started: {after:?}"));
    }
    match after.len() - new {
        0 | 1 => Ok(()),
        learners => Err(format!("there are {learners} learners, but the limit is 1")),
    }
}

/// Whether too few voters have started for a change.
pub(super) fn lacks_started(change: &MembershipChange, members: &[MemberInfo]) -> bool {
    let staying = || voters(members).filter(|it| *change != Remove { id: it.id });
    let (started, all) = (staying().filter(has_started).count(), staying().count());
    match change {
        Add { learner, .. } => !learner && all > 1 && !is_majority(started, all + 1),
        Promote { .. } => !is_majority(started + 1, all + 1),
        Remove { id } => {
            !members.iter().any(|it| it.id == *id && it.is_learner) && !is_majority(started, all)
        }
        Update { .. } => false,
    }
}

/// The verdict of the member that receives a change. `contact` is the state of its connection to each member, which is
/// lasting for itself.
pub(crate) fn check_contacts(
    change: &MembershipChange,
    members: &[MemberInfo],
    contact: impl Fn(u64) -> Contact,
) -> Result<(), MembershipError> {
    let all = voters(members).count();
    let lasting = voters(members)
        .filter(|it| contact(it.id) == Contact::Lasting)
        .count();
    let is_healthy = match change {
        Update { .. } | Promote { .. } => true,
        _ if lacks_started(change, members) => return Err(MembershipError::NotEnoughStarted),
        Add { .. } => all <= 1 || is_majority(lasting, all + 1),
        Remove { id }
            if contact(*id) == Contact::None || voters(members).all(|it| it.id != *id) =>
        {
            true
        }
        Remove { .. } => is_majority(lasting.saturating_sub(1), all - 1),
    };
    is_healthy.then_some(()).ok_or(MembershipError::Unhealthy)
}

/// The learners that this step promotes before they have published their name. They have caught up, so they run.
fn promoted(before: &[MemberInfo], after: &[MemberInfo]) -> usize {
    let was_learner = |id| before.iter().any(|it| it.id == id && it.is_learner);
    voters(after)
        .filter(|it| !has_started(it) && was_learner(it.id))
        .count()
}

fn voters(members: &[MemberInfo]) -> impl Iterator<Item = &MemberInfo> {
    members.iter().filter(|it| !it.is_learner)
}

fn has_started(member: &&MemberInfo) -> bool {
    !member.name.is_empty()
}

fn is_majority(some: usize, all: usize) -> bool {
    2 * some > all
}
