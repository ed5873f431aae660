//! Checks the memberships that members apply. All members apply the same sequence, the quorums of consecutive
//! memberships intersect, no id is reused, and every leader was elected by a quorum of its membership.
//!
//! A membership counts as committed once any member has applied it. The leader applies it first, in a separate step,
//! before it starts the next change. Observing every member after every input therefore misses no membership.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use metastore_core::api::response::MemberInfo;
use metastore_core::raft::types::{LogId, Peer, StoredMembership};

use crate::Failure;

/// A membership and the position of its log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configuration {
    /// The term of the entry.
    pub term: u64,
    /// The index of the entry.
    pub index: u64,
    /// The sets of voters. A joint configuration has two.
    pub voters: Vec<BTreeSet<u64>>,
    /// All members, including learners.
    pub members: BTreeMap<u64, Peer>,
}

impl Configuration {
    /// Converts openraft's membership. Returns `None` if the log has no membership yet.
    pub fn of(stored: &StoredMembership) -> Option<Self> {
        let at = (*stored.log_id())?;
        let membership = stored.membership();
        Some(Self {
            term: at.committed_leader_id().term,
            index: at.index(),
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, p)| (*id, p.clone())).collect(),
        })
    }

    /// Whether a member votes.
    pub fn is_voter(&self, id: u64) -> bool {
        self.voters.iter().any(|set| set.contains(&id))
    }

    /// Whether these members are a quorum.
    pub(crate) fn is_quorum(&self, of: &BTreeSet<u64>) -> bool {
        let more_than_half = |set: &BTreeSet<u64>| 2 * set.intersection(of).count() > set.len();
        self.voters.iter().all(more_than_half)
    }

    /// Whether a member list describes this membership.
    pub fn is_listed_as(&self, list: &[MemberInfo]) -> bool {
        let says = |info: &MemberInfo| {
            self.members.get(&info.id).is_some_and(|peer| {
                let is_learner = !peer.added_as_voter && !self.is_voter(info.id);
                (&peer.urls, is_learner) == (&info.peer_urls, info.is_learner)
            })
        };
        list.len() == self.members.len() && list.iter().all(says)
    }
}

/// Formats the membership without its URLs.
impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, voters) in self.voters.iter().enumerate() {
            f.write_str(if place == 0 {
                "voters"
            } else {
                " jointly with"
            })?;
            voters.iter().try_for_each(|id| write!(f, " m{id}"))?;
        }
        let mut learners = self.members.keys().filter(|id| !self.is_voter(**id));
        learners.try_for_each(|id| write!(f, ", learner m{id}"))?;
        write!(f, " (index {})", self.index)
    }
}

/// The difference between two successive memberships, in terms of what clients request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// A member was added.
    Added {
        /// Its id.
        id: u64,
        /// Its address and role.
        peer: Peer,
    },
    /// A member was removed.
    Removed {
        /// Its id.
        id: u64,
    },
    /// The URLs of a member were changed.
    Updated {
        /// Its id.
        id: u64,
        /// Its new URLs.
        urls: Vec<String>,
    },
    /// A learner was promoted.
    Promoted {
        /// Its id.
        id: u64,
    },
    /// A step that no client requests directly, such as a phase of joint consensus.
    Internal,
}

/// A committed membership.
#[derive(Debug)]
pub struct Committed {
    /// The membership.
    pub configuration: Configuration,
    /// The difference from the previous membership.
    pub step: Step,
    /// The number of the event at which a member first applied this membership.
    pub shown: u64,
    /// The lowest term of a member that had applied it.
    term: u64,
}

/// The memberships that one process had when it was last observed.
#[derive(Debug, Default, Clone, Copy)]
pub struct SeenMembership {
    applied: Option<LogId>,
    newest: Option<LogId>,
    /// The last term in which it was seen as the leader.
    led: Option<u64>,
}

/// The state of one member at one moment.
pub struct Observation<'a> {
    /// The member.
    pub id: u64,
    /// Its term.
    pub term: u64,
    /// Whether the member considers itself the leader.
    pub leads: bool,
    /// The member's applied index.
    pub applied_index: u64,
    /// The newest membership that it has applied.
    pub applied: &'a StoredMembership,
    /// The newest membership in its log.
    pub newest: &'a StoredMembership,
    /// The number of the event.
    pub ordinal: u64,
}

/// The committed memberships, and the votes of each term.
#[derive(Default)]
pub struct Memberships {
    committed: BTreeMap<u64, Committed>,
    /// All removed members, each with the entry that removed it.
    left: BTreeMap<u64, u64>,
    /// The members whose vote for a candidate in a term is durable.
    votes: BTreeMap<(u64, u64), BTreeSet<u64>>,
}

impl SeenMembership {
    /// The log index of the newest applied membership, or 0 if there is none.
    pub fn applied(&self) -> u64 {
        self.applied.map_or(0, |at| at.index())
    }

    /// Whether nothing has changed since the last observation. `at` holds the log ids of the applied and the newest
    /// membership.
    pub fn is_unchanged(&self, at: (Option<LogId>, Option<LogId>), term: u64, leads: bool) -> bool {
        (self.applied, self.newest) == at && (!leads || self.led == Some(term))
    }
}

impl Memberships {
    /// All committed memberships, in order.
    pub fn committed(&self) -> impl DoubleEndedIterator<Item = &Committed> {
        self.committed.values()
    }

    /// The newest committed membership.
    pub fn newest(&self) -> Option<&Configuration> {
        self.committed()
            .next_back()
            .map(|committed| &committed.configuration)
    }

    /// Discards the votes of old terms and all memberships but the newest. All members must have applied that
    /// membership.
    pub fn forget(&mut self) {
        if let Some((index, mut newest)) = self.committed.pop_last() {
            newest.step = Step::Internal;
            self.committed.clear();
            self.committed.insert(index, newest);
        }
        if let Some(((newest, _), _)) = self.votes.last_key_value() {
            let oldest = newest.saturating_sub(TERMS_KEPT);
            self.votes = self.votes.split_off(&(oldest, 0));
        }
    }

    /// Records that a member's vote for a candidate is durable.
    pub fn vote(&mut self, member: u64, term: u64, candidate: u64) {
        let votes = self.votes.entry((term, candidate)).or_default();
        votes.insert(member);
    }

    /// Checks a member's vote for a candidate. `applied` is the log index of the newest membership that the member had
    /// applied before it voted.
    ///
    /// # Errors
    /// Fails if the member knew that the candidate had been removed.
    pub fn check_vote(&self, member: u64, candidate: u64, applied: u64) -> Result<(), Failure> {
        match self.left.get(&candidate) {
            Some(left) if *left <= applied && member != candidate => {
                let details = format!(
                    "m{member} votes for m{candidate}, which left at {left}, and it has applied {applied}"
                );
                Err(Failure::new("membership", details))
            }
            _ => Ok(()),
        }
    }

    /// Checks a member's report that it was removed.
    ///
    /// # Errors
    /// Fails if no committed membership removed it.
    pub fn check_removed(&self, id: u64) -> Result<(), Failure> {
        if self.left.contains_key(&id) {
            return Ok(());
        }
        let details = format!("m{id} was told that it was removed, and nobody removed it");
        Err(Failure::new("membership", details))
    }

    /// Checks the state of a member, and updates `seen`. `holds` returns the last durable log index of a given member.
    ///
    /// # Errors
    /// Reports the first violation.
    pub fn observe(
        &mut self,
        seen: &mut SeenMembership,
        observation: &Observation<'_>,
        holds: impl Fn(u64) -> u64,
    ) -> Result<(), Failure> {
        let before = std::mem::replace(
            seen,
            SeenMembership {
                applied: *observation.applied.log_id(),
                newest: *observation.newest.log_id(),
                led: if observation.leads {
                    Some(observation.term)
                } else {
                    seen.led
                },
            },
        );
        if before.applied != seen.applied
            && let Some(configuration) = Configuration::of(observation.applied)
        {
            self.committed_by(configuration, observation)?;
        }
        let newest = Configuration::of(observation.newest);
        let Some(newest) = newest.filter(|_| observation.leads) else {
            return Ok(());
        };
        if before.led != Some(observation.term) {
            return self.check_elected(observation, &newest);
        }
        if before.newest == seen.newest {
            return Ok(());
        }
        let settled = seen.applied.map(|at| at.index()) >= before.newest.map(|at| at.index());
        if !settled {
            let details = format!(
                "m{} began {newest:?} before {:?} was in force",
                observation.id, before.newest
            );
            return Err(Failure::new("membership", details));
        }
        self.check_caught_up(observation, &newest, holds)
    }

    /// Records and checks a membership that a member has applied.
    fn committed_by(
        &mut self,
        configuration: Configuration,
        observation: &Observation<'_>,
    ) -> Result<(), Failure> {
        let broken = |why: String| {
            let details = format!("m{} applied {configuration:?}: {why}", observation.id);
            Err(Failure::new("membership", details))
        };
        if let Some(known) = self.committed.get_mut(&configuration.index) {
            known.term = known.term.min(observation.term);
            if known.configuration == configuration {
                return Ok(());
            }
            return broken(format!("others applied {:?}", known.configuration));
        }
        let step = match self.newest() {
            None => Ok(Step::Internal),
            Some(newest) if newest.index > configuration.index => {
                return broken(format!("nobody went through it to {newest:?}"));
            }
            Some(newest) => step_between(newest, &configuration),
        };
        let step = match step {
            Ok(step) => step,
            Err(why) => return broken(format!("{why}, after {:?}", self.newest())),
        };
        if let Some(id) = configuration
            .members
            .keys()
            .find(|id| self.left.contains_key(id))
        {
            return broken(format!("m{id} has left"));
        }
        if let Step::Removed { id } = step {
            self.left.insert(id, configuration.index);
        }
        let committed = Committed {
            step,
            shown: observation.ordinal,
            term: observation.term,
            configuration,
        };
        self.committed
            .insert(committed.configuration.index, committed);
        Ok(())
    }

    /// Checks a member that has become the leader of a term.
    fn check_elected(
        &self,
        observation: &Observation<'_>,
        newest: &Configuration,
    ) -> Result<(), Failure> {
        let (id, term) = (observation.id, observation.term);
        let none = BTreeSet::new();
        let votes = self.votes.get(&(term, id)).unwrap_or(&none);
        let earlier = self
            .committed()
            .rev()
            .find(|committed| committed.term < term);
        let stale = earlier.filter(|it| it.configuration.index > newest.index);
        // A leader's log may contain its own removal before it knows that the removal is committed. The cluster may
        // then still need it as the leader (Ongaro's thesis, 4.2.2). Its voters must not know of the commit either,
        // which is checked for each vote.
        let has_left = observation.applied_index >= newest.index;
        let why = if !newest.is_voter(id) && has_left {
            "it has applied that it left".to_owned()
        } else if !newest.is_quorum(votes) {
            format!("only {votes:?} voted for it")
        } else if let Some(stale) = stale {
            format!("it does not know of {}", stale.configuration)
        } else {
            return Ok(());
        };
        let details = format!("m{id} leads term {term} with {newest}, but {why}");
        Err(Failure::new("membership", details))
    }

    /// A leader promotes only members that hold nine tenths of its entries.
    fn check_caught_up(
        &self,
        observation: &Observation<'_>,
        newest: &Configuration,
        holds: impl Fn(u64) -> u64,
    ) -> Result<(), Failure> {
        let before = self.committed.range(..newest.index).next_back();
        let Some((_, before)) = before else {
            return Ok(());
        };
        let voters = newest.voters.iter().flatten();
        for id in voters.filter(|id| !before.configuration.is_voter(**id)) {
            let (has, leader) = (holds(*id), observation.applied_index);
            if has * 10 < leader * 9 {
                let details =
                    format!("m{id} was made a voter at entry {has}, its leader at {leader}");
                return Err(Failure::new("membership", details));
            }
        }
        Ok(())
    }
}

/// When all members agree, none lags by more terms than this.
const TERMS_KEPT: u64 = 8;

/// The step from one membership to the next.
///
/// # Errors
/// The reason, if no allowed step leads there.
fn step_between(from: &Configuration, to: &Configuration) -> Result<Step, String> {
    let ids: BTreeSet<u64> = from
        .members
        .keys()
        .chain(to.members.keys())
        .copied()
        .collect();
    let changed = |id: &u64| from.members.get(id) != to.members.get(id);
    let mut changed = ids.iter().copied().filter(changed);
    let (first, second) = (changed.next(), changed.next());
    if second.is_some() {
        return Err("two members differ".into());
    }
    if !quorums_intersect(from, to) {
        return Err("a quorum of each decides alone".into());
    }
    if let Some(id) = to
        .voters
        .iter()
        .flatten()
        .find(|id| !to.members.contains_key(id))
    {
        return Err(format!("m{id} votes and is no member"));
    }
    let demoted = |id: &&u64| from.is_voter(**id) && !to.is_voter(**id);
    if let Some(id) = to.members.keys().find(demoted) {
        return Err(format!("m{id} voted and does no more"));
    }
    // A member that was added as a voter begins to vote without a request.
    let is_promoted = |id: &&u64| {
        let was_learner =
            !from.is_voter(**id) && from.members.get(id).is_none_or(|it| !it.added_as_voter);
        was_learner && to.is_voter(**id)
    };
    let mut promoted = to.members.keys().filter(is_promoted).copied();
    let step = match first.map(|id| (id, from.members.get(&id), to.members.get(&id))) {
        None => promoted.next().map(|id| Step::Promoted { id }),
        Some((id, _, None)) => Some(Step::Removed { id }),
        Some((id, None, Some(peer))) => Some(Step::Added {
            id,
            peer: peer.clone(),
        }),
        Some((id, Some(before), Some(peer))) => {
            let urls = peer.urls.clone();
            let mut expected = before.clone();
            expected.urls.clone_from(&urls);
            if *peer != expected {
                return Err(format!("more than the URLs of m{id} changed"));
            }
            Some(Step::Updated { id, urls })
        }
    };
    if let Some(id) = promoted.next() {
        return Err(format!("m{id} was promoted along with another change"));
    }
    Ok(step.unwrap_or(Step::Internal))
}

/// Whether every quorum of one intersects every quorum of the other. There are so few members that all can be tried.
fn quorums_intersect(one: &Configuration, other: &Configuration) -> bool {
    let both = one.voters.iter().chain(&other.voters).flatten();
    let both: BTreeSet<u64> = both.copied().collect();
    (0..1_u64 << both.len()).all(|mask| {
        let (mut inside, mut outside) = (BTreeSet::new(), BTreeSet::new());
        for (place, id) in both.iter().enumerate() {
            let side = if mask >> place & 1 == 1 {
                &mut inside
            } else {
                &mut outside
            };
            side.insert(*id);
        }
        !(one.is_quorum(&inside) && other.is_quorum(&outside))
    })
}

#[cfg(test)]
pub(crate) mod tests;
