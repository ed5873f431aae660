//! Decides whether a process without usable data bootstraps a cluster, joins one, or waits.
//!
//! The process asks all listed members in rounds. A missing response only ever makes it wait.
//!
//! The member with the first name bootstraps the cluster, and the others then find their ids in its membership. Every empty
//! data directory draws a new id, so a member that has lost its disk is never mistaken for one that has yet to start.
//!
//! One round of empty members proves nothing, because data can move from a member that has not answered yet to one that
//! has. A second round with the same ids proves that all were empty at one moment. A member that answers the second round
//! also discards the responses that are on their way to it, since they may come from a cluster that existed before then.
//!
//! A cluster that is moving to these machines is on none of their lists. It calls them, so they listen before they bootstrap.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::api::history::History;
use crate::api::join::{
    Answer, ClusterDescription, Intent, JoinVerdict, MemberList, Obstacle, Question,
};
use crate::api::standing::Standing;

/// The election timeouts for which a process listens before it bootstraps. A member calls once in each.
const LISTEN_TIMEOUTS: u32 = 2;

/// The election timeouts for which a member that has fallen silent still keeps this process out of a waiting cluster.
const MEMORY_TIMEOUTS: u32 = 10;

/// The URLs of callers that are kept. No real cluster has so many.
const CALLERS_MAX: usize = 32;

/// The member to which a data directory belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The id of the only cluster that may take its place.
    pub cluster_id: u64,
    /// Its member id.
    pub member_id: u64,
}

/// The result of a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Begin another round after a pause.
    Wait(Obstacle),
    /// Begin another round soon.
    Continue,
    /// The id was added and removed again. Start over with a new one.
    DrawNewId,
    /// Stop answering, move any old data aside, durably record this cluster, and start the member.
    Start(ClusterDescription),
}

/// A process that is not a member yet.
pub struct Joiner {
    name: String,
    id: u64,
    former: Option<Owner>,
    list: String,
    /// This process's URLs in the list. There are none if it is not listed, or is listed at another address.
    own_urls: Vec<String>,
    may_bootstrap: bool,
    intent: Intent,
    /// The history that the intent is meant for.
    addressee: Option<History>,
    /// The members that the last round would have bootstrapped.
    proposed: BTreeMap<u64, Vec<String>>,
    /// The peer URLs of the cluster's members. A stale list may lack the leader.
    discovered: BTreeSet<String>,
    /// The peer URLs of the members that have called and list this process, until they answer that they no longer do.
    /// Each has the history that its last call named.
    callers: BTreeMap<String, History>,
    /// Until when this process listens for such calls.
    listens_until: Option<Duration>,
    /// The histories that have recently answered, by URL, each with the time at which it is forgotten.
    answered: BTreeMap<String, (History, Duration)>,
    /// When the answers of this round are forgotten.
    remembers_until: Duration,
    election_timeout: Duration,
    is_round_void: bool,
}

/// The answer of a member.
struct Candidate<'a> {
    cluster: &'a ClusterDescription,
    verdict: JoinVerdict,
    standing: &'a Standing,
}

impl Joiner {
    /// `id` must be random, and must be stored in the data directory until the member has started. `former` owns
    /// the data that this process has but cannot use, because they are damaged or their member has retired. The process must
    /// answer calls from `now` on.
    pub fn new(
        (name, id): (String, u64),
        former: Option<Owner>,
        now: Duration,
        election_timeout: Duration,
    ) -> Self {
        Self {
            name,
            id,
            former,
            list: String::new(),
            own_urls: Vec::new(),
            may_bootstrap: false,
            intent: Intent::Ask,
            addressee: None,
            proposed: BTreeMap::new(),
            discovered: BTreeSet::new(),
            callers: BTreeMap::new(),
            listens_until: Some(now + LISTEN_TIMEOUTS * election_timeout),
            answered: BTreeMap::new(),
            remembers_until: now,
            election_timeout,
            is_round_void: false,
        }
    }

    /// Begins a round with the current [`MemberList`], and the peer URLs that this process advertises. Returns the question,
    /// and the peer URLs to send it to.
    pub fn begin_round(
        &mut self,
        now: Duration,
        list: &str,
        advertised: &[String],
    ) -> (Question, BTreeSet<String>) {
        list.clone_into(&mut self.list);
        self.own_urls = MemberList(list).urls_of(&self.name);
        // A copy with the list of its original must not ask to replace that.
        if !self.own_urls.iter().any(|it| advertised.contains(it)) {
            self.own_urls.clear();
        }
        self.is_round_void = false;
        self.listens_until.take_if(|at| *at <= now);
        self.answered.retain(|_, (_, until)| now < *until);
        self.remembers_until = now + MEMORY_TIMEOUTS * self.election_timeout;
        let question = Question {
            name: self.name.clone(),
            peer_urls: self.own_urls.clone(),
            id: self.id,
            intent: self.intent,
            addressee: self.addressee,
            ..Question::default()
        };
        let mut urls = self.discovered.clone();
        urls.extend(self.callers.keys().cloned());
        urls.extend(MemberList(list).entries().map(|(_, url)| url.to_owned()));
        urls.retain(|it| !self.own_urls.is_empty() && !self.own_urls.contains(it));
        (question, urls)
    }

    /// Answers another process.
    pub fn answer(&mut self, question: &Question) -> Answer {
        let caller = question.standing.as_ref();
        if let Some(caller) = caller.filter(|it| self.is_listed_by(it)) {
            let room = CALLERS_MAX.saturating_sub(self.callers.len());
            let urls = caller.member.peer_urls.iter();
            let urls = urls.filter(|it| !self.own_urls.contains(it)).take(room);
            self.callers
                .extend(urls.map(|it| (it.clone(), caller.history)));
        }
        if self.former.is_some() {
            let name = self.name.clone();
            return Answer::HasOldData { name };
        }
        self.is_round_void |= question.intent == Intent::Bootstrap;
        let (is_listening, is_expected) = (self.listens_until.is_some(), !self.callers.is_empty());
        Answer::Empty {
            name: self.name.clone(),
            id: self.id,
            list: self.list.clone(),
            may_bootstrap: self.may_bootstrap && !is_listening && !is_expected,
            is_listening,
            is_expected,
        }
    }

    /// Whether backups could be all that prevents a bootstrap, so that the caller must look for them.
    pub fn needs_backup_check(&self, answers: &[(String, Answer)]) -> bool {
        self.empty_members(answers).is_ok() && !self.is_anybody_listening(answers)
    }

    /// Ends the round with the answers that have arrived, by URL. `may_bootstrap` says that the caller has just found no
    /// backups.
    pub fn end_round(&mut self, answers: &[(String, Answer)], may_bootstrap: bool) -> Decision {
        let proposed = std::mem::take(&mut self.proposed);
        (self.intent, self.addressee) = (Intent::Ask, None);
        if self.is_round_void {
            return Decision::Continue;
        }
        self.may_bootstrap = may_bootstrap;
        for (url, answer) in self.trusted(answers) {
            match answer.standing() {
                Some(it) => self
                    .answered
                    .insert(url.clone(), (it.history, self.remembers_until)),
                None => self.answered.remove(url),
            };
        }
        let decision = match self.choose(answers) {
            Ok(Some(candidate)) => Ok(self.join(&candidate)),
            Ok(None) => self.bootstrap(answers, &proposed),
            Err(obstacle) => Err(obstacle),
        };
        for (url, answer) in answers {
            if !answer.standing().is_some_and(|it| self.is_listed_by(it)) {
                self.callers.remove(url);
            }
        }
        decision.unwrap_or_else(Decision::Wait)
    }

    fn is_listed_by(&self, cluster: &Standing) -> bool {
        cluster.lists(&self.name, &self.own_urls)
    }

    /// The answers of the members that may be joined.
    ///
    /// One that is known only because it has called may be a drill with the list of its original. It needs the same list, must
    /// not have the name of a listed member, and counts only after its original has had the time to call too.
    fn trusted<'a>(&self, answers: &'a [(String, Answer)]) -> Vec<&'a (String, Answer)> {
        let list = MemberList(&self.list);
        let takes_callers = self.listens_until.is_none() && self.is_list_vacant(answers);
        let may_move_here =
            |it: &Standing| it.list == self.list && !list.names().contains(&*it.member.name);
        Vec::from_iter(answers.iter().filter(|(url, answer)| {
            let standing = answer.standing();
            list.entries().any(|it| it.1 == url)
                || self.discovered.contains(url)
                || takes_callers && standing.is_some_and(|it| it.is_at(url) && may_move_here(it))
        }))
    }

    /// Whether every other listed member has answered that it is in no cluster.
    fn is_list_vacant(&self, answers: &[(String, Answer)]) -> bool {
        let list = MemberList(&self.list);
        let is_vacant = |name: &str, answer: &Answer| match answer {
            Answer::Empty { name: it, .. } | Answer::HasOldData { name: it } => it == name,
            Answer::Member { standing, .. } => standing.is_fenced,
            Answer::Etcd { .. } => false,
        };
        let mut others = list.names().into_iter().filter(|it| *it != self.name);
        others.all(|name| {
            let urls = list.urls_of(name);
            answers
                .iter()
                .any(|(url, it)| urls.contains(url) && is_vacant(name, it))
        })
    }

    /// The most useful answer from the one cluster that this process may join, or `None` if no member has answered.
    fn choose<'a>(
        &self,
        answers: &'a [(String, Answer)],
    ) -> Result<Option<Candidate<'a>>, Obstacle> {
        let trusted = self.trusted(answers).into_iter();
        let mut candidates = Vec::from_iter(trusted.filter_map(|(_, answer)| match answer {
            Answer::Member {
                cluster,
                verdict,
                standing,
            } => Some(Candidate {
                cluster,
                verdict: self.check_owner(cluster, *verdict),
                standing,
            }),
            _ => None,
        }));
        let all = Vec::from_iter(candidates.iter().map(|it| it.standing));
        // A leader that lacks a membership of its own history has been deposed, or runs on old volumes.
        let is_stale = |leader: &Standing| {
            let mut peers = all.iter().filter(|it| it.history == leader.history);
            leader.leads() && peers.any(|it| it.membership_index > leader.membership_index)
        };
        candidates.retain(|it| !it.standing.is_fenced && !is_stale(it.standing));
        let running = Vec::from_iter(candidates.iter().map(|it| it.standing.history));
        // Among unlisted clusters, one may be a drill. The silence of the other does not make it the right one.
        let callers = self.callers.iter();
        let silent = callers.filter(|(url, _)| answers.iter().all(|it| it.0 != **url));
        let unlisted = silent.map(|it| *it.1).chain(running.iter().copied());
        let has_rival = |one: &History| unlisted.clone().any(|it| it.differs_from(*one));
        if running.iter().any(has_rival) && self.is_list_vacant(answers) {
            return Err(Obstacle::SeveralClusters);
        }
        let serving = candidates.iter().map(|it| it.standing);
        let serving = serving.filter(|it| it.serves() && self.is_listed_by(it));
        let mut serving = BTreeSet::from_iter(serving.map(|it| it.history));
        if let Some(history) = serving.pop_first() {
            if !serving.is_empty() {
                return Err(Obstacle::SeveralClusters);
            }
            candidates.retain(|it| !it.standing.history.differs_from(history));
            return Ok(candidates.into_iter().min_by_key(|it| it.verdict));
        }
        let best = candidates.into_iter().min_by_key(|it| it.verdict);
        if let Some(waiting) = best.as_ref().filter(|it| it.standing.awaits_majority) {
            // This process could give that cluster its majority. A forgotten restore and one lost disk would then outvote
            // the good data of a member that has no leader, has missed a round, or is only a moment slower to start.
            let mut histories = self.answered.values().map(|(history, _)| history);
            if histories.any(|it| it.differs_from(waiting.standing.history)) {
                return Err(Obstacle::SeveralClusters);
            }
            if self.listens_until.is_some() && waiting.verdict != JoinVerdict::Added {
                return Err(Obstacle::LeaderIsSilent);
            }
        }
        Ok(best)
    }

    /// Old data may be given up only after their own cluster has removed their member.
    fn check_owner(&self, cluster: &ClusterDescription, verdict: JoinVerdict) -> JoinVerdict {
        let is_foreign = |former: Owner| {
            former.cluster_id != cluster.id
                || matches!(verdict, JoinVerdict::Added | JoinVerdict::MayAdd)
                    && cluster.members.contains_key(&former.member_id)
        };
        match self.former.is_some_and(is_foreign) {
            true => JoinVerdict::Wait(Obstacle::ForeignData),
            false => verdict,
        }
    }

    fn join(&mut self, candidate: &Candidate<'_>) -> Decision {
        let cluster = candidate.cluster;
        self.discovered = cluster.members.values().flatten().cloned().collect();
        self.intent = match candidate.verdict {
            JoinVerdict::Removed => return Decision::DrawNewId,
            JoinVerdict::Added => {
                assert!(
                    (self.former).is_none_or(|it| !cluster.members.contains_key(&it.member_id)),
                    "old files are moved only after their member's removal has committed"
                );
                return Decision::Start(cluster.clone());
            }
            JoinVerdict::Wait(obstacle) => return Decision::Wait(obstacle),
            JoinVerdict::MayReplace(id) => Intent::Replace(id),
            JoinVerdict::MayAdd => Intent::Add,
        };
        self.addressee = Some(candidate.standing.history);
        Decision::Continue
    }

    fn bootstrap(
        &mut self,
        answers: &[(String, Answer)],
        proposed: &BTreeMap<u64, Vec<String>>,
    ) -> Result<Decision, Obstacle> {
        let members = self.empty_members(answers)?;
        if self.is_anybody_listening(answers) {
            return Ok(Decision::Continue);
        }
        let objects = |(_, it): &(String, Answer)| {
            matches!(
                it,
                Answer::Empty {
                    may_bootstrap: false,
                    ..
                }
            )
        };
        if !self.may_bootstrap || answers.iter().any(objects) {
            return Err(Obstacle::Backups);
        }
        if members == *proposed {
            assert_eq!(
                members.len(),
                MemberList(&self.list).names().len(),
                "a missing answer never leads to a bootstrap"
            );
            // The member ids are random, and so is this.
            let id = members
                .keys()
                .fold(0_u64, |all, it| (all ^ it).rotate_left(17));
            return Ok(Decision::Start(ClusterDescription {
                id,
                members,
                is_initial: true,
            }));
        }
        if MemberList(&self.list).names().first() == Some(&self.name.as_str()) {
            (self.proposed, self.intent) = (members, Intent::Bootstrap);
        }
        Ok(Decision::Continue)
    }

    fn is_anybody_listening(&self, answers: &[(String, Answer)]) -> bool {
        let listens =
            |it: &Answer| matches!(it, Answer::Empty { is_listening, .. } if *is_listening);
        self.listens_until.is_some() || answers.iter().any(|it| listens(&it.1))
    }

    /// The ids and peer URLs of the listed members, if all of them are empty and have the same list.
    fn empty_members(
        &self,
        answers: &[(String, Answer)],
    ) -> Result<BTreeMap<u64, Vec<String>>, Obstacle> {
        let own_list = MemberList(&self.list);
        if self.own_urls.is_empty() {
            return Err(Obstacle::Unlisted);
        }
        let trusted = self.trusted(answers).into_iter();
        let responses = Vec::from_iter(trusted.map(|it| &it.1));
        let is_empty = |it: &&Answer| matches!(it, Answer::Empty { .. });
        if self.former.is_some() || !responses.iter().all(is_empty) {
            return Err(Obstacle::NoQuorum);
        }
        // A stale DNS record can lead to another member, so responses count by the name in them.
        let mut ids = BTreeMap::from([(self.name.as_str(), self.id)]);
        for response in responses {
            if let Answer::Empty { name, id, list, .. } = response {
                if *list != self.list {
                    return Err(Obstacle::ListsDiffer);
                }
                ids.entry(name).or_insert(*id);
            }
        }
        let member = |name| Some((*ids.get(name)?, own_list.urls_of(name)));
        let members: Option<_> = own_list.names().into_iter().map(member).collect();
        let members = members.ok_or(Obstacle::MemberIsSilent)?;
        let is_expected =
            |it: &Answer| matches!(it, Answer::Empty { is_expected, .. } if *is_expected);
        match !self.callers.is_empty() || answers.iter().any(|it| is_expected(&it.1)) {
            true => Err(Obstacle::Expected),
            false => Ok(members),
        }
    }
}

#[cfg(test)]
mod tests;
