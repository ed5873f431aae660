//! Describes a running member to others.

use crate::api::history::{Address, History};
use crate::api::join::MemberList;
use crate::api::standing::Standing;
use crate::member::context::Context;
use crate::raft::lineage;

/// The member's own list. It is empty without `--initial-cluster-state auto`.
pub(crate) fn own_list(cx: &Context) -> MemberList<'_> {
    let attributes = cx.config.attributes.as_ref();
    MemberList(attributes.map_or("", |it| &it.member_list))
}

/// Replaces that list, which the member then publishes.
pub(crate) fn set_own_list(cx: &mut Context, list: String) {
    if let Some(attributes) = &mut cx.config.attributes {
        attributes.member_list = list;
    }
}

/// Whether the member is in the state `auto`.
pub(crate) fn is_managed(cx: &Context) -> bool {
    !own_list(cx).0.is_empty()
}

/// See [`Condition::awaits_majority`](crate::api::condition::Condition::awaits_majority).
pub(crate) fn awaits_majority(cx: &Context) -> bool {
    // A new member replays the log from before its cluster had a majority, up to its own addition.
    let is_member = || (cx.published.committed_members.iter()).any(|it| it.id == cx.id);
    !cx.published.cluster.has_had_majority && is_managed(cx) && is_member()
}

/// What this member says about itself in its questions and answers.
pub(crate) fn standing(cx: &Context) -> Standing {
    let (data, published) = (cx.state_machine.borrow(), &cx.published);
    // The state may be from before a fork until the member has replayed its log.
    let is_current = data.membership.membership().get_node(&cx.id).is_some()
        && !lineage::has_unapplied_fork(&cx.log, &data);
    let name = cx.config.attributes.as_ref().map_or("", |it| &it.name);
    // The view also has the members that peers have named. With those, an old volume would seem to have the later membership.
    let newest = cx.newest_membership();
    let is_logged = |id| newest.log_id().is_none() || newest.membership().get_node(&id).is_some();
    let members = published.members.iter().filter(|it| is_logged(it.id));
    let followers = cx.is_leader().then(|| cx.followers().active);
    Standing {
        member: Address {
            id: cx.id,
            name: name.to_owned(),
            peer_urls: cx.config.survey.peer_urls.clone(),
        },
        history: History {
            cluster_id: cx.config.survey.cluster_id,
            id: if is_current {
                published.cluster.history_id
            } else {
                0
            },
        },
        forks: published.cluster.forks(),
        members: members.cloned().collect(),
        removed: data.state.removed().iter().copied().collect(),
        membership_index: newest.log_id().map_or(0, |it| it.index()),
        list: match &*published.cluster.desired_list {
            "" => own_list(cx).0.to_owned(),
            desired => desired.to_owned(),
        },
        leader: published.leader,
        followers: followers.into_iter().flatten().collect(),
        is_fenced: published.condition.is_fenced,
        awaits_majority: awaits_majority(cx),
        applied: published.applied,
    }
}
