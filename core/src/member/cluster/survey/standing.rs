//! Describes a running member to others.

use crate::api::history::{Address, History};
use crate::api::standing::Standing;
use crate::member::context::Context;
use crate::raft::lineage;

/// One revision may delete millions of keys.
const CHECKSUM_RECORDS_MAX: usize = 16;

/// Two histories can end with the same writes, such as the heartbeats of one client.
const CHECKSUM_REVISIONS_MAX: usize = 256;

/// The member's own [`MemberList`](crate::api::join::MemberList). It is empty without `--initial-cluster-state auto`.
pub(super) fn own_list(cx: &Context) -> &str {
    let attributes = cx.config.attributes.as_ref();
    attributes.map_or("", |it| &it.member_list)
}

/// The [checksums](Standing::callers_checksums) from `newest` downwards. There are none if it is compacted or yet to come.
pub(super) fn checksums_of(cx: &Context, newest: i64) -> Vec<u32> {
    let data = cx.state_machine.borrow();
    let (view, settings) = (data.state.kv().view(), data.settings_hash());
    let checksum = |revision| {
        let records = view.records(view.readable(revision).ok()?);
        let first = records.iter().take(CHECKSUM_RECORDS_MAX);
        // The first revision is that of the empty store.
        (revision == 1 || !records.is_empty())
            .then(|| first.fold(settings, |crc, it| it.append_to_crc(crc)))
    };
    let revisions = (1..=newest).rev().take(CHECKSUM_REVISIONS_MAX);
    revisions.map_while(checksum).collect()
}

pub(super) fn standing(cx: &Context, has_yielded: bool) -> Standing {
    let (data, published) = (cx.state_machine.borrow(), &cx.published);
    let cluster = data.state.cluster();
    let tail = lineage::unapplied(&cx.log, &data);
    // A new member replays the log from before any fork, up to its own addition.
    let is_current = data.membership.membership().get_node(&cx.id).is_some() && !tail.has_fork;
    let name = cx.config.attributes.as_ref().map_or("", |it| &it.name);
    let members = published.committed_members.iter().map(|it| Address {
        id: it.id,
        name: it.name.clone(),
        peer_urls: it.peer_urls.clone(),
    });
    let learners = published
        .committed_members
        .iter()
        .filter(|it| it.is_learner);
    let applied_ids = data.membership.membership().nodes().map(|it| *it.0);
    let is_published = applied_ids.eq(published.committed_members.iter().map(|it| it.id));
    let membership = data.membership.log_id().filter(|_| is_published);
    Standing {
        member: Address {
            id: cx.id,
            name: name.to_owned(),
            peer_urls: cx.config.survey.peer_urls.clone(),
        },
        history: History {
            cluster_id: cx.config.survey.cluster_id,
            id: if is_current { cluster.history_id } else { 0 },
        },
        forks: cluster.forks(),
        removed: data.state.removed().iter().copied().collect(),
        unapplied_removals: tail.removals,
        members: members.collect(),
        learners: learners.map(|it| it.id).collect(),
        list: match &*cluster.desired_list {
            "" => own_list(cx).to_owned(),
            desired => desired.to_owned(),
        },
        has_leader: published.leader.is_some(),
        confirmed_reads: 0,
        has_yielded,
        forces_from: None,
        contested_revision: None,
        callers_checksums: Vec::new(),
        last_write: tail.last_write,
        revision: data.state.kv().revision(),
        applied: published.applied,
        membership_index: membership.map_or(0, |it| it.index()),
    }
}
