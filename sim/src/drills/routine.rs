//! Performs an operator's routine tasks on a fault-free cluster with fast links, where each has only one right outcome.
//!
//! Under faults, nearly every request may time out. The other checkers would therefore accept a member that never
//! completes some kind of request.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::model::Op;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::error::{MembershipError, RequestError, TransferError};
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::request::ClientRequest::{
    self, ChangeMembership, ReadIndex, StepDown, TransferLeader,
};
use metastore_core::api::response::ClientResponse;

use super::majority::voters;
use crate::cluster::Cluster;
use crate::faults::crash_hints;
use crate::reference::describe_request;
use crate::reference::difference::{brief, same};
use crate::runner::rng::Rng;
use crate::runner::run::{agreement, members};
use crate::runner::trace::now;
use crate::story::event::Kind;

pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod sick_member;
mod store;
pub(crate) mod values;

/// Enough for an election and a commit on the slowest links and disks of these worlds.
const RESPONSE_MAX: Duration = Duration::from_millis(500);

/// Runs all drills, and waits until the members agree again.
pub(crate) async fn succeed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    agreement(cluster).await?;
    cluster
        .trace
        .tell(None, Kind::Phase, format_args!("the drills begin"));
    let mut rng = Rng::new(cluster.world.seed, "drills");
    let drills = async {
        store::delete_in_steps(cluster).await?;
        store::compact_periodically(cluster).await?;
        update_through_every_member(cluster).await?;
        store::count_down_leases(cluster).await?;
        store::repeat_lock_call(cluster, &mut rng).await?;
        replace_crashed_leader(cluster).await?;
        maintain_with_voters_down(cluster, &mut rng).await
    };
    drills.await.map_err(|why| Failure::new("drills", why))?;
    agreement(cluster).await.map(drop)
}

/// Each member moves to a new URL. It may keep that URL when it adds another, but no other member may take it.
async fn update_through_every_member(cluster: &Rc<Cluster>) -> Result<(), String> {
    let mut taken = None;
    for id in members(cluster)
        .into_iter()
        .filter(|_| !cluster.world.fixed)
    {
        let update = |urls: &[String]| {
            ChangeMembership(MembershipChange::Update {
                id,
                peer_urls: urls.to_vec(),
            })
        };
        let urls = ["moved", "second"].map(|it| format!("http://m{id}/{it}"));
        served(cluster, id, update(&urls[..1])).await?;
        match taken.replace(urls.clone()) {
            None => drop(served(cluster, id, update(&urls)).await?),
            Some(urls) => {
                refused(
                    cluster,
                    id,
                    update(&urls),
                    RequestError::Membership(MembershipError::UrlExists),
                )
                .await?
            }
        }
    }
    Ok(())
}

/// With hints of the leader's crash, a write at a follower waits for no election timeout.
async fn replace_crashed_leader(cluster: &Rc<Cluster>) -> Result<(), String> {
    let (old, mut others) = (leader(cluster)?, voters(cluster));
    others.retain(|id| *id != old);
    if others.len() < 2 || cluster.world.crash_hint_permille == 0 {
        return Ok(());
    }
    agreement(cluster).await.map_err(|it| it.details)?;
    cluster.power_off(old);
    // A server gives the hint after the last message.
    sleep(RESPONSE_MAX / 10).await;
    others
        .iter()
        .for_each(|id| crash_hints::tell(cluster, *id, old));
    served(cluster, others[0], put(b"drill")).await?;
    cluster.start(old);
    agreement(cluster).await.map(drop).map_err(|it| it.details)
}

/// The leader refuses exactly the changes that would cost the quorum, and hands over only to a voter that runs.
async fn maintain_with_voters_down(cluster: &Rc<Cluster>, rng: &mut Rng) -> Result<(), String> {
    let (leader, mut up) = (leader(cluster)?, voters(cluster));
    let all = up.len();
    up.sort_by_key(|id| *id != leader);
    let down: Vec<u64> = up.drain(1..=rng.index(all.div_ceil(2))).collect();
    down.iter().for_each(|id| cluster.power_off(*id));
    sleep(3 * Duration::from_millis(cluster.world.election_ms)).await;
    let id = up[rng.index(up.len())];
    // The id exists, so nothing is added even if the cluster is healthy enough.
    let add = MembershipChange::Add {
        id,
        peer_urls: Vec::new(),
        learner: rng.permille(500),
    };
    let error = match all == 1 || 2 * up.len() > all + 1 {
        true => MembershipError::IdExists,
        false => MembershipError::Unhealthy,
    };
    refused(
        cluster,
        id,
        ChangeMembership(add),
        RequestError::Membership(error),
    )
    .await?;
    if all > 1 && 2 * (up.len() - 1) < all {
        let error = RequestError::Membership(MembershipError::Unhealthy);
        refused(
            cluster,
            id,
            ChangeMembership(MembershipChange::Remove { id }),
            error,
        )
        .await?;
    }
    refused(
        cluster,
        leader,
        TransferLeader(u64::MAX),
        RequestError::Transfer(TransferError::BadTransferee),
    )
    .await?;
    if let Some(to) = down.first() {
        let term = cluster.newest_term_shown.get();
        refused(
            cluster,
            leader,
            TransferLeader(*to),
            RequestError::Transfer(TransferError::TooLong),
        )
        .await?;
        same(
            "the term after a transfer to a voter that is down",
            &cluster.newest_term_shown.get(),
            &term,
        )?;
    }
    step_down(cluster).await?;
    if !down.is_empty() {
        restart_with_lagging_quorum(cluster, &up, &down).await?;
    }
    up.iter().chain(&down).for_each(|id| cluster.start(*id));
    Ok(())
}

/// After a power loss, only a quorum returns. It includes the voters that were `down`, which may need snapshots that no
/// majority can verify.
async fn restart_with_lagging_quorum(
    cluster: &Rc<Cluster>,
    up: &[u64],
    down: &[u64],
) -> Result<(), String> {
    let (world, write) = (
        &cluster.world,
        proposal(&Op::Delete {
            key: b"drill".to_vec(),
            end: Vec::new(),
        }),
    );
    for _ in 0..(world.snapshot_entries + world.catch_up_entries).min(100) {
        served(cluster, leader(cluster)?, write.clone()).await?;
    }
    sleep(RESPONSE_MAX).await;
    up.iter().for_each(|id| cluster.power_off(*id));
    let quorum: Vec<u64> = down
        .iter()
        .chain(up)
        .copied()
        .take((up.len() + down.len()) / 2 + 1)
        .collect();
    quorum.iter().for_each(|id| cluster.start(*id));
    let deadline = now() + Duration::from_secs(20);
    while let Err(why) = served(cluster, down[0], write.clone()).await {
        if now() > deadline {
            return Err(format!(
                "the quorum {quorum:?} does not recover from a restart: {why}"
            ));
        }
        sleep(RESPONSE_MAX).await;
    }
    Ok(())
}

/// The leader steps down while a follower serves a write and a read. Returns whether there is another voter to lead.
async fn step_down(cluster: &Rc<Cluster>) -> Result<bool, String> {
    let old = leader(cluster)?;
    let other = voters(cluster)
        .into_iter()
        .rfind(|id| *id != old && cluster.process(*id).is_some());
    let follower = other.unwrap_or(old);
    let requests = [
        (old, StepDown),
        (follower, put(b"drill")),
        (follower, ReadIndex),
    ];
    let tasks = requests.map(|(id, request)| {
        let cluster = Rc::clone(cluster);
        spawn_local(async move { served(&cluster, id, request).await })
    });
    for task in tasks {
        task.await.expect("no panic")?;
    }
    same(
        &format!("m{old} leads after it has stepped down"),
        &(leader(cluster)? == old),
        &other.is_none(),
    )?;
    Ok(other.is_some())
}

/// Sends a request that must succeed promptly.
async fn served(
    cluster: &Cluster,
    id: u64,
    request: ClientRequest,
) -> Result<ClientResponse, String> {
    let began = now();
    match cluster.request(id, request.clone()).await {
        Some(Ok(response)) if now() - began <= RESPONSE_MAX => Ok(response),
        other => Err(format!(
            "m{id} answers {} after {:.3?}: {}",
            describe_request(&request),
            now() - began,
            brief(&other)
        )),
    }
}

/// Sends a request that must fail with `error`.
async fn refused(
    cluster: &Cluster,
    id: u64,
    request: ClientRequest,
    error: RequestError,
) -> Result<(), String> {
    let found = cluster
        .request(id, request.clone())
        .await
        .and_then(Result::err);
    same("error", &found, &Some(error))
        .map_err(|why| format!("m{id} answers {}:\n{why}", describe_request(&request)))
}

fn leader(cluster: &Cluster) -> Result<u64, String> {
    cluster.leader().ok_or("no member leads".into())
}

fn put(key: &[u8]) -> ClientRequest {
    proposal(&Op::put(key.to_vec(), Vec::new()))
}

fn proposal(op: &Op) -> ClientRequest {
    ClientRequest::Propose(Command::new(
        op.request().expect("it is a write"),
        Caller::Server,
    ))
}
