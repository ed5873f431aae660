//! Clients that change the membership through any member. They add voters and learners, promote learners (sometimes too
//! early), remove members (including the leader or one that is down), change peer URLs, and replace destroyed nodes.
//! New members start with an empty disk. Some are started before they are added, some afterwards, and some never.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::api::error::MembershipError;
use metastore_core::api::error::RequestError;
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::response::MemberInfo;

use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::nodes::NodeState;
use crate::runner::sometimes::Situation;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    while client.is_active() {
        let rest = client.rng.between(50, 2500);
        sleep(Duration::from_millis(rest)).await;
        if client.cluster.coordination.replacing.get() || !client.is_active() {
            continue;
        }
        let serializable = client.rng.permille(200);
        let listed = client.perform(Op::List { serializable }).await;
        let Ending::Listed(list) = listed else {
            continue;
        };
        if list.is_empty() || client.cluster.coordination.replacing.get() {
            continue;
        }
        start_added(&mut client, &list);
        next_change(&mut client, &list).await;
    }
}

/// Starts some of the members that were added and never ran.
fn start_added(client: &mut Client, list: &[MemberInfo]) {
    for info in list {
        let ran = client.cluster.nodes.borrow().state(info.id);
        if ran.is_none() && client.rng.permille(500) {
            client.cluster.add_node(info.id);
        }
    }
}

async fn next_change(client: &mut Client, list: &[MemberInfo]) {
    let voters: Vec<u64> = ids(list, |info| !info.is_learner);
    let learners: Vec<u64> = ids(list, |info| info.is_learner);
    let everybody: Vec<u64> = ids(list, |_| true);
    let some = |client: &mut Client, of: &[u64]| of[client.rng.index(of.len())];
    match client.rng.between(0, 99) {
        0..=34 if list.len() < MEMBERS_MAX => {
            add(client).await;
        }
        0..=54 if !learners.is_empty() => {
            let id = some(client, &learners);
            change_membership(client, MembershipChange::Promote { id }).await;
        }
        35..=64 => {
            let id = member_to_remove(client, &everybody);
            change_membership(client, MembershipChange::Remove { id }).await;
        }
        65..=71 => {
            let id = some(client, &everybody);
            let peer_urls = vec![url(client, id)];
            change_membership(client, MembershipChange::Update { id, peer_urls }).await;
        }
        72..=82 => {
            let id = some(client, &everybody);
            replace(client, id).await;
        }
        83..=89 if !voters.is_empty() => {
            let to = some(client, &voters);
            client.perform(Op::Transfer { to }).await;
        }
        _ => invalid_change(client, list).await,
    }
}

fn ids(list: &[MemberInfo], which: impl Fn(&MemberInfo) -> bool) -> Vec<u64> {
    let which = list.iter().filter(|info| which(info));
    which.map(|info| info.id).collect()
}

/// Any member, preferably the leader or one that is down.
fn member_to_remove(client: &mut Client, everybody: &[u64]) -> u64 {
    let cluster = &client.cluster;
    let here = cluster.process(client.member);
    let leader = here.and_then(|process| process.published.borrow().leader);
    let down = everybody
        .iter()
        .find(|id| cluster.process(**id).is_none())
        .copied();
    let any = everybody[client.rng.index(everybody.len())];
    match client.rng.index(4) {
        0 => leader.filter(|id| everybody.contains(id)).unwrap_or(any),
        1 => down.unwrap_or(any),
        _ => any,
    }
}

/// Adds a member with an unused id, and usually starts it. Some learners are promoted immediately. Returns whether the
/// member was certainly added.
pub(crate) async fn add(client: &mut Client) -> bool {
    let id = client.cluster.nodes.borrow_mut().new_id();
    if client.rng.permille(200) {
        client.cluster.add_node(id);
    }
    let learner = client.rng.permille(400);
    let new_urls = vec![url(client, id)];
    let old_urls = urls_of_removed(&client.cluster).filter(|_| id.is_multiple_of(2));
    let is_at_old_address = old_urls.is_some();
    let peer_urls = old_urls.unwrap_or(new_urls);
    let ending = change_membership(
        client,
        MembershipChange::Add {
            id,
            peer_urls,
            learner,
        },
    )
    .await;
    let added = matches!(ending, Ending::Changed(_));
    client
        .cluster
        .sometimes
        .saw_if(added && is_at_old_address, Situation::AddedAtOldAddress);
    if learner && added && client.rng.permille(300) {
        change_membership(client, MembershipChange::Promote { id }).await;
    }
    if !ending.had_no_effect() && client.rng.permille(700) {
        client.cluster.add_node(id);
    }
    added
}

/// The peer URLs of the member that was removed last, unless another one has them.
fn urls_of_removed(cluster: &Cluster) -> Option<Vec<String>> {
    let memberships = &cluster.checkers.borrow().memberships;
    let members = &memberships.newest()?.members;
    let earlier = memberships.committed().rev();
    let (_, removed) = earlier
        .flat_map(|it| &it.configuration.members)
        .find(|(id, _)| !members.contains_key(id))?;
    members
        .values()
        .all(|it| it.urls != removed.urls)
        .then(|| removed.urls.clone())
}

/// Requests a change that must be rejected in any state.
async fn invalid_change(client: &mut Client, list: &[MemberInfo]) {
    let place = client.rng.index(list.len());
    let there = &list[place];
    let left = client.cluster.nodes.borrow().in_state(NodeState::Removed);
    let nobody = client.cluster.nodes.borrow_mut().new_id();
    let change = match client.rng.index(4) {
        0 => MembershipChange::Remove { id: nobody },
        1 => MembershipChange::Add {
            id: left.last().copied().unwrap_or(there.id),
            peer_urls: vec![url(client, nobody)],
            learner: false,
        },
        2 => MembershipChange::Add {
            id: nobody,
            peer_urls: there.peer_urls.clone(),
            learner: true,
        },
        _ => MembershipChange::Promote { id: nobody },
    };
    change_membership(client, change).await;
}

/// A peer URL that no other member has.
fn url(client: &mut Client, id: u64) -> String {
    let mark = String::from_utf8_lossy(&client.unique_word()).into_owned();
    format!("http://m{id}/{mark}")
}

/// Requests one change, and remembers it if its outcome is unknown.
pub(crate) async fn change_membership(client: &mut Client, change: MembershipChange) -> Ending {
    let cluster = Rc::clone(&client.cluster);
    let in_flight = &cluster.coordination.in_flight;
    in_flight.set(in_flight.get() + 1);
    let ending = client.perform(Op::Change(change.clone())).await;
    in_flight.set(in_flight.get() - 1);
    let known = matches!(ending, Ending::Changed(_)) || ending.had_no_effect();
    if let MembershipChange::Remove { id } | MembershipChange::Promote { id } = change
        && !known
    {
        cluster.coordination.uncertain.borrow_mut().insert(id);
    }
    ending
}

/// Destroys a member's node, removes the member, and adds another under a new id.
async fn replace(client: &mut Client, id: u64) {
    let cluster = Rc::clone(&client.cluster);
    cluster.coordination.replacing.set(true);
    for _ in 0..QUIET_TRIES {
        if cluster.coordination.in_flight.get() == 0 {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    if cluster.coordination.in_flight.get() == 0 && client.is_active() && can_lose(&cluster, id) {
        cluster.destroy(id);
        if client.rng.permille(500) {
            sleep(Duration::from_millis(1500)).await;
        }
        let mut out = false;
        while client.is_active() && !out {
            out = remove(client, id).await;
            if !out {
                sleep(Duration::from_millis(300)).await;
            }
        }
        let replaced = client.is_active() && add(client).await && out;
        let some = &cluster.sometimes;
        some.saw_if(replaced, Situation::NodeReplaced);
    }
    cluster.coordination.replacing.set(false);
}

/// Removes a member. Returns whether it is removed.
pub(crate) async fn remove(client: &mut Client, id: u64) -> bool {
    let gone = RequestError::Membership(MembershipError::NotFound);
    match change_membership(client, MembershipChange::Remove { id }).await {
        Ending::Changed(_) => true,
        Ending::Refused(rejection) => rejection == gone,
        _ => false,
    }
}

/// Whether the other members keep a quorum without this one, whatever the outcome of the uncertain changes.
pub(crate) fn can_lose(cluster: &Cluster, id: u64) -> bool {
    let checkers = cluster.checkers.borrow();
    let Some(now) = checkers.memberships.newest() else {
        return false;
    };
    let nodes = cluster.nodes.borrow();
    let is_whole = |id: &u64| nodes.state(*id) != Some(NodeState::Destroyed);
    let uncertain = cluster.coordination.uncertain.borrow();
    let settled = now.voters.len() == 1 && now.voters[0].len() >= 3;
    settled
        && now.members.contains_key(&id)
        && now.members.keys().all(is_whole)
        && !now.members.keys().any(|id| uncertain.contains(id))
        && nodes.state(id) == Some(NodeState::InService)
}

/// Clients add no more members than this.
const MEMBERS_MAX: usize = 7;
/// The number of attempts, 100 ms apart. Together they take longer than any membership change.
const QUIET_TRIES: u64 = 60;
