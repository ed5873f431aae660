//! What a process tells others about itself and its cluster, and what a member concludes from that.

use serde::{Deserialize, Serialize};

use super::history::{Address, Fork, History, Position};
use super::join::MemberList;

/// A member and its cluster, as that member knows them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The member, with the URLs that it advertises.
    pub member: Address,
    /// Its history. The id is 0 while the member catches up, because its state may then be from before a fork.
    pub history: History,
    /// The forks that have led to that history, oldest first. A question leaves them out.
    pub forks: Vec<Fork>,
    /// The ids of all removed members. A question leaves them out.
    pub removed: Vec<u64>,
    /// The committed members.
    pub members: Vec<Address>,
    /// The cluster's desired [`MemberList`], or else the member's own. It is empty without `--initial-cluster-state auto`.
    pub list: String,
    /// Whether the member is in contact with a leader. That of a follower may have lost its quorum.
    pub has_leader: bool,
    /// Whether the member has yielded to another history.
    pub has_yielded: bool,
    /// The end of its log, if it is about to force a new cluster.
    pub forces_from: Option<Position>,
    /// No client write in its log or its state is later than this.
    pub last_write: Position,
    /// The revision of its store.
    pub revision: i64,
    /// The index of its last applied entry.
    pub applied: u64,
    /// The index of its last committed membership, or 0 if it is not known.
    pub membership_index: u64,
    /// The ids of those `members` that are learners.
    pub learners: Vec<u64>,
    /// Its revision when it first found another cluster that is still serving.
    pub contested_revision: Option<i64>,
    /// In an answer to another history, checksums of what the caller's newest revision and those before it have written here,
    /// newest first and as far as that is still known. They also cover the present users, roles and quotas.
    pub callers_checksums: Vec<u32>,
    /// The ids of the members whose removal is in its log, but not applied. After a restart, even an acknowledged removal may
    /// wait for a leader. They keep a cluster from yielding, and decide nothing else.
    pub unapplied_removals: Vec<u64>,
    /// In an answer, the number of read indexes that this process has obtained. It asks for one whenever another history
    /// calls, so the number rises between two answers if its cluster has a quorum.
    pub confirmed_reads: u64,
}

impl Standing {
    /// Whether its store has never had a key, and its log holds none either. A root user or a checkpoint, which both count for
    /// `last_write`, make no difference.
    pub fn is_unused(&self) -> bool {
        self.revision == 1 && self.last_write.index <= self.applied
    }

    /// Whether this is the process that belongs at `url`. A stale name or a recycled IP address leads to one that advertises
    /// other URLs.
    pub fn is_at(&self, url: &str) -> bool {
        self.member.peer_urls.iter().any(|it| it == url)
    }

    /// The names and peer URLs of the listed and the committed members. A member that has never started has an empty name.
    pub fn addresses(&self) -> impl Iterator<Item = (&str, &str)> {
        MemberList(&self.list)
            .entries()
            .chain(self.members.iter().flat_map(Address::entries))
    }

    /// The committed voters. Only they support a claim, because a learner may never have started.
    pub fn voters(&self) -> impl Iterator<Item = &Address> {
        let members = self.members.iter();
        members.filter(|it| !self.learners.contains(&it.id))
    }

    /// The names and peer URLs of the members that its forks have left.
    pub fn left_addresses(&self) -> impl Iterator<Item = (&str, &str)> {
        let left = self.forks.iter().flat_map(|it| &it.left);
        left.flat_map(Address::entries)
    }
}

impl Address {
    fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.peer_urls.iter().map(|url| (&*self.name, &**url))
    }

    /// Whether this is the member that is listed under this name and URL. An empty name matches any.
    pub fn is(&self, (name, url): (&str, &str)) -> bool {
        (name.is_empty() || name == self.name) && self.peer_urls.iter().any(|it| it == url)
    }
}

/// A member of another history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rival {
    /// Its name.
    pub name: String,
    /// Its peer URL.
    pub url: String,
    /// Its history.
    pub history: History,
}

/// Why a member has stopped serving. The caller stores it, and passes it to each later process on the same data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Yielded {
    /// The member that has yielded.
    pub member_id: u64,
    /// The member whose answer was the evidence.
    pub to: Rival,
    /// Whether that side was forced to leave this one. Otherwise it has the better claim to the listed members.
    pub by_force: bool,
    /// The member that was forced out of this history, or 0. The force does not count if this history has removed it.
    pub forced_member: u64,
    /// Whether this member may have acknowledged writes since the two sides parted.
    pub may_have_writes: bool,
    /// Whether its last process was started with a `--force-new-cluster` that no other member can object to. The next start
    /// must then ignore that flag: it has only been left in place, and a restart must not overturn the winner.
    pub ignores_force: bool,
}

/// What a member has found at the addresses that it knows. It is only for the operator.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Findings {
    /// Set once this member has yielded.
    pub yielded: Option<Yielded>,
    /// The members of other histories that have answered with a leader, or have called with one under this cluster's id.
    pub serving: Vec<Rival>,
    /// The members of other histories that have answered without a leader.
    pub stopped: Vec<Rival>,
    /// The members of other histories that have recently called, and that list this member or once did. Their claims are unverified.
    pub callers: Vec<Rival>,
    /// The names of the members that act as leaders, and whose logs lack entries that this member has.
    pub refused_leaders: Vec<String>,
    /// The peer URL at which another process with this member's id has answered. This one then runs on a copy.
    pub original: Option<String>,
}
