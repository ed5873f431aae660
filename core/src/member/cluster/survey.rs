//! The survey of a running member: it keeps asking the addresses that it knows who is there, and acts on the answers.
//!
//! The addresses are those on its lists, those of the members, and those that a force has left. A member that follows the same
//! leader is in the same history, so it is not asked, and a healthy cluster sends nothing. [`crate::survey`] has the rules.
//!
//! Only an answer is evidence. An incoming call merely makes this member ask the caller's address sooner.
//!
//! A member that yields leaves raft and refuses all clients, but it keeps asking and answering.

mod actions;
mod refusals;
mod standing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::refusals::Refusals;
use self::standing::{checksums_of, own_list, standing};
use crate::api::command::NewHistory;
use crate::api::history::Fork;
use crate::api::join::{Answer, ClusterDescription, JoinVerdict, MemberList, Question};
use crate::api::standing::{Findings, Rival, Standing, Yielded};
use crate::member::Output;
use crate::member::context::Context;
use crate::survey::{
    Precedence, forced_member, has_majority, is_left_behind, may_rejoin, must_yield,
};

/// The members that a force has left may be gone for good. A cluster that has grown again asks them once in this many rounds.
const LEFT_ROUNDS: u64 = 4;

/// The rounds for which an answer or a call is remembered.
const MEMORY_ROUNDS: u64 = 10;

/// The rounds for which a starting member that may have to yield waits for answers.
const SETTLE_ROUNDS: u64 = 2;

/// The callers of other histories that are reported.
const CALLERS_MAX: usize = 8;

/// The rounds of questions, and what they have found.
pub(crate) struct Survey {
    /// The number of the last round, and when it began. A round lasts an election timeout.
    round: u64,
    began: Option<Duration>,
    /// The members of other histories by URL, each with the round in which it answered.
    rivals: BTreeMap<String, (u64, Standing)>,
    /// The URLs of those that have the better claim, each with the time and the [`Standing::confirmed_reads`] of the first
    /// answer that showed it.
    outranked: BTreeMap<String, (Duration, u64)>,
    /// The callers of other histories that list this member or once did, each with the round of its call, and whether it
    /// serves under this cluster's id. Relatives that have answered only at an address which a force has left count as callers.
    callers: Vec<(u64, Rival, bool)>,
    /// URLs from which another history claims to call.
    hinted: BTreeSet<String>,
    /// The URLs of the first round that have neither answered nor failed.
    awaited: BTreeSet<String>,
    /// See [`Standing::contested_revision`].
    contested_revision: Option<i64>,
    /// The members that this history has removed or is removing, as another member has answered.
    missed_removals: BTreeSet<u64>,
    refusals: Refusals,
    /// Whether the membership has other URLs for this member than it advertises, so that it may be a copy.
    is_elsewhere: bool,
    /// The URL at which its original has answered, with the round.
    original: Option<(u64, String)>,
    yielded: Option<Yielded>,
    findings: Arc<Findings>,
}

/// What an answer requires of the member.
enum Action {
    Yield(Yielded),
    /// Take back the yield.
    Resume,
    /// Give up the member id, and join the cluster with this id.
    Retire(u64),
    /// A member of the same history has applied the log up to this index, and has these peer URLs for the members.
    Learn(u64, BTreeMap<u64, Vec<String>>),
    /// Propose the entry that marks a rollback.
    Propose(NewHistory),
}

impl Survey {
    pub(crate) fn new(cx: &Context) -> Self {
        Self {
            round: 0,
            began: None,
            rivals: BTreeMap::new(),
            outranked: BTreeMap::new(),
            callers: Vec::new(),
            hinted: BTreeSet::new(),
            awaited: BTreeSet::new(),
            contested_revision: None,
            missed_removals: BTreeSet::new(),
            refusals: Refusals::default(),
            is_elsewhere: false,
            original: None,
            yielded: cx.config.survey.yielded.clone(),
            findings: Arc::default(),
        }
    }

    pub(crate) fn has_yielded(&self) -> bool {
        self.yielded.is_some()
    }

    fn standing(&self, cx: &Context) -> Standing {
        Standing {
            contested_revision: self.contested_revision,
            ..standing(cx, self.has_yielded())
        }
    }

    /// Whether another history has this cluster's id. Its members may say that this one was removed, which is not true here.
    fn has_found_fork(&self, cx: &Context) -> bool {
        let mut rivals = self.rivals.values();
        rivals.any(|(_, it)| it.history.cluster_id == cx.config.survey.cluster_id)
    }

    /// Whether this member may announce that it serves. One that may have to yield first waits for the answers, so that it
    /// usually yields without any write of its own.
    pub(crate) fn is_settled(&self) -> bool {
        self.outranked.is_empty() && (self.round > SETTLE_ROUNDS || self.awaited.is_empty())
    }

    /// When to wake for the next round. Heartbeats wake a member often enough, so an idle cluster needs no timer.
    pub(crate) fn deadline(&self, cx: &Context) -> Option<Duration> {
        let has_heartbeats = cx.leader().is_some() && cx.published.committed_members.len() > 1;
        match has_heartbeats && self.hinted.is_empty() {
            true => None,
            false => self.next_round(cx),
        }
    }

    /// When the next round is due. A member that knows no other address has only the first.
    fn next_round(&self, cx: &Context) -> Option<Duration> {
        let (published, interval) = (&cx.published, cx.config.election_timeout);
        let has_addresses = published.members.len() > 1
            || !own_list(cx).is_empty()
            || !published.cluster.desired_list.is_empty()
            || !published.cluster.encoded_forks.is_empty();
        let pause = interval / if self.hinted.is_empty() { 1 } else { 8 };
        let has_findings = !self.callers.is_empty() || !self.rivals.is_empty();
        let is_needed = has_addresses || has_findings || self.is_elsewhere;
        let after = |at| is_needed.then(|| at + pause);
        self.began.map_or(Some(Duration::ZERO), after)
    }

    /// Begins a round if one is due, and returns whether it did.
    fn poll(&mut self, cx: &mut Context) -> bool {
        if self.next_round(cx).is_none_or(|at| at > cx.now) {
            return false;
        }
        (self.round, self.began) = (self.round + 1, Some(cx.now));
        let (round, mut own) = (self.round, self.standing(cx));
        let is_recent = |asked: u64| asked + MEMORY_ROUNDS > round;
        let known = BTreeSet::from_iter(addresses(cx, &own).map(|it| it.1));
        self.rivals
            .retain(|url, (asked, _)| is_recent(*asked) && known.contains(&**url));
        self.outranked
            .retain(|url, _| self.rivals.contains_key(url));
        if !self.rivals.values().any(|it| it.1.has_leader) {
            self.contested_revision = None;
        }
        self.callers.retain(|(called, ..)| is_recent(*called));
        self.original.take_if(|(asked, _)| !is_recent(*asked));
        self.refusals.forget_silent(round);
        let mut members = cx.published.members.iter().filter(|it| it.id == cx.id);
        self.is_elsewhere = !own.member.peer_urls.is_empty()
            && members.any(|it| !it.peer_urls.iter().any(|url| own.is_at(url)));
        let urls = self.urls_to_ask(cx, &own);
        self.hinted.clear();
        if round == 1 && !has_majority(&own) {
            self.awaited.clone_from(&urls);
        }
        if !urls.is_empty() {
            (own.forks, own.removed) = (Vec::new(), Vec::new());
            let question = question(own).into();
            cx.output(Output::Ask {
                round,
                urls,
                question,
            });
        }
        self.report(cx);
        true
    }

    fn urls_to_ask(&self, cx: &Context, own: &Standing) -> BTreeSet<String> {
        // A follower relies on its leader to ask the members that do not follow it.
        let active = cx.is_leader().then(|| cx.followers().active);
        let follows = |id| own.has_leader && active.as_ref().is_none_or(|it| it.contains(&id));
        // The copy of a sole voter has a leader too.
        let is_doubted = |id| match id == cx.id {
            true => self.is_elsewhere && own.voters().count() == 1,
            false => self.refusals.contains(id),
        };
        let members = own.members.iter();
        let following = members.filter(|it| follows(it.id) && !is_doubted(it.id));
        let following = BTreeSet::from_iter(following.flat_map(|it| &it.peer_urls).map(|it| &**it));
        let asks_left = own.members.len() == 1 || self.round % LEFT_ROUNDS == 1;
        let is_due = |url: &&str| {
            self.hinted.contains(*url)
                || self.rivals.contains_key(*url)
                || !following.contains(url) && (asks_left || listed(cx, own).any(|it| it.1 == *url))
        };
        let urls = addresses(cx, own).map(|it| it.1).filter(is_due);
        urls.map(str::to_owned).collect()
    }

    /// Takes note of a caller from another history.
    fn handle_call(&mut self, cx: &Context, own: &Standing, caller: &Standing) {
        // Only a sole voter can change its membership, so it runs on an old volume if the caller has a later one.
        let is_outgrown = cx.is_only_voter() && caller.membership_index > newest_membership(cx);
        if !own.history.differs_from(caller.history) && !is_outgrown {
            return;
        }
        let mut is_known = false;
        for (_, url) in addresses(cx, own).filter(|it| caller.member.is(*it)) {
            is_known = true;
            if !self.rivals.contains_key(url) {
                self.hinted.insert(url.to_owned());
            }
        }
        let lists_this_member = caller.addresses().any(|it| own.member.is(it));
        // A question leaves out the forks, so a forced cluster does not show that it has left this member.
        let is_related = caller.history.cluster_id == own.history.cluster_id;
        if let Some(url) = caller.member.peer_urls.first()
            && (lists_this_member || is_related && caller.has_leader)
            && !is_known
        {
            let serves = lists_this_member && is_related && caller.has_leader;
            self.note_outsider(rival(url, caller), serves);
        }
    }

    /// Reports a member of another history whose word is no evidence.
    fn note_outsider(&mut self, outsider: Rival, serves: bool) {
        self.callers.retain(|it| it.1.url != outsider.url);
        if self.callers.len() < CALLERS_MAX {
            self.callers.push((self.round, outsider, serves));
            self.callers
                .sort_by(|one, other| one.1.url.cmp(&other.1.url));
        }
    }

    /// Judges the answer from `url` to the question of `round`. `None` stands for a call that has failed.
    fn handle_answer(
        &mut self,
        cx: &Context,
        (round, url): (u64, String),
        answer: Option<Answer>,
    ) -> Option<Action> {
        if self.rivals.get(&url).is_some_and(|it| it.0 > round) {
            return None;
        }
        self.rivals.remove(&url);
        self.original.take_if(|it| it.1 == url);
        let was_awaited = self.awaited.remove(&url);
        let Answer::Member {
            cluster,
            verdict,
            standing,
        } = answer?
        else {
            return None;
        };
        let mut own = self.standing(cx);
        own.removed.extend(&self.missed_removals);
        own.removed.extend(&own.unapplied_removals);
        let other = *standing;
        if !addresses(cx, &own).any(|it| it.1 == url && other.member.is(it)) {
            return None;
        }
        self.refusals.handle_answer(&own, &other);
        if !own.history.differs_from(other.history) {
            return self.handle_own_history(cx, (&own, &other), (round, url), (cluster, verdict));
        }
        // The machine of a member that a force has left may since have gone to a drill, or to any other cluster.
        if !is_left_behind(&other, &own) && listed(cx, &own).all(|it| it.1 != url) {
            let is_drill = other.forks.iter().any(|it| it.parent == own.history.id);
            if other.history.cluster_id == own.history.cluster_id {
                self.note_outsider(rival(&url, &other), other.has_leader && !is_drill);
            }
            return None;
        }
        if other.has_leader {
            self.contested_revision.get_or_insert(own.revision);
        }
        // A member that was added and has never started has no name yet, and its machine may still run anything.
        // Only a cluster with nothing to lose takes its word.
        let is_named = addresses(cx, &own).any(|it| it == (&*other.member.name, &*url));
        let is_evidence = is_named || own.is_unused();
        let action = is_evidence
            .then(|| self.judge(cx, &own, (&url, &other)))
            .flatten();
        // One of the two will yield as soon as the other has a leader.
        self.awaited.extend(was_awaited.then(|| url.clone()));
        self.rivals.insert(url, (round, other));
        action
    }

    /// Takes an answer that names this member's own history.
    fn handle_own_history(
        &mut self,
        cx: &Context,
        (own, other): (&Standing, &Standing),
        (round, url): (u64, String),
        (cluster, verdict): (ClusterDescription, JoinVerdict),
    ) -> Option<Action> {
        if other.member.id == cx.id {
            self.original = Some((round, url));
            return None;
        }
        if other.has_yielded || other.history.id == 0 {
            return None;
        }
        let removed = [&other.removed[..], &other.unapplied_removals].concat();
        let resumes = self.handle_removals(own, &removed);
        if own.has_yielded {
            return resumes.then_some(Action::Resume);
        }
        judge_rollback(cx, own, (&url, other)).or_else(|| match verdict {
            JoinVerdict::Removed => retires(cx, own).then_some(Action::Retire(cluster.id)),
            _ => Some(Action::Learn(other.applied, cluster.members)),
        })
    }

    /// Notes the removals that a member of this history knows of. Returns whether they void the force to which this member
    /// has yielded.
    fn handle_removals(&mut self, own: &Standing, removed: &[u64]) -> bool {
        // A member that is catching up cannot tell its history from a forced one, which has removed all that it has left.
        if own.history.id != 0 {
            self.missed_removals.extend(removed);
        }
        let yielded = self.yielded.as_ref().filter(|it| !it.ignores_force);
        yielded.is_some_and(|it| removed.contains(&it.forced_member))
            && !removed.contains(&own.member.id)
    }

    fn judge(
        &mut self,
        cx: &Context,
        own: &Standing,
        (url, other): (&str, &Standing),
    ) -> Option<Action> {
        let first = self.outranked.remove(url);
        let (since, reads) = first.unwrap_or((cx.now, other.confirmed_reads));
        let may_rejoin = || may_rejoin(own, &checksums_of(cx, own.revision), other);
        if own.has_yielded {
            let is_listed = other.addresses().any(|it| own.member.is(it));
            let is_open = is_listed && other.has_leader && !own_list(cx).is_empty();
            let rejoins = is_open && may_rejoin();
            return rejoins.then_some(Action::Retire(other.history.cluster_id));
        }
        // A member that is catching up knows neither the members nor the list of its own cluster.
        let is_member = own.members.iter().any(|it| it.id == cx.id);
        let precedence = must_yield(own, other).filter(|_| is_member)?;
        let wait = match precedence {
            Precedence::Force if cx.is_leader() => Duration::ZERO,
            // Any other member may have missed the removal of the forced one. The others can tell it.
            Precedence::Force => cx.config.election_timeout / 2,
            // Forces and claims can form a cycle among three histories. So the other side first gets the time to yield to a force.
            Precedence::Majority => cx.config.election_timeout * 3 / 2,
        };
        if cx.now < since + wait {
            if since == cx.now && precedence == Precedence::Force {
                let urls = own.members.iter().flat_map(|it| &it.peer_urls);
                self.hinted.extend(urls.cloned());
            }
            self.outranked.insert(url.to_owned(), (since, reads));
            return None;
        }
        // A yield to a cluster without a quorum would leave none that serves.
        if precedence == Precedence::Majority && other.confirmed_reads <= reads {
            return None;
        }
        Some(Action::Yield(Yielded {
            member_id: cx.id,
            to: rival(url, other),
            by_force: precedence == Precedence::Force,
            forced_member: forced_member(own, other).unwrap_or(0),
            // Only the data of a restore or a conversion have the term 0.
            may_have_writes: own.last_write.term > 0 && !may_rejoin(),
            ignores_force: false,
        }))
    }

    fn report(&mut self, cx: &mut Context) {
        let rivals = |has_leader| {
            let found = self.rivals.iter();
            let found = found.filter(move |(_, (_, it))| it.has_leader == has_leader);
            found.map(|(url, (_, it))| rival(url, it))
        };
        let callers = |serves| {
            let found = self.callers.iter().filter(move |it| it.2 == serves);
            found.map(|it| it.1.clone())
        };
        let members = cx.published.members.iter();
        let refused = members.filter(|it| self.refusals.contains(it.id));
        let findings = Findings {
            yielded: self.yielded.clone(),
            serving: rivals(true).chain(callers(true)).collect(),
            stopped: rivals(false).collect(),
            callers: callers(false).collect(),
            refused_leaders: refused.map(|it| it.name.clone()).collect(),
            original: self.original.as_ref().map(|it| it.1.clone()),
        };
        if findings != *self.findings {
            self.findings = findings.into();
            cx.output(Output::Findings(Arc::clone(&self.findings)));
        }
    }
}

/// Looks for proof that a member which names the same history is in another. That happens if old volumes go on from an old
/// membership.
fn judge_rollback(cx: &Context, own: &Standing, (url, other): (&str, &Standing)) -> Option<Action> {
    if own.history.id == 0 || other.membership_index == 0 {
        return None;
    }
    let newest = newest_membership(cx);
    if cx.is_leader() && newest < other.membership_index {
        // Usually this leader has been deposed, and the entry never commits. If it does, its quorum has missed a committed
        // membership, and the new id lets the rules for two histories decide.
        let fork = Fork {
            parent: own.history.id,
            missed_membership: other.membership_index,
            ..Fork::default()
        };
        return Some(Action::Propose(NewHistory {
            id: (cx.config.seed ^ own.history.id.rotate_left(7)).max(1),
            fork: fork.into(),
        }));
    }
    // In one history, a later membership has this member or has removed it.
    let is_unknown = other.membership_index >= newest
        && other.members.iter().all(|it| it.id != cx.id)
        && !other.removed.contains(&cx.id);
    (is_unknown && other.has_leader && !own.has_leader).then(|| {
        Action::Yield(Yielded {
            member_id: cx.id,
            to: rival(url, other),
            by_force: false,
            forced_member: 0,
            may_have_writes: true,
            ignores_force: false,
        })
    })
}

/// Whether this member gives up its id when an answer says that it was removed. The peers in its own log cannot tell it, if all
/// of them were replaced while it was down.
fn retires(cx: &Context, own: &Standing) -> bool {
    !own.has_leader && !own_list(cx).is_empty()
}

/// The index of the newest membership in the log.
fn newest_membership(cx: &Context) -> u64 {
    cx.newest_membership().log_id().map_or(0, |it| it.index())
}

/// The names and peer URLs of all other members that this one knows of.
fn addresses<'a>(cx: &'a Context, own: &'a Standing) -> impl Iterator<Item = (&'a str, &'a str)> {
    let all = listed(cx, own).chain(own.left_addresses());
    all.filter(|it| !own.is_at(it.1))
}

/// The names and peer URLs on this member's lists and in its membership.
fn listed<'a>(cx: &'a Context, own: &'a Standing) -> impl Iterator<Item = (&'a str, &'a str)> {
    own.addresses().chain(MemberList(own_list(cx)).entries())
}

fn question(own: Standing) -> Question {
    Question {
        name: own.member.name.clone(),
        peer_urls: own.member.peer_urls.clone(),
        id: own.member.id,
        standing: Some(own),
        ..Question::default()
    }
}

fn rival(url: &str, standing: &Standing) -> Rival {
    Rival {
        name: standing.member.name.clone(),
        url: url.to_owned(),
        history: standing.history,
    }
}
