//! Member discovery: learns from peers who the members are, and whether this member was removed, when the local log is
//! out of date.
//!
//! Only messages from members are processed. The core trusts the member id that a sender claims. An unknown sender may
//! be a member that the local log does not list yet, so this member asks the known members for the member list. It also
//! asks while there is no leader, because it may have been removed, and in an idle cluster nobody would tell it.
//!
//! All known members may have been replaced while this member was down. If none of them has sent anything for a long
//! time, the unknown senders are asked too, unless no entry can have been committed without this member. This adds no
//! risk, since an attacker could just as well claim the id of a known member.
//!
//! A member learns that it was removed from its own log, or from a majority of the other voters that it last knew, each
//! in its own reply. If there were two other voters, one reply is enough. With fewer replies it keeps asking. Meanwhile
//! it rejects clients whenever there is no leader, because its state may be stale.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::api::history::Address;
use crate::member::context::Context;
use crate::member::kept::Kept;
use crate::quorum::majority;
use crate::raft::message::Body;
use crate::raft::metrics;
use crate::raft::network::{Reply, Request};
use crate::raft::rpc::notify_removed;
use crate::raft::types::StoredMembership;

/// Members with their peer URLs.
type NamedMembers = Vec<(u64, Vec<String>)>;

/// The number of unknown senders and of discovered members that are kept. No real cluster has so many.
const UNKNOWN_MAX: usize = 64;

/// Election timeouts without a message from any known member after which unknown senders are asked. A reply may take as long.
const ELECTION_TIMEOUTS: u32 = 4;

/// What this member has learned from others about the membership.
pub(crate) struct MemberDiscovery {
    /// Members that the own log may not list yet, with their peer URLs. The operator names the first ones, others the rest.
    discovered: BTreeMap<u64, Vec<String>>,
    /// The peer URLs that a member further ahead has for listed members, if they differ, and the index that it has applied. A
    /// leader that has moved is refused until its new URLs are known.
    newer_urls: (u64, BTreeMap<u64, Vec<String>>),
    /// Whether `discovered` or `newer_urls` has changed since the last published view.
    has_changed: bool,
    /// The members that say that this one was removed.
    removed_by: BTreeSet<u64>,
    /// The removed members that the leader has already notified.
    notified: Arc<BTreeSet<u64>>,
    /// The unknown senders since the last request.
    unknown_senders: BTreeSet<u64>,
    /// A removal notice has arrived: ask soon.
    is_requested: bool,
    last_request: Option<Duration>,
    /// The calls that may still be answered, and when they were made.
    calls: VecDeque<(Duration, u64)>,
    leaderless_since: Option<Duration>,
    /// The time of the last message from a known member, or of the start.
    last_message: Duration,
}

impl MemberDiscovery {
    /// `removed` holds the ids of the members that the local log lists as removed.
    pub(crate) fn new(cx: &Context, removed: &Arc<BTreeSet<u64>>) -> Self {
        let known = cx.config.known_members.iter();
        let others = known.filter(|(id, _)| **id != cx.id);
        Self {
            discovered: others.map(|(id, urls)| (*id, urls.clone())).collect(),
            newer_urls: Default::default(),
            has_changed: false,
            removed_by: BTreeSet::new(),
            notified: Arc::clone(removed),
            unknown_senders: BTreeSet::new(),
            is_requested: false,
            last_request: None,
            calls: VecDeque::new(),
            leaderless_since: None,
            last_message: cx.now,
        }
    }

    // Messages.

    /// Records that a known member has sent a message.
    pub(crate) fn handle_member_message(&mut self, cx: &Context) {
        self.last_message = cx.now;
    }

    /// Records a message from a sender that is neither a known nor a removed member.
    pub(crate) fn handle_unknown_sender(&mut self, id: u64) {
        if self.unknown_senders.len() < UNKNOWN_MAX {
            self.unknown_senders.insert(id);
        }
    }

    /// Answers another member's request for the member list with the last applied membership.
    pub(crate) fn handle_members_request(&self, cx: &Context, from: u64, call: u64) {
        let reply = if is_removed(cx, from) {
            Reply::Removed
        } else {
            let state_machine = cx.state_machine.borrow();
            let nodes = state_machine.membership.membership().nodes();
            Reply::Members(nodes.map(|(id, it)| (*id, it.urls.clone())).collect())
        };
        cx.reply(from, call, reply);
    }

    /// Handles a leader's notice that this member was removed. One message is not proof, so the other members are
    /// asked.
    pub(crate) fn handle_removal_notice(&mut self, cx: &Context, from: u64, call: u64) {
        self.is_requested = true;
        cx.reply(from, call, Reply::Acknowledged);
    }

    /// Learns the member list, or of this member's removal, from a peer's reply.
    pub(crate) fn handle_reply(&mut self, cx: &Context, from: u64, reply: &Reply) {
        match reply {
            Reply::Removed => {
                self.removed_by.insert(from);
            }
            Reply::Members(members) => {
                self.removed_by.remove(&from);
                self.handle_members(cx, from, members);
            }
            _ => {}
        }
        if self.knows(cx, from) {
            self.handle_member_message(cx);
        }
    }

    /// Learns the members' peer URLs from a member of the same history that has applied the log up to `applied`.
    pub(crate) fn handle_urls(
        &mut self,
        cx: &Context,
        applied: u64,
        mut urls: BTreeMap<u64, Vec<String>>,
    ) {
        if applied > cx.applied().max(self.newer_urls.0) {
            let newest = cx.newest_membership();
            let listed = |id: &u64| newest.membership().get_node(id);
            urls.retain(|id, urls| listed(id).is_some_and(|it| it.urls != *urls));
            self.has_changed |= urls != self.newer_urls.1;
            self.newer_urls = (applied, urls);
        }
    }

    /// Adds the per-member state of this protocol to `kept`.
    pub(crate) fn list_kept(&self, kept: &mut Kept) {
        kept.add("the URLs", self.discovered.keys().copied());
        kept.add("a removal notice", self.removed_by.iter().copied());
    }

    /// The list of an unknown sender counts only if it contains both the sender and this member.
    fn handle_members(&mut self, cx: &Context, from: u64, members: &NamedMembers) {
        let lists = |id: u64| members.iter().any(|(listed, _)| *listed == id);
        if !(self.knows(cx, from) || lists(from) && lists(cx.id)) {
            return;
        }
        for (id, urls) in members {
            let has_room = self.discovered.len() < UNKNOWN_MAX;
            if *id != cx.id && has_room && !is_removed(cx, *id) && !self.is_listed(cx, *id) {
                self.discovered.insert(*id, urls.clone());
                self.has_changed = true;
            }
        }
    }

    // Steps.

    /// Asks for the member list if it is time. Returns whether it has sent a request.
    pub(crate) fn poll(&mut self, cx: &Context) -> bool {
        self.forget_late_calls(cx);
        let since = self.leaderless_since.unwrap_or(cx.now);
        self.leaderless_since = cx.leader().is_none().then_some(since);
        if self.deadline(cx).is_none_or(|at| at > cx.now) {
            return false;
        }
        let mut receivers = self.known_members(cx);
        if self.is_cut_off(cx) {
            receivers.extend(&self.unknown_senders);
        }
        receivers.remove(&cx.id);
        self.unknown_senders.clear();
        self.is_requested = false;
        self.last_request = Some(cx.now);
        let mut outbox = cx.outbox.borrow_mut();
        for to in &receivers {
            let (call, _reply) = outbox.call(*to, Request::ListMembers);
            self.calls.push_back((cx.now, call));
        }
        !receivers.is_empty()
    }

    fn forget_late_calls(&mut self, cx: &Context) {
        let timeout = || cx.config.election_timeout * ELECTION_TIMEOUTS;
        let is_late = |(at, _): &mut (Duration, u64)| *at + timeout() <= cx.now;
        while let Some((_, call)) = self.calls.pop_front_if(is_late) {
            cx.outbox.borrow_mut().forget_call(call);
        }
    }

    /// Forgets members that the log lists as removed. A leader also notifies them. Returns whether it sent a notice.
    pub(crate) fn poll_removed(&mut self, cx: &Context, is_raft_leader: bool) -> bool {
        let removed = Arc::clone(cx.state_machine.borrow().state.removed());
        if Arc::ptr_eq(&removed, &self.notified) {
            return false;
        }
        self.discovered.retain(|id, _| !removed.contains(id));
        let before = std::mem::replace(&mut self.notified, Arc::clone(&removed));
        if !is_raft_leader {
            return false;
        }
        let mut has_sent = false;
        for id in removed.difference(&before).filter(|id| **id != cx.id) {
            let outbox = Rc::clone(&cx.outbox);
            cx.spawn(notify_removed(outbox, *id, cx.config.election_timeout));
            has_sent = true;
        }
        has_sent
    }

    /// When to ask for the member list next.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let timeout = cx.config.election_timeout;
        let after = |pause| self.last_request.map_or(Duration::ZERO, |at| at + pause);
        if self.is_requested || self.may_be_removed() || !self.unknown_senders.is_empty() {
            return Some(after(timeout / 4));
        }
        let since = self.leaderless_since?;
        Some((since + timeout).max(after(timeout)))
    }

    // Answers.

    /// The ids and peer URLs of the members that the local log may not list yet.
    pub(crate) fn discovered(&self) -> impl Iterator<Item = (&u64, &Vec<String>)> {
        self.discovered.iter()
    }

    /// The peer URLs of a listed member, if the local log has older ones.
    pub(crate) fn newer_urls(&self, id: u64) -> Option<&Vec<String>> {
        self.newer_urls.1.get(&id)
    }

    /// Whether members or URLs have been discovered since the last call. The log is applied up to `applied`.
    pub(crate) fn take_changed(&mut self, applied: u64) -> bool {
        if applied >= self.newer_urls.0 {
            self.newer_urls.1.clear();
        }
        std::mem::take(&mut self.has_changed)
    }

    /// Whether `id` is a known member, whose messages are processed. The caller checks for removal separately.
    pub(crate) fn knows(&self, cx: &Context, id: u64) -> bool {
        // Almost always true: the newest membership is published.
        cx.published.members.iter().any(|member| member.id == id) || self.is_listed(cx, id)
    }

    /// Whether at least one member has reported that this member was removed.
    pub(crate) fn may_be_removed(&self) -> bool {
        !self.removed_by.is_empty()
    }

    /// Whether this member was removed. A leader that removes itself hands over first. Replies from peers count only
    /// while there is no leader and no sign of a fork: another history with this cluster's id may have removed this member,
    /// although it has writes which that history lacks.
    pub(crate) fn is_removed(
        &self,
        cx: &Context,
        is_raft_leader: bool,
        may_be_forked: impl Fn() -> bool,
    ) -> bool {
        // A later entry may make it a new cluster.
        let is_forced = || {
            cx.newest_membership()
                .membership()
                .get_node(&cx.id)
                .is_some()
        };
        let by_own_log = is_removed(cx, cx.id) && !is_raft_leader && !is_forced();
        let by_others =
            || cx.leader().is_none() && self.is_removed_by_majority(cx) && !may_be_forked();
        by_own_log || by_others()
    }

    /// Whether a majority of the other voters that this member last knew say that it was removed. One of two is enough: the
    /// other one may be removed as well.
    fn is_removed_by_majority(&self, cx: &Context) -> bool {
        if !self.may_be_removed() {
            return false;
        }
        let newest = cx.newest_membership();
        let voters: BTreeSet<u64> = match newest.log_id() {
            Some(_) => newest.membership().voter_ids().collect(),
            None => cx.config.known_members.keys().copied().collect(),
        };
        if voters.is_empty() {
            // It waits to join, and the operator named no members.
            return true;
        }
        let others = || voters.iter().filter(|id| **id != cx.id);
        let needed = match others().count() {
            2 => 1,
            count => majority(count),
        };
        let agreeing = others().filter(|id| self.removed_by.contains(id));
        agreeing.count() >= needed
    }

    fn is_listed(&self, cx: &Context, id: u64) -> bool {
        let lists = |it: &StoredMembership| it.membership().get_node(&id).is_some();
        let newest = cx.newest_membership();
        // A joining member accepts everybody if the operator named no members.
        let accepts_all = newest.log_id().is_none() && cx.config.known_members.is_empty();
        accepts_all
            || lists(&newest)
            || lists(&cx.state_machine.borrow().membership)
            || self.discovered.contains_key(&id)
    }

    fn known_members(&self, cx: &Context) -> BTreeSet<u64> {
        let newest = cx.newest_membership();
        let nodes = newest.membership().nodes().map(|(id, _)| id);
        nodes.chain(self.discovered.keys()).copied().collect()
    }

    /// Whether no known member has sent anything for long, and the cluster can go on without this member.
    fn is_cut_off(&self, cx: &Context) -> bool {
        let silence = cx.now - self.last_message;
        let voters: Vec<u64> = cx.raft.voter_ids().collect();
        let is_needed = voters.len() <= 2 && voters.contains(&cx.id);
        silence >= cx.config.election_timeout * ELECTION_TIMEOUTS && !is_needed
    }
}

/// Whether the applied log lists member `id` as removed.
pub(crate) fn is_removed(cx: &Context, id: u64) -> bool {
    cx.state_machine.borrow().state.removed().contains(&id)
}

/// Member `id`, if a force has left it behind. It must not be told that it was removed, because its history goes on without
/// this one. It is fenced instead, and keeps its data.
pub(crate) fn left_member(cx: &Context, id: u64) -> Option<Address> {
    let forks = is_removed(cx, id).then(|| cx.state_machine.borrow().state.cluster().forks())?;
    let mut left = forks.into_iter().flat_map(|it| it.left);
    left.find(|it| it.id == id)
}

/// Whether a request must be rejected because its sender was removed. The current leader is exempt, because it hands
/// over before it leaves. If it asks for votes, however, it has been away and has missed its own removal.
pub(crate) fn is_from_removed(cx: &Context, from: u64, body: &Body) -> bool {
    let asks_for_votes = matches!(body, Body::Request(Request::Vote(_) | Request::PreVote(_)));
    let is_leader = metrics::leader(&cx.raft) == Some(from) && !asks_for_votes;
    !is_leader && is_removed(cx, from)
}
