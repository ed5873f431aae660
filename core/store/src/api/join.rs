//! The messages with which a process asks who is at a peer URL and, in `--initial-cluster-state auto`, asks to join.
//!
//! They travel in the encoding of `storage::codec`, so fields and variants must keep their order.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::history::History;
use super::response::MemberInfo;
use super::standing::Standing;

/// A list of members as `name=url,name=url`, sorted so that equal lists have equal texts.
#[derive(Debug, Clone, Copy)]
pub struct MemberList<'a>(pub &'a str);

impl<'a> MemberList<'a> {
    /// Pairs of a name and a peer URL. A name occurs once for each of its URLs.
    pub fn entries(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.0.split(',').filter_map(|it| it.split_once('='))
    }

    /// The names of the members.
    pub fn names(self) -> BTreeSet<&'a str> {
        self.entries().map(|(name, _)| name).collect()
    }

    /// The peer URLs of a member, or none if it is not listed.
    pub fn urls_of(self, name: &str) -> Vec<String> {
        let own = self.entries().filter(|it| it.0 == name);
        own.map(|(_, url)| url.to_owned()).collect()
    }

    /// The name under which a member is listed. Its name or one of its URLs must match, so either can be changed.
    pub fn name_of(self, member: &MemberInfo) -> Option<&'a str> {
        let by_url = self
            .entries()
            .find(|(_, url)| member.peer_urls.iter().any(|it| it == url));
        let found = by_url.or_else(|| self.entries().find(|(name, _)| *name == member.name));
        found.map(|(name, _)| name)
    }
}

/// A request to the process at a peer URL. Its sender repeats it in rounds. The default asks only who is there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The sender's name.
    pub name: String,
    /// The sender's peer URLs, according to its own list.
    pub peer_urls: Vec<String>,
    /// The member id that the sender has drawn, or already has.
    pub id: u64,
    /// What the sender wants.
    pub intent: Intent,
    /// Why the sender has been waiting for a while, for the receiver's console.
    pub obstacle: Option<Obstacle>,
    /// The sender's standing, if it is a running member.
    pub standing: Option<Standing>,
    /// The only history that may act on the intent.
    pub addressee: Option<History>,
}

/// The purpose of a [`Question`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// Changes nothing.
    #[default]
    Ask,
    /// The sender bootstraps a cluster if all receivers are still empty.
    Bootstrap,
    /// Asks the leader to remove the sender's former self. Naming its id keeps a late request from removing a successor.
    Replace(u64),
    /// Asks the leader to add the sender as a learner.
    Add,
}

/// The response to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The receiver has no data.
    Empty {
        /// Its name.
        name: String,
        /// The member id that it has drawn.
        id: u64,
        /// Its [`MemberList`].
        list: String,
        /// Whether it has found no backups, or was told to ignore them.
        may_bootstrap: bool,
        /// Whether it has not listened for long enough to have been called by an existing cluster.
        is_listening: bool,
        /// Whether an existing cluster lists it.
        is_expected: bool,
    },
    /// The receiver has data that it cannot use.
    HasOldData {
        /// Its name.
        name: String,
    },
    /// The receiver is a member.
    Member {
        /// Its cluster.
        cluster: ClusterDescription,
        /// What it says about the id in the question.
        verdict: JoinVerdict,
        /// Its standing.
        standing: Box<Standing>,
    },
    /// The receiver is a member of etcd. No process sends this; the sender of the question finds it out.
    Etcd {
        /// The id of its cluster.
        cluster_id: u64,
        /// Whether that cluster has a quorum.
        serves: bool,
    },
}

impl Answer {
    /// The receiver's standing, if it is a member.
    pub fn standing(&self) -> Option<&Standing> {
        match self {
            Self::Member { standing, .. } => Some(standing),
            Self::Empty { .. } | Self::HasOldData { .. } | Self::Etcd { .. } => None,
        }
    }
}

/// A cluster as one of its members knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDescription {
    /// The cluster id.
    pub id: u64,
    /// The peer URLs of the committed members, by id.
    pub members: BTreeMap<u64, Vec<String>>,
    /// Whether these are the members that bootstrap the cluster.
    pub is_initial: bool,
}

/// What a member says about the id in a request. The order is that of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JoinVerdict {
    /// Its removal is committed.
    Removed,
    /// Its addition is committed.
    Added,
    /// The leader is ready to remove the former self with this id.
    MayReplace(u64),
    /// The leader is ready to add it.
    MayAdd,
    /// It has to wait.
    Wait(Obstacle),
}

/// Why a process can neither join nor bootstrap a cluster. The order is that of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Obstacle {
    /// The cluster has no desired list.
    NotManaged,
    /// The desired list, or the process's own, lacks its name or has other URLs for it.
    Unlisted,
    /// Its former self still answers the leader.
    FormerSelfIsActive,
    /// Another member is joining.
    OtherIsJoining,
    /// There is a leader, but it has not answered or has only just been elected.
    LeaderIsSilent,
    /// Some member has data, but there is no leader.
    NoQuorum,
    /// Its old data belong to another cluster, or to a member that has not been removed.
    ForeignData,
    /// A listed member has not answered, and may have data.
    MemberIsSilent,
    /// All listed members are empty, but their lists differ.
    ListsDiffer,
    /// All listed members are empty, but there may be backups.
    Backups,
    /// All listed members are empty, but an existing cluster lists one of them.
    Expected,
    /// The listed members or the callers are in several clusters, between which an operator must choose.
    SeveralClusters,
}
