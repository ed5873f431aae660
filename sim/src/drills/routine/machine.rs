//! Drills for the faults of disks and memory:
//!
//! - The fault of one member stops the puts of the others for less than three election timeouts. That member reports the real
//!   cause, and returns when the fault ends.
//! - If the quorum needs a member without room, puts are refused and deletes succeed. The same holds if no member has room.
//! - No other member reports any trouble.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::{sleep, timeout};
use metastore_checkers::Failure;
use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest;
use metastore_core::api::trouble::{Disk, Trouble};

use super::network::timeouts;
use super::{
    Kind, Op, RESPONSE_MAX, agreement, brief, leader, members, now, proposal, put, same, served,
    voters,
};
use crate::cluster::Cluster;
use crate::cluster::machine::{self, FAULTS};
use crate::runner::rng::Rng;

/// Longer than it takes to notice a hung disk, and to hand over.
const FAULT_TIME: Duration = Duration::from_secs(7);

/// Runs the drills on a cluster without faults and without quotas.
pub(crate) async fn succeed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut rng = Rng::new(cluster.world.seed, "machine drills");
    // A process that was started in quiescence publishes no quotas.
    cluster.quiescent.set(false);
    for id in members(cluster) {
        cluster.power_off(id);
        cluster.start(id);
    }
    sleep(FAULT_TIME).await;
    for _ in 0..cluster.world.machine_faults {
        agreement(cluster).await?;
        let drilled = drill(cluster, &mut rng).await;
        drilled.map_err(|why| Failure::new("drop-out", why))?;
    }
    cluster.quiescent.set(true);
    agreement(cluster).await.map(drop)
}

async fn drill(cluster: &Rc<Cluster>, rng: &mut Rng) -> Result<(), String> {
    let mut others = voters(cluster);
    let place = others
        .iter()
        .position(|it| Some(*it) == cluster.leader() && rng.permille(400));
    let victim = others.remove(place.unwrap_or_else(|| rng.index(others.len())));
    let fault = FAULTS[rng.index(FAULTS.len())];
    let is_shortage = matches!(fault, Trouble::Full(_) | Trouble::MemoryFull);
    cluster.trace.tell(
        None,
        Kind::Phase,
        format_args!("m{victim} gets the fault {fault:?}"),
    );
    if others.len() >= 2 {
        stays_alone(cluster, victim, fault, &others).await?;
    }
    if is_shortage {
        match rng.permille(500) && others.len() >= 2 {
            true => is_needed(cluster, victim, &others).await?,
            false => all_are_short(cluster, fault).await?,
        }
    }
    machine::mend_all(cluster);
    sleep(timeouts(cluster, 300) + Duration::from_secs(4)).await;
    for id in members(cluster) {
        same(
            &format!("m{id} after the fault"),
            &health(cluster, id),
            &(None, false),
        )?;
    }
    served(cluster, victim, put(b"drill")).await.map(drop)
}

async fn stays_alone(
    cluster: &Rc<Cluster>,
    victim: u64,
    fault: Trouble,
    others: &[u64],
) -> Result<(), String> {
    machine::set(cluster, victim, Some(fault));
    let (began, mut last) = (now(), now());
    while now() < began + FAULT_TIME + timeouts(cluster, 200) {
        match timeout(RESPONSE_MAX, cluster.request(others[0], put(b"drill"))).await {
            Ok(Some(Ok(_))) => last = now(),
            other if now() > last + timeouts(cluster, 300) + RESPONSE_MAX => {
                return Err(format!(
                    "m{} has served no put since {last:?}: {}",
                    others[0],
                    brief(&other.ok())
                ));
            }
            _ => {}
        }
        sleep(Duration::from_millis(150)).await;
    }
    for id in others {
        same(
            &format!("m{id}, which has no fault"),
            &health(cluster, *id),
            &(None, false),
        )?;
    }
    let (trouble, has_dropped_out) = health(cluster, victim);
    same(&format!("the trouble of m{victim}"), &trouble, &Some(fault))?;
    // A member whose WAL works stays for as long as that is harmless.
    let may_stay = matches!(
        fault,
        Trouble::Fails(Disk::Data) | Trouble::Hangs(Disk::Data)
    );
    same(
        &format!("m{victim} has dropped out"),
        &(has_dropped_out || may_stay),
        &true,
    )?;
    same(
        &format!("m{victim} leads"),
        &(leader(cluster)? == victim),
        &false,
    )
}

/// So many of the others stop that they are no quorum.
async fn is_needed(cluster: &Rc<Cluster>, victim: u64, others: &[u64]) -> Result<(), String> {
    let (down, up) = others.split_at(others.len() / 2);
    down.iter().for_each(|id| cluster.power_off(*id));
    refuses_puts_and_deletes(cluster, up[0]).await?;
    same(
        &format!("m{victim} has dropped out"),
        &health(cluster, victim).1,
        &false,
    )?;
    down.iter().for_each(|id| cluster.start(*id));
    Ok(())
}

async fn all_are_short(cluster: &Rc<Cluster>, fault: Trouble) -> Result<(), String> {
    let voters = voters(cluster);
    voters
        .iter()
        .for_each(|id| machine::set(cluster, *id, Some(fault)));
    refuses_puts_and_deletes(cluster, voters[0]).await?;
    voters.iter().try_for_each(|id| {
        same(
            &format!("m{id}"),
            &health(cluster, *id),
            &(Some(fault), false),
        )
    })
}

async fn refuses_puts_and_deletes(cluster: &Cluster, id: u64) -> Result<(), String> {
    // An election, the return of a member, and the wait for the silent ones.
    sleep(timeouts(cluster, 600) + 2 * RESPONSE_MAX).await;
    served(cluster, id, delete()).await?;
    match cluster.request(id, put(b"drill")).await {
        Some(Err(RequestError::NoSpace(_))) => Ok(()),
        other => Err(format!(
            "m{id} answers a put without room: {}",
            brief(&other)
        )),
    }
}

/// The trouble of a member, and whether it has dropped out.
fn health(cluster: &Cluster, id: u64) -> (Option<Trouble>, bool) {
    cluster.process(id).map_or((None, true), |process| {
        let published = process.published.borrow();
        (published.trouble, published.condition.has_dropped_out)
    })
}

fn delete() -> ClientRequest {
    proposal(&Op::Delete {
        key: b"drill".to_vec(),
        end: Vec::new(),
    })
}
