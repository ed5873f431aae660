//! Drills for real networks and shared disks. The leader must stay, and requests must succeed, within these bounds:
//!
//! - Round trips take up to 0.7 election timeouts.
//! - A link is so narrow that one append takes 2.5 election timeouts.
//! - A member restarts at an address that nobody can dial. The tunnel is a model of the server's.
//! - All disks stall together for almost a request timeout. If they stall for longer, only the leader must stay.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest::{self, ReadIndex};

use super::{
    Kind, Op, agreement, brief, describe_request, leader, members, now, proposal, same, voters,
};
use crate::cluster::Cluster;
use crate::faults;
use crate::runner::rng::Rng;

/// Enough for four messages and two fsyncs on the slowest links and disks of these worlds.
const SLACK: Duration = Duration::from_millis(100);
const LARGE_ENTRY_BYTES: u64 = 100_000;

/// Runs the drills on a cluster without faults.
pub(crate) async fn succeed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    agreement(cluster).await?;
    let mut rng = Rng::new(cluster.world.network_seed, "drills");
    let mut followers = members(cluster);
    followers.retain(|id| Some(*id) != cluster.leader());
    let Some(&follower) = followers.get(rng.index(followers.len().max(1))) else {
        return Ok(());
    };
    let supervisor = spawn_local(supervise(Rc::clone(cluster)));
    let result = match rng.index(if cluster.world.connections > 0 { 5 } else { 2 }) {
        0 => far_apart(cluster, follower, rng.between(8, 70)).await,
        1 => all_disks_stall(cluster, follower, rng.between(120, 280)).await,
        2 if voters(cluster).len() > 2 && voters(cluster).contains(&follower) => {
            undialled(cluster, follower).await
        }
        _ => narrow_link(cluster, follower).await,
    };
    supervisor.abort();
    result.map_err(|why| Failure::new("network", why))?;
    agreement(cluster).await.map(drop)
}

pub(super) async fn supervise(cluster: Rc<Cluster>) {
    loop {
        members(&cluster)
            .into_iter()
            .filter_map(|id| cluster.process(id))
            .for_each(|it| cluster.supervise_connections(&it));
        sleep(timeouts(&cluster, 100) / 16).await;
    }
}

async fn far_apart(cluster: &Rc<Cluster>, follower: u64, percent: u64) -> Result<(), String> {
    let (round_trip, term) = (timeouts(cluster, percent), cluster.newest_term_shown.get());
    cluster.trace.tell(
        None,
        Kind::Phase,
        format_args!("round trips take {round_trip:?}"),
    );
    cluster.network.borrow_mut().distance = round_trip / 2;
    sleep(timeouts(cluster, 500)).await;
    // Heartbeats alone can fill a window of two kilobytes, and a message then waits for an acknowledgement.
    let is_queued = members(cluster)
        .into_iter()
        .filter_map(|id| cluster.process(id))
        .any(|it| it.connections.has_small_window());
    read_for(
        cluster,
        follower,
        3 * round_trip,
        round_trip * if is_queued { 8 } else { 5 } / 2,
    )
    .await?;
    succeeds(cluster, follower, write(1), round_trip * 4).await?;
    same("the term", &cluster.newest_term_shown.get(), &term)?;
    if voters(cluster).len() > 2 {
        let (old, deadline) = (
            leader(cluster)?,
            now() + timeouts(cluster, 300) + 20 * round_trip,
        );
        cluster.power_off(old);
        while let Err(why) = succeeds(cluster, follower, write(1), Duration::MAX).await {
            if now() > deadline {
                return Err(format!("no new leader serves: {why}"));
            }
            sleep(SLACK).await;
        }
        cluster.start(old);
    }
    cluster.network.borrow_mut().distance = Duration::ZERO;
    sleep(2 * round_trip).await;
    Ok(())
}

async fn all_disks_stall(cluster: &Rc<Cluster>, follower: u64, percent: u64) -> Result<(), String> {
    let (stall, term, leader) = (
        timeouts(cluster, percent),
        cluster.newest_term_shown.get(),
        leader(cluster)?,
    );
    cluster.trace.tell(
        None,
        Kind::Phase,
        format_args!("all disks stall for {stall:?}"),
    );
    let is_long = percent.is_multiple_of(2);
    // In a short stall, the leader's disk is the first, so it looks slower than the others at first.
    faults::change(cluster, leader, |node| node.hangs += 1);
    for is_last in [false, true] {
        let shared = Rc::clone(cluster);
        spawn_local(async move { shared.request(leader, write(1)).await });
        if !is_last {
            if !is_long {
                sleep(SLACK / 2).await;
            }
            members(cluster)
                .into_iter()
                .filter(|id| *id != leader)
                .for_each(|id| faults::change(cluster, id, |node| node.hangs += 1));
        }
    }
    read_for(cluster, follower, stall, timeouts(cluster, 10)).await?;
    if is_long {
        read_for(
            cluster,
            leader,
            Duration::from_secs(6),
            timeouts(cluster, 10),
        )
        .await?;
        // A leader that is still hung when the others have recovered rightly hands over.
        faults::change(cluster, leader, |node| node.hangs -= 1);
        sleep(SLACK).await;
        faults::change(cluster, leader, |node| node.hangs += 1);
    }
    members(cluster)
        .into_iter()
        .for_each(|id| faults::change(cluster, id, |node| node.hangs -= 1));
    sleep(Duration::from_secs(1)).await;
    succeeds(cluster, follower, write(1), SLACK).await?;
    same("the term", &cluster.newest_term_shown.get(), &term)
}

async fn narrow_link(cluster: &Rc<Cluster>, follower: u64) -> Result<(), String> {
    let (term, leader) = (cluster.newest_term_shown.get(), leader(cluster)?);
    let rate = LARGE_ENTRY_BYTES * 400 / cluster.world.election_ms;
    cluster.trace.tell(
        None,
        Kind::Phase,
        format_args!("the links of m{follower} carry {rate} bytes a second"),
    );
    cluster.network.borrow_mut().bottleneck = Some((follower, rate));
    let applied = |id| {
        cluster
            .process(id)
            .map_or(0, |it| it.published.borrow().applied)
    };
    // With small limits on the log, the follower may need a snapshot as well.
    let state_bytes = cluster
        .process(leader)
        .map_or(0, |it| it.published.borrow().bytes_in_use);
    let deadline = now()
        + timeouts(cluster, 300)
        + Duration::from_millis(2000 * (LARGE_ENTRY_BYTES + state_bytes) / rate);
    succeeds(
        cluster,
        leader,
        write(LARGE_ENTRY_BYTES),
        timeouts(cluster, 400),
    )
    .await?;
    let wanted = applied(leader);
    while applied(follower) < wanted {
        if now() > deadline {
            return Err(format!("m{follower} does not catch up to entry {wanted}"));
        }
        sleep(SLACK).await;
    }
    cluster.network.borrow_mut().bottleneck = None;
    same("the term", &cluster.newest_term_shown.get(), &term)
}

async fn undialled(cluster: &Rc<Cluster>, follower: u64) -> Result<(), String> {
    let term = cluster.newest_term_shown.get();
    cluster.trace.tell(
        None,
        Kind::Phase,
        format_args!("m{follower} cannot be dialled"),
    );
    cluster.network.borrow_mut().undialled = Some(follower);
    cluster.power_off(follower);
    succeeds(cluster, leader(cluster)?, write(1), SLACK).await?;
    cluster.start(follower);
    agreement(cluster).await.map_err(|it| it.details)?;
    succeeds(cluster, follower, write(1), SLACK).await?;
    cluster.network.borrow_mut().undialled = None;
    same("the term", &cluster.newest_term_shown.get(), &term)
}

/// Begins twenty linearizable reads within `time`, whether or not the earlier ones have ended.
async fn read_for(
    cluster: &Rc<Cluster>,
    id: u64,
    time: Duration,
    limit: Duration,
) -> Result<(), String> {
    let mut reads = Vec::new();
    for _ in 0..20 {
        let cluster = Rc::clone(cluster);
        reads.push(spawn_local(async move {
            succeeds(&cluster, id, ReadIndex, limit).await
        }));
        sleep(time / 20).await;
    }
    for read in reads {
        read.await.expect("no panic")?;
    }
    Ok(())
}

async fn succeeds(
    cluster: &Cluster,
    id: u64,
    request: ClientRequest,
    limit: Duration,
) -> Result<(), String> {
    let began = now();
    match cluster.request(id, request.clone()).await {
        Some(Ok(_)) if now() - began <= limit.saturating_add(SLACK) => Ok(()),
        Some(Err(RequestError::TooManyRequests))
            if matches!(request, ReadIndex) && cluster.world.limits().reads_max < 20 =>
        {
            Ok(())
        }
        other => Err(format!(
            "m{id} answers {:.80} after {:.3?}: {}",
            describe_request(&request),
            now() - began,
            brief(&other)
        )),
    }
}

/// A write of this size that needs no space in the store.
pub(super) fn write(bytes: u64) -> ClientRequest {
    proposal(&Op::Delete {
        key: vec![b'n'; bytes as usize],
        end: Vec::new(),
    })
}

/// This many hundredths of an election timeout.
pub(super) fn timeouts(cluster: &Cluster, percent: u64) -> Duration {
    Duration::from_millis(cluster.world.election_ms * percent / 100)
}
