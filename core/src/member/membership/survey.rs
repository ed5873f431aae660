//! The survey: a running member keeps asking the addresses that it knows who is there, and reports any other cluster.
//!
//! The addresses are those on its lists, those of its members, and those that a force has left. A member that follows the same
//! leader is not asked, so a healthy cluster sends nothing. Nothing here stops a member; [`super::fence`] decides that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::standing::{is_managed, own_list, standing};
use crate::api::history::History;
use crate::api::join::{Answer, Question};
use crate::api::standing::{Conflict, Rival, Standing};
use crate::member::Output;
use crate::member::context::Context;

/// The members that a force has left may be gone for good. A cluster that has grown again asks them once in this many rounds.
const LEFT_ROUNDS: u64 = 4;

/// The rounds for which an answer or a call is remembered.
const MEMORY_ROUNDS: u64 = 10;

/// An election or a start takes fewer rounds than this, so what it causes is not reported.
const TRANSIENT_ROUNDS: u64 = 3;

/// The removed members that fit into a question.
const REMOVED_MAX: usize = 1024;

/// Anybody can call, so no caller is recorded beyond this many sightings.
const SIGHTINGS_MAX: usize = 16;

/// The rounds of questions, and what they have found.
#[derive(Default)]
pub(crate) struct Survey {
    /// The number of the last round, and when it began. A round lasts an election timeout.
    round: u64,
    began: Option<Duration>,
    /// The members of other clusters, by their peer URLs.
    sightings: BTreeMap<String, Sighting>,
    /// The URLs to ask soon, because another cluster claims to call from them.
    hinted: BTreeSet<String>,
    /// The result of [`may_be_copy`] in the last round. Every step needs it.
    may_be_copy: bool,
}

struct Sighting {
    conflict: Conflict,
    rival: Rival,
    /// The round from which it has been seen without a break, and the last one.
    first_round: u64,
    last_round: u64,
    /// Whether it may only be a leader that has just been deposed, or the successor of this one.
    may_be_transient: bool,
}

impl Survey {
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
        let Some(began) = self.began else {
            return Some(Duration::ZERO);
        };
        let published = &cx.published;
        let is_needed = published.members.len() > 1
            || is_managed(cx)
            || !published.cluster.desired_list.is_empty()
            || !published.cluster.encoded_forks.is_empty()
            || !self.sightings.is_empty()
            || self.may_be_copy;
        let pause = cx.config.election_timeout / if self.hinted.is_empty() { 1 } else { 8 };
        is_needed.then(|| began + pause)
    }

    /// Begins a round if one is due, and returns whether it did. With `asks_all`, even the members that follow are asked.
    pub(crate) fn poll(&mut self, cx: &mut Context, asks_all: bool) -> bool {
        if self.next_round(cx).is_none_or(|at| at > cx.now) {
            return false;
        }
        (self.round, self.began) = (self.round + 1, Some(cx.now));
        let (round, mut own) = (self.round, standing(cx));
        self.sightings
            .retain(|_, it| it.last_round + MEMORY_ROUNDS > round);
        let urls = self.urls_to_ask(cx, &own, asks_all);
        self.hinted.clear();
        self.may_be_copy = may_be_copy(cx);
        if !urls.is_empty() {
            own.forks.clear();
            own.removed.truncate(REMOVED_MAX);
            let question = Question {
                name: own.member.name.clone(),
                peer_urls: own.member.peer_urls.clone(),
                id: own.member.id,
                standing: Some(own),
                ..Question::default()
            };
            cx.output(Output::Ask {
                round,
                urls,
                question: question.into(),
            });
        }
        true
    }

    fn urls_to_ask(&self, cx: &Context, own: &Standing, asks_all: bool) -> BTreeSet<String> {
        let follows = |id| match own.leader {
            // The copy of a sole voter has a leader too.
            _ if asks_all || id == cx.id && cx.is_only_voter() => false,
            // A follower relies on its leader to ask the members that do not follow it.
            Some(leader) => leader != cx.id || own.followers.contains(&id),
            None => false,
        };
        let following = own.members.iter().filter(|it| follows(it.id));
        let following = BTreeSet::from_iter(following.flat_map(|it| &it.peer_urls).map(|it| &**it));
        let asks_left = own.members.len() == 1 || self.round % LEFT_ROUNDS == 1;
        let is_due = |url: &&str| {
            self.hinted.contains(*url)
                || self.sightings.contains_key(*url)
                || !following.contains(url) && (asks_left || is_listed(cx, own, url))
        };
        known_urls(cx, own)
            .filter(is_due)
            .map(str::to_owned)
            .collect()
    }

    /// Takes note of a caller from another cluster. Its word is not verified, so it is asked if its address is known.
    pub(crate) fn handle_call(&mut self, cx: &Context, own: &Standing, caller: &Standing) {
        if !is_other_cluster(own, caller) {
            return;
        }
        let is_known = known_urls(cx, own).any(|url| caller.is_at(url));
        let same_id = own.members.iter().filter(|it| it.id == caller.member.id);
        let urls = same_id.flat_map(|it| &it.peer_urls).map(|it| &**it);
        for url in urls.chain(known_urls(cx, own).filter(|url| caller.is_at(url))) {
            if !self.sightings.contains_key(url) {
                self.hinted.insert(url.to_owned());
            }
        }
        let lists_this_member = caller.lists(&own.member.name, &own.member.peer_urls);
        // A drill serves under this cluster's id too, but does not list this member.
        let is_serving_relative =
            caller.history.cluster_id == own.history.cluster_id && caller.serves();
        let conflict = match (lists_this_member, is_serving_relative) {
            (true, true) => Conflict::SplitBrain,
            (false, false) => return,
            _ => Conflict::Claim,
        };
        if let Some(url) = caller.member.peer_urls.first()
            && !is_known
            && (self.sightings.len() < SIGHTINGS_MAX || self.sightings.contains_key(url))
        {
            self.record(own, self.round, conflict, caller.to_rival(url));
        }
    }

    /// Records who has answered the question of `round` at `url`. `None` stands for a call that has failed.
    pub(crate) fn handle_answer(
        &mut self,
        cx: &Context,
        own: &Standing,
        (round, url): (u64, &str),
        answer: Option<&Answer>,
    ) {
        if (self.sightings.get(url)).is_some_and(|it| it.last_round > round) {
            return;
        }
        // The machine of a member that a force has left may since have gone to any cluster.
        let is_relevant = |is_related| is_related || is_listed(cx, own, url);
        let has_left = |history| own.forks.iter().any(|it| it.parent == history);
        let conflict = |serves| match serves {
            true => Conflict::SplitBrain,
            false => Conflict::OtherData,
        };
        let found = match answer {
            Some(&Answer::Etcd { cluster_id, serves }) if is_relevant(has_left(cluster_id)) => {
                let rival = Rival {
                    name: "etcd".into(),
                    url: url.into(),
                    history: History { cluster_id, id: 0 },
                };
                Some((conflict(serves), rival))
            }
            _ => answer.and_then(Answer::standing).and_then(|other| {
                let is_related = other.history.cluster_id == own.history.cluster_id
                    || other.forks.iter().any(|it| has_left(it.parent));
                let is_rival = is_other_cluster(own, other) && is_relevant(is_related);
                let conflict = match is_original(own, other) {
                    true => Conflict::Original,
                    false => is_rival.then(|| conflict(other.serves()))?,
                };
                Some((conflict, other.to_rival(url)))
            }),
        };
        match found {
            Some((conflict, rival)) => self.record(own, round, conflict, rival),
            None => _ = self.sightings.remove(url),
        }
    }

    fn record(&mut self, own: &Standing, round: u64, conflict: Conflict, rival: Rival) {
        let before = self.sightings.get(&rival.url);
        let sighting = Sighting {
            conflict,
            first_round: before.map_or(round, |it| it.first_round),
            last_round: round,
            may_be_transient: conflict != Conflict::Original && rival.history == own.history,
            rival,
        };
        self.sightings.insert(sighting.rival.url.clone(), sighting);
    }

    /// What is worth a report.
    pub(crate) fn conflicts(&self) -> impl Iterator<Item = (Conflict, &Rival)> {
        let has_lasted = |it: &Sighting| it.last_round >= it.first_round + TRANSIENT_ROUNDS;
        let all = self.sightings.values();
        all.filter(move |it| !it.may_be_transient || has_lasted(it))
            .map(|it| (it.conflict, &it.rival))
    }

    /// Whether a start would have completed by now.
    pub(crate) fn is_past_start(&self) -> bool {
        self.round > TRANSIENT_ROUNDS
    }
}

/// Whether the two do not serve the same data. Old volumes keep the name of their history, but can elect their own leader.
fn is_other_cluster(own: &Standing, other: &Standing) -> bool {
    let are_two_leaders = own.leads() && other.leader.is_some() && own.leader != other.leader;
    own.history.differs_from(other.history) || are_two_leaders && own.history == other.history
}

/// Whether `other` is another process on the data of `own`. A member that advertises other URLs than it has can reach itself.
fn is_original(own: &Standing, other: &Standing) -> bool {
    other.member.id == own.member.id
        && !own.history.differs_from(other.history)
        && other.member.peer_urls != own.member.peer_urls
}

/// Whether the membership has other URLs for this member than it advertises.
fn may_be_copy(cx: &Context) -> bool {
    let advertised = &cx.config.survey.peer_urls;
    let mut own = cx.published.members.iter().filter(|it| it.id == cx.id);
    !advertised.is_empty() && own.any(|it| !it.peer_urls.iter().any(|url| advertised.contains(url)))
}

/// The peer URLs of all other members that this one knows of.
fn known_urls<'a>(cx: &'a Context, own: &'a Standing) -> impl Iterator<Item = &'a str> {
    let left = own.forks.iter().flat_map(|it| &it.left);
    let left = left.flat_map(|it| &it.peer_urls).map(|it| &**it);
    listed_urls(cx, own).chain(left).filter(|it| !own.is_at(it))
}

/// The peer URLs on this member's lists and in its membership.
fn listed_urls<'a>(cx: &'a Context, own: &'a Standing) -> impl Iterator<Item = &'a str> {
    let all = own.addresses().chain(own_list(cx).entries());
    all.map(|(_, url)| url)
}

fn is_listed(cx: &Context, own: &Standing, url: &str) -> bool {
    listed_urls(cx, own).any(|it| it == url)
}
