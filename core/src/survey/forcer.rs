//! Decides whether `--force-new-cluster` takes effect on a member in the state `auto`.
//!
//! Such members share one command line, so the flag may be forgotten, or be set on several survivors. It takes effect only
//! if the answers prove that the listed members have lost their quorum, and only on the survivor with the longest log.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::history::{Address, Position};
use crate::api::join::{
    ClusterDescription, Intent, JoinRequest, JoinResponse, MemberList, Obstacle, Verdict,
};
use crate::api::standing::{Answer, Details, Question, Standing};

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
    /// Ignore the flag, because the member with this name has been forced, or is about to be.
    DeferTo(String),
}

/// A member that has read its log, and has yet to start.
pub struct Forcer {
    own: Standing,
    /// Its answers leave this out, so that other members with the flag still defer to it.
    has_yielded: bool,
    began: Duration,
}

impl Forcer {
    /// `own` comes from [`raft::standing_of`](crate::raft::standing_of), and has the member's own list, and whether it has yielded.
    pub fn new(mut own: Standing, now: Duration) -> Self {
        let has_yielded = std::mem::take(&mut own.has_yielded);
        Self {
            own,
            has_yielded,
            began: now,
        }
    }

    /// The question of each round, and the peer URLs to send it to.
    pub fn question(&self) -> (Question, BTreeSet<String>) {
        let member = &self.own.member;
        let request = JoinRequest {
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            // A member answers its own id with `Added`, whether or not it has a leader.
            id: !member.id,
            intent: Intent::Ask,
            obstacle: None,
        };
        let others = self.list().entries().filter(|it| it.0 != member.name);
        let details = Details::default();
        (
            Question { request, details },
            others.map(|it| it.1.to_owned()).collect(),
        )
    }

    /// Answers another process.
    pub fn answer(&self) -> Answer {
        let cluster = ClusterDescription {
            id: self.own.history.cluster_id,
            members: Default::default(),
            is_initial: false,
        };
        Answer {
            response: JoinResponse::Member(cluster, Verdict::Wait(Obstacle::NoQuorum)),
            details: Details {
                standing: Some(self.own.clone()),
                ..Details::default()
            },
        }
    }

    /// Ends a round with the answers by URL. Returns `None` if another round must follow after a pause.
    pub fn end_round(&self, now: Duration, answers: &[(String, Answer)]) -> Option<Decision> {
        let listed = self.list().names();
        let (mut survivors, mut silent) = (listed.clone(), listed.clone());
        if !silent.remove(&*self.own.member.name) {
            return Some(Decision::MayHaveQuorum);
        }
        let (mut writes, mut is_abandoned) = (Vec::new(), self.has_yielded);
        for (url, answer) in answers {
            let standing = answer.details.standing.as_ref();
            if let Some(decision) = self.objection(&answer.response, standing) {
                return Some(decision);
            }
            let Some(name) = self.listed_name(url, answer) else {
                continue;
            };
            silent.remove(name);
            let has_data = matches!(answer.response, JoinResponse::Member(..));
            if !has_data || standing.is_some_and(|it| it.has_yielded) {
                survivors.remove(name);
            }
            let of_this_history = standing.filter(|it| it.history == self.own.history);
            is_abandoned |= of_this_history.is_some_and(|it| it.has_yielded);
            writes.extend(of_this_history.map(|it| it.last_write));
        }
        let waited = now - self.began;
        // A silent member may be the one to which this history has yielded.
        let is_lost = 2 * survivors.len() <= listed.len()
            && !self.may_have_quorum(&survivors)
            && (!is_abandoned || silent.is_empty());
        match listed.len() == 1 || is_lost {
            true => (silent.is_empty() || waited >= PATIENCE).then_some(Decision::Force(writes)),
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
        voters > 1 && 2 * self.own.voters().filter(is_lost).count() < voters
    }

    fn objection(&self, response: &JoinResponse, standing: Option<&Standing>) -> Option<Decision> {
        let JoinResponse::Member(_, verdict) = response else {
            return None;
        };
        match standing {
            Some(other) if other.has_yielded => None,
            _ if *verdict != Verdict::Wait(Obstacle::NoQuorum) => Some(Decision::MayHaveQuorum),
            Some(other) if self.defers_to(other) => {
                Some(Decision::DeferTo(other.member.name.clone()))
            }
            _ => None,
        }
    }

    fn defers_to(&self, other: &Standing) -> bool {
        let key = |it: &Standing| (it.forces_from, std::cmp::Reverse(it.member.name.clone()));
        let is_listed = self.list().entries().any(|it| other.member.is(it));
        is_listed && (super::has_left(other, &self.own) || key(other) > key(&self.own))
    }

    /// The listed member that has given this answer. A stale name may have led to another process.
    fn listed_name(&self, url: &str, answer: &Answer) -> Option<&str> {
        let (name, _) = self.list().entries().find(|it| it.1 == url)?;
        let is_that_member = match (&answer.response, &answer.details.standing) {
            (JoinResponse::Empty { name: it, list, .. }, _) => {
                it == name && MemberList(list).entries().any(|it| it == (name, url))
            }
            (JoinResponse::HasOldData(it), _) => it == name,
            (JoinResponse::Member(..), it) => {
                it.as_ref().is_none_or(|it| it.member.is((name, url)))
            }
        };
        is_that_member.then_some(name)
    }

    fn list(&self) -> MemberList<'_> {
        MemberList(&self.own.list)
    }
}
