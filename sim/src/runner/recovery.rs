//! Repairs the membership in the recovery phase. It completes the changes that clients left unfinished, and checks that
//! every member then participates.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::api::response::MemberInfo;

use crate::clients::client::Client;
use crate::clients::membership::remove;
use crate::cluster::Cluster;
use crate::cluster::nodes::NodeState;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Bounds a wait for members that may need a snapshot first. A snapshot may take as long as it needs, because small chunks
/// on a slow link take minutes. But one that keeps starting over makes no progress.
pub(super) struct Tries<'a> {
    cluster: &'a Cluster,
    max: u64,
    /// The tries since a snapshot last got further than before.
    taken: u64,
    furthest_chunks: BTreeMap<u64, Option<u64>>,
}

impl<'a> Tries<'a> {
    pub(super) fn new(cluster: &'a Cluster, max: u64) -> Self {
        cluster.network.borrow_mut().furthest_chunks.clear();
        Self {
            cluster,
            max,
            taken: 0,
            furthest_chunks: BTreeMap::new(),
        }
    }

    /// Whether another try is allowed.
    pub(super) fn take(&mut self) -> bool {
        let chunks = &self.cluster.network.borrow().furthest_chunks;
        if *chunks != self.furthest_chunks {
            (self.furthest_chunks, self.taken) = (chunks.clone(), 0);
        }
        self.taken += 1;
        self.taken <= self.max
    }
}

/// Removes members without a node, starts members that never ran, and waits until all members that were added as voters
/// vote, and also the learners if leaders promote them. Then the newest voter must be able to lead.
pub(crate) async fn repair_membership(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut client = Client::new(Rc::clone(cluster), REPAIRER);
    // First the changes of clients are completed, and what leaders still do for them.
    while cluster.coordination.in_flight.get() > 0 || cluster.coordination.replacing.get() {
        sleep(PAUSE).await;
    }
    sleep(SETTLE).await;
    let mut tries = Tries::new(cluster, TRIES);
    while tries.take() {
        if let Ending::Listed(list) = client
            .perform(Op::List {
                serializable: false,
            })
            .await
            && take_part(&mut client, &list).await
        {
            return newest_voter_leads(cluster, &mut client).await;
        }
        sleep(PAUSE).await;
    }
    let checkers = cluster.checkers.borrow();
    let details = format!(
        "some members do not take part: {:?}",
        checkers.memberships.newest()
    );
    Err(Failure::new("liveness", details))
}

/// Repairs what is wrong with the members of a list. Returns whether nothing was.
async fn take_part(client: &mut Client, list: &[MemberInfo]) -> bool {
    let cluster = Rc::clone(&client.cluster);
    let mut all = true;
    for info in list {
        let state = cluster.nodes.borrow().state(info.id);
        match state {
            Some(NodeState::InService) => {}
            None => {
                all = false;
                cluster.add_node(info.id);
            }
            Some(NodeState::Removed | NodeState::Destroyed) => {
                all = false;
                remove(client, info.id).await;
            }
        }
    }
    let checkers = cluster.checkers.borrow();
    let may_stay = |info: &MemberInfo| info.is_learner && cluster.world.auto_promote_learners == 0;
    let settled = checkers.memberships.newest().is_some_and(|now| {
        now.is_listed_as(list)
            && now.voters.len() == 1
            && list
                .iter()
                .all(|info| may_stay(info) || now.is_voter(info.id))
    });
    all && settled
}

async fn newest_voter_leads(cluster: &Rc<Cluster>, client: &mut Client) -> Result<(), Failure> {
    let voter = {
        let checkers = cluster.checkers.borrow();
        let now = checkers.memberships.newest();
        now.and_then(|now| now.voters.iter().flatten().max().copied())
    };
    let to = voter.ok_or_else(|| Failure::new("liveness", "there is no voter"))?;
    let mut tries = Tries::new(cluster, TRIES);
    while tries.take() {
        let asked = client.perform(Op::Transfer { to }).await;
        let leads = cluster.process(to).is_some_and(|process| {
            let published = process.published.borrow();
            published.leader == Some(to)
        });
        if matches!(asked, Ending::Transferred) || leads {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
    let details = format!("m{to} votes and cannot lead");
    Err(Failure::new("liveness", details))
}

/// Restarts all removed members, and waits until they learn of their removal. Members that know too few of the current
/// voters to find out are exempt.
pub(crate) async fn check_removed_are_told(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    for id in cluster.nodes.borrow().in_state(NodeState::Removed) {
        cluster.restart_removed(id);
    }
    let mut left = Vec::new();
    for _ in 0..TRIES {
        left = running_removed(cluster);
        if left.is_empty() {
            return Ok(());
        }
        sleep(PAUSE).await;
    }
    let details = format!("removed members are not told: {left:?}");
    Err(Failure::new("liveness", details))
}

/// The removed members that run although they could have learned of their removal: enough of the voters that they last
/// knew are still members. One of two is enough, otherwise a majority. A member whose addition was never committed was
/// not removed.
fn running_removed(cluster: &Cluster) -> Vec<u64> {
    let checkers = cluster.checkers.borrow();
    let Some(now) = checkers.memberships.newest() else {
        return Vec::new();
    };
    let all = cluster.nodes.borrow().all();
    let was_one = |id: &u64| {
        let mut agreed = checkers.memberships.committed();
        agreed.any(|agreed| agreed.configuration.members.contains_key(id))
    };
    let removed = all
        .into_iter()
        .filter(|id| !now.members.contains_key(id) && was_one(id));
    let can_learn_of_removal = |id: &u64| {
        let newest = cluster
            .process(*id)
            .and_then(|process| process.newest_membership.borrow().clone());
        newest.is_some_and(|newest| {
            let others: BTreeSet<u64> = newest.voters.iter().flatten().copied().collect();
            let others = || others.iter().filter(|other| *other != id);
            let serving = others().filter(|other| now.members.contains_key(other));
            let enough = match others().count() {
                2 => 1,
                count => count / 2 + 1,
            };
            serving.count() >= enough
        })
    };
    removed.filter(can_learn_of_removal).collect()
}

/// The members that an operator lists for a new member. Before any membership is committed, these are the initial
/// members.
pub(crate) fn members_listed(cluster: &Cluster) -> BTreeMap<u64, Vec<String>> {
    let checkers = cluster.checkers.borrow();
    match checkers.memberships.newest() {
        Some(newest) => {
            let members = newest.members.iter();
            members.map(|(id, peer)| (*id, peer.urls.clone())).collect()
        }
        None => (1..=cluster.world.members)
            .map(|id| (id, vec![format!("http://m{id}")]))
            .collect(),
    }
}

/// The number of this client.
const REPAIRER: u64 = 1001;
const TRIES: u64 = 300;
const PAUSE: Duration = Duration::from_millis(200);
/// Longer than a leader works on a change for a client.
const SETTLE: Duration = Duration::from_secs(4);
