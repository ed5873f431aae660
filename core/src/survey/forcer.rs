//! Decides whether `--force-new-cluster` takes effect on a member in the state `auto`.
//!
//! Such members share one command line, so the flag may be forgotten, or be set on several survivors. It takes effect only
//! if the answers prove that the listed members have lost their quorum, and only on the survivor with the longest log.
//!
//! The list and the membership of this member may both be out of date. So it also listens for calls from its cluster, and
//! takes a member that was removed without its knowledge for a sign that the cluster has gone on.

use std::collections::BTreeSet;
use std::time::Duration;

use super::LISTEN_TIMEOUTS;
use crate::api::history::{Address, Position};
use crate::api::join::{Answer, ClusterDescription, JoinVerdict, MemberList, Obstacle, Question};
use crate::api::standing::Standing;
use crate::quorum::is_majority;

/// How long a member that has its proof waits for silent ones, which may have the same flag and a longer log.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a member keeps asking for the proof.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What becomes of the flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Force a new cluster. These are the last writes of the other survivors, which the force gives up.
    Force(Vec<Position>),
    /// Ignore the flag, because the listed members may still have a quorum.
    MayHaveQuorum,
    /// Ignore the flag, because the member with this name has been forced, is about to be, or is ahead of this one.
    DeferTo(String),
}

/// A member that has read its log, and has yet to start.
pub struct Forcer {
    own: Standing,
    /// Its answers leave this out, so that other members with the flag still defer to it.
    has_yielded: bool,
    began: Duration,
    /// Until then, a cluster that has this member may not have called yet.
    listens_until: Duration,
    /// The first objection that a call has raised.
    callers_objection: Option<Decision>,
}

impl Forcer {
    /// `own` comes from [`raft::standing_of`](crate::raft::standing_of), and has the member's own list, and whether it has yielded.
    /// The process must answer calls from `now` on.
    pub fn new(mut own: Standing, now: Duration, election_timeout: Duration) -> Self {
        let has_yielded = std::mem::take(&mut own.has_yielded);
        Self {
            own,
            has_yielded,
            began: now,
            listens_until: now + LISTEN_TIMEOUTS * election_timeout,
            callers_objection: None,
        }
    }

    /// The question of each round, and the peer URLs to send it to.
    pub fn question(&self) -> (Question, BTreeSet<String>) {
        let member = &self.own.member;
        let question = Question {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            // A member answers its own id with `Added`, whether or not it has a leader.
            id: !member.id,
            ..Question::default()
        };
        let others = self.list().entries().filter(|it| it.0 != member.name);
        (question, others.map(|it| it.1.to_owned()).collect())
    }

    /// Answers another process. A call is not verified, but it can only prevent a force.
    pub fn answer(&mut self, question: &Question) -> Answer {
        if let Some(caller) = &question.standing
            && self.callers_objection.is_none()
        {
            self.callers_objection = self.objection_of_caller(caller);
        }
        let cluster = ClusterDescription {
            id: self.own.history.cluster_id,
            members: Default::default(),
            is_initial: false,
        };
        Answer::Member {
            cluster,
            verdict: JoinVerdict::Wait(Obstacle::NoQuorum),
            standing: self.own.clone().into(),
        }
    }

    /// Ends a round with the answers by URL. Returns `None` if another round must follow after a pause.
    pub fn end_round(&self, now: Duration, answers: &[(String, Answer)]) -> Option<Decision> {
        let listed = self.list().names();
        let (mut survivors, mut silent) = (listed.clone(), listed.clone());
        if !silent.remove(&*self.own.member.name) {
            return Some(Decision::MayHaveQuorum);
        }
        if listed.len() == 1 {
            return Some(Decision::Force(Vec::new()));
        }
        if self.callers_objection.is_some() {
            return self.callers_objection.clone();
        }
        let (mut writes, mut is_abandoned) = (Vec::new(), self.has_yielded);
        for (url, answer) in answers {
            let standing = answer.standing();
            if let Some(decision) = self.objection(answer) {
                return Some(decision);
            }
            let Some(name) = self.listed_name(url, answer) else {
                continue;
            };
            if let Answer::HasOldData {
                former_id,
                is_removed,
                ..
            } = answer
                && self.has_missed(*former_id, *is_removed)
            {
                return Some(Decision::MayHaveQuorum);
            }
            silent.remove(name);
            if standing.is_none_or(|it| it.has_yielded) {
                survivors.remove(name);
            }
            let of_this_history = standing.filter(|it| it.history == self.own.history);
            is_abandoned |= of_this_history.is_some_and(|it| it.has_yielded);
            writes.extend(of_this_history.map(|it| it.last_write));
        }
        let waited = now - self.began;
        // A silent member may be the one to which this history has yielded.
        let is_lost = !is_majority(survivors.len(), listed.len())
            && !self.may_have_quorum(&survivors)
            && (!is_abandoned || silent.is_empty());
        let has_waited = now >= self.listens_until && (silent.is_empty() || waited >= PATIENCE);
        match is_lost {
            true => has_waited.then_some(Decision::Force(writes)),
            false => (waited >= TIMEOUT).then_some(Decision::MayHaveQuorum),
        }
    }

    /// Whether most voters of this member's cluster may still have their data. New machines on the list are empty too, and so
    /// are retired ones, but they prove no loss.
    fn may_have_quorum(&self, survivors: &BTreeSet<&str>) -> bool {
        let is_lost = |member: &&Address| {
            let mut lost = self.list().entries().filter(|it| !survivors.contains(it.0));
            lost.any(|(name, url)| member.name == name || member.is(("", url)))
        };
        let voters = self.own.voters().count();
        let lost = self.own.voters().filter(is_lost).count();
        voters > 1 && is_majority(voters - lost, voters)
    }

    fn objection(&self, answer: &Answer) -> Option<Decision> {
        let Answer::Member {
            verdict,
            standing: other,
            ..
        } = answer
        else {
            return None;
        };
        if other.has_yielded {
            None
        } else if *verdict != JoinVerdict::Wait(Obstacle::NoQuorum) {
            Some(Decision::MayHaveQuorum)
        } else {
            (self.defers_to(other) || self.is_behind(other))
                .then(|| Decision::DeferTo(other.member.name.clone()))
        }
    }

    /// A cluster that lists this member may have gone on in another history. A drill lists only itself.
    fn objection_of_caller(&self, caller: &Standing) -> Option<Decision> {
        let lists_this = caller.addresses().any(|it| self.own.member.is(it));
        // A listed member is asked, and its answer has the forks that tell which history is the later one.
        let is_listed = self.list().entries().any(|it| caller.member.is(it));
        let may_have_gone_on = match caller.history == self.own.history {
            true => caller.has_leader,
            false => lists_this && (caller.has_leader || !is_listed),
        };
        match may_have_gone_on {
            _ if caller.has_yielded => None,
            true => Some(Decision::MayHaveQuorum),
            false => {
                (self.is_behind(caller)).then(|| Decision::DeferTo(caller.member.name.clone()))
            }
        }
    }

    /// Whether this member has missed the addition of the member `id`, or its removal.
    fn has_missed(&self, id: u64, is_removed: bool) -> bool {
        match self.own.members.iter().any(|it| it.id == id) {
            true => is_removed,
            false => !self.own.removed.contains(&id),
        }
    }

    fn defers_to(&self, other: &Standing) -> bool {
        let key = |it: &Standing| (it.forces_from, std::cmp::Reverse(it.member.name.clone()));
        let is_listed = self.list().entries().any(|it| other.member.is(it));
        is_listed && (super::has_left(other, &self.own) || key(other) > key(&self.own))
    }

    /// Whether `other` has a client write or a committed membership beyond the end of this member's log.
    fn is_behind(&self, other: &Standing) -> bool {
        let end = self.own.forces_from.unwrap_or_default();
        other.history == self.own.history
            && (other.last_write > end || other.membership_index > end.index)
    }

    /// The listed member that has given this answer. A stale name may have led to another process.
    fn listed_name(&self, url: &str, answer: &Answer) -> Option<&str> {
        let (name, _) = self.list().entries().find(|it| it.1 == url)?;
        let is_that_member = match answer {
            Answer::Empty { name: it, list, .. } => {
                it == name && MemberList(list).entries().any(|it| it == (name, url))
            }
            Answer::HasOldData { name: it, .. } => it == name,
            Answer::Member { standing, .. } => standing.member.is((name, url)),
        };
        is_that_member.then_some(name)
    }

    fn list(&self) -> MemberList<'_> {
        MemberList(&self.own.list)
    }
}
