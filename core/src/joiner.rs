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

use std::collections::{BTreeMap, BTreeSet};

use crate::api::join::{
    ClusterDescription, Intent, JoinRequest, JoinResponse, MemberList, Obstacle, Verdict,
};

/// The member to which a data directory belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The id of its cluster.
    pub cluster_id: u64,
    /// Its member id.
    pub member_id: u64,
}

impl Owner {
    /// The request with which a member without a leader finds out whether it was removed, and the URLs to send it to. The
    /// peers in its own log cannot tell it, if all of them were replaced while it was down.
    pub fn ask_for_removal(self, name: &str, list: &str) -> (JoinRequest, BTreeSet<String>) {
        Joiner::new(name.to_owned(), self.member_id, None).begin_round(list)
    }

    /// Whether one of the responses to that request proves the removal.
    pub fn is_removed(self, responses: &[JoinResponse]) -> bool {
        responses.iter().any(|it| matches!(it, JoinResponse::Member(cluster, Verdict::Removed) if cluster.id == self.cluster_id))
    }
}

/// The request that must precede `--force-new-cluster`, and the URLs to send it to. `id` must belong to no member.
pub fn ask_before_forcing(name: &str, id: u64, list: &str) -> (JoinRequest, BTreeSet<String>) {
    Joiner::new(name.to_owned(), id, None).begin_round(list)
}

/// Whether the responses to that request prove that the listed members have lost their quorum for good, or `None` if they
/// prove nothing. The others give up their data to join a forced member, so a forgotten flag must have no effect.
pub fn may_force(list: &str, responses: &[JoinResponse]) -> Option<bool> {
    let mut survivors = MemberList(list).names();
    let count = survivors.len();
    for response in responses {
        match response {
            JoinResponse::Empty { name, .. } | JoinResponse::HasOldData(name) => {
                _ = survivors.remove(name.as_str())
            }
            JoinResponse::Member(_, Verdict::Wait(Obstacle::NoQuorum)) => {}
            JoinResponse::Member(..) => return Some(false),
        }
    }
    (count == 1 || 2 * survivors.len() <= count).then_some(true)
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
    may_bootstrap: bool,
    intent: Intent,
    /// The members that the last round would have bootstrapped.
    proposed: BTreeMap<u64, Vec<String>>,
    /// The peer URLs of the cluster's members. A stale list may lack the leader.
    discovered: BTreeSet<String>,
    is_round_void: bool,
}

impl Joiner {
    /// `id` must be random, and must be stored in the data directory until the member has started. `former` owns
    /// the data that this process has but cannot use, because they are damaged or their member was removed.
    pub fn new(name: String, id: u64, former: Option<Owner>) -> Self {
        Self {
            name,
            id,
            former,
            list: String::new(),
            may_bootstrap: false,
            intent: Intent::Ask,
            proposed: BTreeMap::new(),
            discovered: BTreeSet::new(),
            is_round_void: false,
        }
    }

    /// Begins a round with the current [`MemberList`]. Returns the request, and the peer URLs to send it to.
    pub fn begin_round(&mut self, list: &str) -> (JoinRequest, BTreeSet<String>) {
        list.clone_into(&mut self.list);
        self.is_round_void = false;
        let request = JoinRequest {
            name: self.name.clone(),
            peer_urls: MemberList(list).urls_of(&self.name),
            id: self.id,
            intent: self.intent,
            obstacle: None,
        };
        let mut urls = self.discovered.clone();
        urls.extend(MemberList(list).entries().map(|(_, url)| url.to_owned()));
        urls.retain(|it| !request.peer_urls.is_empty() && !request.peer_urls.contains(it));
        (request, urls)
    }

    /// Answers another process.
    pub fn answer(&mut self, request: &JoinRequest) -> JoinResponse {
        if self.former.is_some() {
            return JoinResponse::HasOldData(self.name.clone());
        }
        self.is_round_void |= request.intent == Intent::Bootstrap;
        JoinResponse::Empty {
            name: self.name.clone(),
            id: self.id,
            list: self.list.clone(),
            may_bootstrap: self.may_bootstrap,
        }
    }

    /// Whether backups could be all that prevents a bootstrap, so that the caller must look for them.
    pub fn needs_backup_check(&self, responses: &[JoinResponse]) -> bool {
        self.empty_members(responses).is_ok()
    }

    /// Ends the round with the responses that have arrived. `may_bootstrap` says that the caller has just found no backups.
    pub fn end_round(&mut self, responses: &[JoinResponse], may_bootstrap: bool) -> Decision {
        let proposed = std::mem::take(&mut self.proposed);
        self.intent = Intent::Ask;
        if self.is_round_void {
            return Decision::Continue;
        }
        self.may_bootstrap = may_bootstrap;
        let verdicts = responses.iter().filter_map(|response| match response {
            JoinResponse::Member(cluster, verdict) => {
                Some((cluster, self.check_owner(cluster, *verdict)))
            }
            _ => None,
        });
        match verdicts.min_by_key(|(_, verdict)| *verdict) {
            Some((cluster, verdict)) => self.join(cluster, verdict),
            None => self
                .bootstrap(responses, &proposed)
                .unwrap_or_else(Decision::Wait),
        }
    }

    /// Old data may be given up only after their own cluster has removed their member.
    fn check_owner(&self, cluster: &ClusterDescription, verdict: Verdict) -> Verdict {
        let is_foreign = |former: Owner| {
            former.cluster_id != cluster.id
                || matches!(verdict, Verdict::Added | Verdict::MayAdd)
                    && cluster.members.contains_key(&former.member_id)
        };
        match self.former.is_some_and(is_foreign) {
            true => Verdict::Wait(Obstacle::ForeignData),
            false => verdict,
        }
    }

    fn join(&mut self, cluster: &ClusterDescription, verdict: Verdict) -> Decision {
        self.discovered = cluster.members.values().flatten().cloned().collect();
        self.intent = match verdict {
            Verdict::Removed => return Decision::DrawNewId,
            Verdict::Added => return Decision::Start(cluster.clone()),
            Verdict::Wait(obstacle) => return Decision::Wait(obstacle),
            Verdict::MayReplace(id) => Intent::Replace(id),
            Verdict::MayAdd => Intent::Add,
        };
        Decision::Continue
    }

    fn bootstrap(
        &mut self,
        responses: &[JoinResponse],
        proposed: &BTreeMap<u64, Vec<String>>,
    ) -> Result<Decision, Obstacle> {
        let members = self.empty_members(responses)?;
        let objects = |it: &_| {
            matches!(
                it,
                JoinResponse::Empty {
                    may_bootstrap: false,
                    ..
                }
            )
        };
        if !self.may_bootstrap || responses.iter().any(objects) {
            return Err(Obstacle::Backups);
        }
        if members == *proposed {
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

    /// The ids and peer URLs of the listed members, if all of them are empty and have the same list.
    fn empty_members(
        &self,
        responses: &[JoinResponse],
    ) -> Result<BTreeMap<u64, Vec<String>>, Obstacle> {
        let own_list = MemberList(&self.list);
        if !own_list.names().contains(self.name.as_str()) {
            return Err(Obstacle::Unlisted);
        }
        if self.former.is_some()
            || responses
                .iter()
                .any(|it| !matches!(it, JoinResponse::Empty { .. }))
        {
            return Err(Obstacle::NoQuorum);
        }
        // A stale DNS record can lead to another member, so responses count by the name in them.
        let mut ids = BTreeMap::from([(self.name.as_str(), self.id)]);
        for response in responses {
            if let JoinResponse::Empty { name, id, list, .. } = response {
                if *list != self.list {
                    return Err(Obstacle::ListsDiffer);
                }
                ids.entry(name).or_insert(*id);
            }
        }
        let member = |name| Some((*ids.get(name)?, own_list.urls_of(name)));
        let members: Option<_> = own_list.names().into_iter().map(member).collect();
        members.ok_or(Obstacle::MemberIsSilent)
    }
}

#[cfg(test)]
mod tests;
