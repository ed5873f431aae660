//! What a member tells others about itself and its cluster, and what it concludes from their answers.

use serde::{Deserialize, Serialize};

use super::history::{Address, Fork, History};
use super::join::MemberList;
use super::response::MemberInfo;

/// A member and its cluster, as that member knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The member, with the URLs that it advertises.
    pub member: Address,
    /// Its history. The id is 0 while the member catches up, because its state may then be from before a fork.
    pub history: History,
    /// The forks that have led to that history, oldest first. A question leaves them out.
    pub forks: Vec<Fork>,
    /// The newest membership in its log, which may not be committed.
    pub members: Vec<MemberInfo>,
    /// The ids of the removed members, in ascending order. A question may lack some.
    pub removed: Vec<u64>,
    /// The index of the newest membership.
    pub membership_index: u64,
    /// The cluster's desired [`MemberList`], or else the member's own. It is empty without `--initial-cluster-state auto`.
    pub list: String,
    /// The leader with which it is in contact.
    pub leader: Option<u64>,
    /// If it leads, the members that have responded to it within an election timeout.
    pub followers: Vec<u64>,
    /// See [`Condition::is_fenced`](super::condition::Condition::is_fenced).
    pub is_fenced: bool,
    /// See [`Condition::awaits_majority`](super::condition::Condition::awaits_majority).
    pub awaits_majority: bool,
    /// The index of its last applied entry.
    pub applied: u64,
}

impl Standing {
    /// Whether it takes the writes of clients.
    pub fn serves(&self) -> bool {
        self.leader.is_some() && self.history.id != 0 && !self.is_fenced && !self.awaits_majority
    }

    /// Whether it is the leader, and is in contact with a quorum.
    pub fn leads(&self) -> bool {
        self.leader == Some(self.member.id)
    }

    /// Whether it advertises this peer URL.
    pub fn is_at(&self, url: &str) -> bool {
        self.member.peer_urls.iter().any(|it| it == url)
    }

    /// Whether its membership has this id.
    pub fn has_member(&self, id: u64) -> bool {
        self.members.iter().any(|it| it.id == id)
    }

    /// The names and peer URLs on its list and in its membership. A member that has never started has an empty name.
    pub fn addresses(&self) -> impl Iterator<Item = (&str, &str)> {
        let members = self.members.iter();
        let entries = members.flat_map(|it| it.peer_urls.iter().map(|url| (&*it.name, &**url)));
        MemberList(&self.list).entries().chain(entries)
    }

    /// Whether one of its [addresses](Self::addresses) is that of a process with this name and these URLs.
    pub fn lists(&self, name: &str, urls: &[String]) -> bool {
        let mut addresses = self.addresses();
        addresses.any(|(listed, url)| {
            (listed.is_empty() || listed == name) && urls.iter().any(|it| it == url)
        })
    }

    /// Describes it as the process at `url`.
    pub fn to_rival(&self, url: &str) -> Rival {
        Rival {
            name: self.member.name.clone(),
            url: url.to_owned(),
            history: self.history,
        }
    }
}

/// A member of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rival {
    /// Its name.
    pub name: String,
    /// Its peer URL.
    pub url: String,
    /// Its history.
    pub history: History,
}

/// Why a member no longer serves. The caller stores it, and passes it to each later process on the same data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The member that is fenced.
    pub member_id: u64,
    /// The member whose word was the evidence.
    pub by: Rival,
    /// The rule that applied.
    pub cause: FenceCause,
}

/// The rules by which a member is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceCause {
    /// One of its members was forced into the other cluster.
    Force,
    /// It leads an earlier membership of the other cluster, so it runs on an old volume.
    Superseded,
    /// It was waiting for a majority of its list, and the other cluster serves on that list.
    Minority,
}

/// What a [`Rival`] is to the member that has found it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conflict {
    /// It takes writes.
    SplitBrain,
    /// It has answered at a known address, and takes no writes.
    OtherData,
    /// It has called from an unknown address, and counts this member among its present or former ones.
    Claim,
    /// It has this member's id and address, so this member runs on a copy of its data.
    Original,
}

/// What a member has found out about other clusters. It is only for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Set once this member is fenced.
    pub fence: Option<Fence>,
    /// Whether its cluster has been waiting for a majority of its list for longer than a normal start takes.
    pub awaits_majority: bool,
    /// The members of other clusters that have recently answered or called.
    pub conflicts: Vec<(Conflict, Rival)>,
    /// The names of the members that act as leaders, and whose logs lack entries that this member has.
    pub refused_leaders: Vec<String>,
}

impl Conflict {
    /// Whether clients can get different data from the two sides.
    pub fn is_critical(self) -> bool {
        matches!(self, Self::SplitBrain | Self::Original)
    }
}

impl Findings {
    /// Whether an operator must act.
    pub fn is_critical(&self) -> bool {
        self.fence.is_some()
            || self.awaits_majority
            || !self.refused_leaders.is_empty()
            || self.conflicts.iter().any(|it| it.0.is_critical())
    }
}
