//! Builds the state that clients see, and publishes it whenever it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::Member;
use super::context::Context;
use super::membership::member_discovery::MemberDiscovery;
use crate::api::command::MemberAttributes;
use crate::api::condition::Condition;
use crate::api::response::MemberInfo;
use crate::api::trouble::Trouble;
use crate::member::Output;
use crate::mvcc::leases::Leases;
use crate::mvcc::store::LEASE_QUOTA_BYTES;
use crate::raft::membership::{MembershipConfig, learners};
use crate::raft::metrics::RaftStatus;
use crate::raft::types::StoredMembership;
use crate::state::StateView;
use crate::state::published::Published;

/// The published facts that do not come from the keys.
#[derive(PartialEq, Eq)]
struct Status {
    applied: u64,
    committed: u64,
    term: u64,
    leader: Option<u64>,
    reads_need_no_quorum: bool,
    condition: Condition,
    wal_stalled_for: Option<Duration>,
    trouble: Option<Trouble>,
    released_bytes_min: u64,
}

impl Status {
    /// The facts that come from raft and the membership.
    fn new(
        cx: &Context,
        raft: &RaftStatus,
        leader: Option<u64>,
        condition: Condition,
        discovery: &MemberDiscovery,
    ) -> Self {
        let state_machine = cx.state_machine.borrow();
        let applied = state_machine.applied().unwrap_or(0);
        let is_alone =
            |it: &StoredMembership| it.membership().nodes().map(|(id, _)| *id).eq([cx.id]);
        let is_unlisted = || {
            let newest = &raft.membership;
            newest.log_id().is_some() && newest.membership().get_node(&cx.id).is_none()
        };
        Self {
            applied,
            committed: raft.committed.max(applied),
            term: raft.term,
            leader,
            // A learner may apply an entry, and answer its client, while apply waits on this member.
            reads_need_no_quorum: is_alone(&raft.membership)
                && is_alone(&state_machine.membership)
                && leader == Some(cx.id)
                && state_machine.has_applied_term(raft.term)
                && !condition.is_corrupt(),
            condition: Condition {
                may_be_removed: leader.is_none() && (discovery.may_be_removed() || is_unlisted()),
                ..condition
            },
            wal_stalled_for: None,
            trouble: None,
            released_bytes_min: 0,
        }
    }

    fn assert_follows(&self, old: &Published) {
        assert!(
            self.applied >= old.applied,
            "clients never see the applied index go back"
        );
        assert!(self.term >= old.term, "clients never see the term go back");
    }

    fn of(published: &Published) -> Self {
        Self {
            applied: published.applied,
            committed: published.committed,
            term: published.term,
            leader: published.leader,
            reads_need_no_quorum: published.reads_need_no_quorum,
            condition: published.condition,
            wal_stalled_for: published.wal_stalled_for,
            trouble: published.trouble,
            released_bytes_min: published.released_bytes_min,
        }
    }
}

impl Member {
    /// Publishes a new view if anything has changed. `raft` is the newest status of raft, and `leader` the leader that this
    /// member is in contact with.
    pub(super) fn publish(&mut self, raft: &RaftStatus, leader: Option<u64>) {
        let logins = std::mem::take(&mut self.cx.state_machine.borrow_mut().logins);
        for (index, login) in logins {
            self.cx.output(Output::Login { index, login });
        }
        let (condition, state_machine) = (self.condition(), self.cx.state_machine.borrow());
        let discovery = &mut self.membership.member_discovery;
        let status = Status {
            wal_stalled_for: self.storage.wal_stall.stalled_for(self.cx.now),
            trouble: self.health.drop_out.trouble(),
            released_bytes_min: self.storage.eviction.released_bytes_min,
            ..Status::new(&self.cx, raft, leader, condition, discovery)
        };
        let (kv, old) = (state_machine.state.kv(), &self.cx.published);
        let has_new_revision = kv.compact_revision() != old.view.compact_revision()
            || kv.revision() != old.view.revision();
        // Background compaction lowers the size.
        let bytes_in_use = kv.bytes_in_use() + LEASE_QUOTA_BYTES * kv.leases().len() as u64;
        let has_compacted =
            !self.storage.background_compaction.is_running() && bytes_in_use != old.bytes_in_use;
        let has_discovered = discovery.take_changed(status.applied);
        let has_moved = kv.view.moves != old.view.moves;
        let is_same = !has_moved && !has_new_revision && !has_compacted && !has_discovered;
        if is_same && status == Status::of(old) {
            return;
        }
        status.assert_follows(old);
        self.cx.assert_quorum();
        let view = state_machine.state.view();
        let (members, committed_members) = list_memberships(&self.cx, raft, &view, discovery);
        let published = Published {
            view: view.kv,
            leases: match view.auth.is_enabled() {
                true => view.leases,
                false => Leases::default(),
            },
            auth: view.auth,
            cluster: view.cluster,
            quotas: view.quotas,
            prefix_sizes: kv.prefix_sizes().clone(),
            removed_bytes: kv.removed_bytes(),
            resident_value_bytes: kv.resident_value_bytes(),
            bytes_in_use,
            usage: state_machine.state.usage(),
            limits: state_machine.state.limits(),
            applied: status.applied,
            committed: status.committed,
            term: status.term,
            leader: status.leader,
            reads_need_no_quorum: status.reads_need_no_quorum,
            condition: status.condition,
            wal_stalled_for: status.wal_stalled_for,
            trouble: status.trouble,
            released_bytes_min: status.released_bytes_min,
            members,
            committed_members,
            compactions: Arc::clone(kv.compactions()),
        };
        drop(state_machine);
        self.cx.published = published.clone();
        self.cx.output(Output::Publish(Arc::new(published)));
    }
}

/// The newest and the committed members.
fn list_memberships(
    cx: &Context,
    raft: &RaftStatus,
    view: &StateView,
    discovery: &MemberDiscovery,
) -> (Arc<[MemberInfo]>, Arc<[MemberInfo]>) {
    let (applied, old) = (&cx.state_machine.borrow().membership, &cx.published);
    let list = |it: &StoredMembership| list_members(it.membership(), &view.members);
    let mut newest = list(&raft.membership);
    let is_complete = !add_discovered(discovery, &mut newest, &view.removed);
    let members = same_or_new(&old.members, newest);
    let committed = match applied.log_id() {
        // Almost always: the newest membership is applied.
        at @ Some(_) if at == raft.membership.log_id() && is_complete => Arc::clone(&members),
        Some(_) => same_or_new(&old.committed_members, list(applied)),
        None if is_initial(&raft.membership) && is_complete => Arc::clone(&members),
        None => same_or_new(&old.committed_members, Vec::new()),
    };
    (members, committed)
}

/// Adds the members and the peer URLs that others have named and the log does not list. Returns whether there are any.
fn add_discovered(
    discovery: &MemberDiscovery,
    members: &mut Vec<MemberInfo>,
    removed: &BTreeSet<u64>,
) -> bool {
    let listed = members.len();
    for (id, urls) in discovery.discovered() {
        // The discovery forgets a removed member only later in this step.
        if !removed.contains(id) && members.iter().all(|member| member.id != *id) {
            members.push(MemberInfo::unstarted(*id, urls.clone()));
        }
    }
    let mut has_added = members.len() > listed;
    for member in members.iter_mut() {
        if let Some(urls) = discovery.newer_urls(member.id) {
            member.peer_urls.clone_from(urls);
            has_added = true;
        }
    }
    members.sort_unstable_by_key(|member| member.id);
    has_added
}

/// Whether this is the initial membership of a cluster, which needs no agreement.
fn is_initial(membership: &StoredMembership) -> bool {
    membership.log_id().is_some_and(|at| at.index() == 0)
}

/// Returns the old list if the new one is equal, so that a reader can compare the pointers.
fn same_or_new(old: &Arc<[MemberInfo]>, new: Vec<MemberInfo>) -> Arc<[MemberInfo]> {
    match *new == **old {
        true => Arc::clone(old),
        false => new.into(),
    }
}

/// Lists the members with their published attributes, sorted by id.
pub(super) fn list_members(
    membership: &MembershipConfig,
    published: &BTreeMap<u64, MemberAttributes>,
) -> Vec<MemberInfo> {
    membership
        .nodes()
        .map(|(id, peer)| {
            let attributes = published.get(id);
            MemberInfo {
                id: *id,
                name: attributes.map(|a| a.name.clone()).unwrap_or_default(),
                peer_urls: peer.urls.clone(),
                client_urls: attributes
                    .map(|a| a.client_urls.clone())
                    .unwrap_or_default(),
                is_learner: learners(membership).any(|learner| learner == *id),
            }
        })
        .collect()
}
