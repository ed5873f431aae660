//! Drills in which one member is sick beside a [client like etcd's Go client](GoClient):
//!
//! - Once the member can know that it is sick, and the others have a leader, no call fails or is late, and no watch is silent.
//!   The delays are those of `docs/operating/sick-members.md`.
//! - No other member turns clients away then, and the sick one takes them again when its fault has ended.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::condition::{Condition, Reason};
use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::member::Input;

use super::network::{supervise, timeouts, write};
use super::{Kind, RESPONSE_MAX, agreement, leader, members, now, put, same, served, voters};
use crate::clients::go_client::GoClient;
use crate::cluster::Cluster;
use crate::cluster::driver::Call;
use crate::cluster::network::Route;
use crate::faults;
use crate::runner::rng::Rng;

/// The client is checked for longer than it takes the member to close.
const CHECKED: Duration = Duration::from_secs(6);

/// An entry of this size takes longer than a drill to pass a narrow link.
const LARGE_ENTRY_BYTES: u64 = 100_000;
const NARROW_BYTES_PER_SECOND: u64 = 5000;

/// Runs the drills on a cluster without faults and without quotas.
pub(crate) async fn succeed(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut rng = Rng::new(cluster.world.seed, "sick drills");
    let supervisor = spawn_local(supervise(Rc::clone(cluster)));
    for _ in 0..cluster.world.sick_members {
        agreement(cluster).await?;
        let reason = Reason::ALL[rng.index(Reason::ALL.len())];
        if voters(cluster).len() > 2 {
            let drilled = drill(cluster, reason, &mut rng).await;
            drilled.map_err(|why| failure(reason, &why))?;
        }
    }
    supervisor.abort();
    agreement(cluster).await.map(drop)
}

/// Checks the client beside a member that has found out that it is corrupt.
pub(crate) async fn beside_corrupt(cluster: &Rc<Cluster>, sick: u64) {
    let world = &cluster.world;
    if world.sick_members > 0 && world.message_ms_max == 1 && world.quota_bytes.is_none() {
        let checked = costs_nothing(cluster, sick, Reason::Corrupt, async || Ok(())).await;
        if let Err(why) = checked {
            cluster.fail(failure(Reason::Corrupt, &why));
        }
    }
}

fn failure(reason: Reason, why: &str) -> Failure {
    Failure::new("sick-member", format!("a member {reason}: {why}"))
}

async fn drill(cluster: &Rc<Cluster>, reason: Reason, rng: &mut Rng) -> Result<(), String> {
    let (leader, mut followers) = (leader(cluster)?, voters(cluster));
    followers.retain(|id| *id != leader);
    let follower = followers[rng.index(followers.len())];
    let any = if rng.permille(400) { leader } else { follower };
    let (sick, fault) = match reason {
        // The careless operator causes the first two, and the third has a drill of its own.
        Reason::Fenced | Reason::AwaitsMajority | Reason::Corrupt => return Ok(()),
        // Only the server's connections let heartbeats overtake entries.
        Reason::CatchingUp | Reason::Lagging if cluster.world.connections == 0 => return Ok(()),
        Reason::DroppedOut => (any, Fault::LostFiles),
        Reason::Stalled => (any, Fault::HungDisk),
        Reason::CutOff if any == follower && rng.permille(500) => (any, Fault::Cut(vec![leader])),
        Reason::CutOff => (any, Fault::Cut(members(cluster))),
        Reason::CatchingUp => (follower, Fault::NarrowLink { restarts: true }),
        Reason::Lagging => (follower, Fault::NarrowLink { restarts: false }),
    };
    let words = format_args!("m{sick} falls sick: {fault:?}");
    cluster.trace.tell(None, Kind::Phase, words);
    costs_nothing(cluster, sick, reason, async || {
        fault.begin(cluster, sick).await
    })
    .await?;
    fault.end(cluster, sick);
    agreement(cluster).await.map_err(|it| it.details)?;
    sleep(timeouts(cluster, 100) + RESPONSE_MAX).await;
    let is_open = !condition(cluster, sick).passes_calls_on();
    same(&format!("m{sick} takes all clients again"), &is_open, &true)?;
    served(cluster, sick, put(b"drill")).await.map(drop)
}

async fn costs_nothing(
    cluster: &Rc<Cluster>,
    sick: u64,
    reason: Reason,
    fall_sick: impl AsyncFnOnce() -> Result<(), String>,
) -> Result<(), String> {
    let (client, tasks) = GoClient::start(cluster, voters(cluster), sick);
    let checked = async {
        sleep(RESPONSE_MAX).await;
        fall_sick().await?;
        let began = now();
        // A clock may be slow by a tenth, and the member asks its peers four times in an election timeout.
        let known = began + timeouts(cluster, delay(reason) * 10 / 9 + 30) + RESPONSE_MAX / 2;
        let since = known.max(others_have_leader(cluster, sick).await?);
        sleep((since + CHECKED).saturating_sub(now())).await;
        client.check_since(since)?;
        let found = condition(cluster, sick).reason();
        // On a narrow link, heartbeats can be so late that the member is cut off.
        if (reason, found) != (Reason::Lagging, Some(Reason::CutOff)) {
            same(&format!("the reason of m{sick}"), &found, &Some(reason))?;
        }
        let mut others = members(cluster).into_iter().filter(|id| *id != sick);
        match others.find(|id| condition(cluster, *id).passes_calls_on()) {
            Some(id) => Err(format!("m{id} is healthy, and turns clients away")),
            None => Ok(()),
        }
    };
    let checked = checked.await;
    tasks.iter().for_each(|it| it.abort());
    // The calls in flight end.
    sleep(RESPONSE_MAX).await;
    checked
}

/// How long a member may take to find out, in hundredths of an election timeout.
fn delay(reason: Reason) -> u64 {
    match reason {
        Reason::Fenced | Reason::AwaitsMajority | Reason::Corrupt | Reason::DroppedOut => 0,
        Reason::Stalled | Reason::CatchingUp => 100,
        Reason::CutOff | Reason::Lagging => 200,
    }
}

/// Returns the time from which all other members follow one of them, and a sick leader can have learned that.
async fn others_have_leader(cluster: &Cluster, sick: u64) -> Result<Duration, String> {
    let leader_of = |id| cluster.process(id)?.published.borrow().leader;
    let (began, others) = (now(), members(cluster).into_iter().filter(|id| *id != sick));
    while others
        .clone()
        .any(|id| leader_of(id).is_none_or(|it| it == sick))
    {
        if now() > began + timeouts(cluster, 1000) {
            return Err("the others elect no leader".into());
        }
        sleep(RESPONSE_MAX / 10).await;
    }
    Ok(now() + timeouts(cluster, 100) * u32::from(now() > began))
}

fn condition(cluster: &Cluster, id: u64) -> Condition {
    let process = cluster.process(id);
    process.map_or_else(Condition::default, |it| it.published.borrow().condition)
}

#[derive(Debug)]
enum Fault {
    LostFiles,
    HungDisk,
    /// The links to these members are cut in both directions.
    Cut(Vec<u64>),
    /// A large entry waits on a narrow link.
    NarrowLink {
        restarts: bool,
    },
}

impl Fault {
    async fn begin(&self, cluster: &Rc<Cluster>, sick: u64) -> Result<(), String> {
        match self {
            Self::LostFiles => report(cluster, sick, Some(Trouble::Missing(Disk::Data))),
            Self::HungDisk => faults::change(cluster, sick, |node| node.hangs += 1),
            Self::Cut(peers) => routes(sick, peers).for_each(|route| {
                if cluster.network.borrow_mut().cut(route) && !cluster.world.silent_loss {
                    cluster.break_connection(route.0, route.1);
                }
            }),
            Self::NarrowLink { restarts } => {
                if *restarts {
                    cluster.power_off(sick);
                }
                cluster.network.borrow_mut().bottleneck = Some((sick, NARROW_BYTES_PER_SECOND));
                served(cluster, leader(cluster)?, write(LARGE_ENTRY_BYTES)).await?;
                if *restarts {
                    // A process that is started in quiescence publishes no attributes, so it would not know that it is behind.
                    let was_quiescent = cluster.quiescent.replace(false);
                    cluster.start(sick);
                    sleep(RESPONSE_MAX / 10).await;
                    cluster.quiescent.set(was_quiescent);
                }
            }
        }
        Ok(())
    }

    fn end(&self, cluster: &Cluster, sick: u64) {
        match self {
            Self::LostFiles => report(cluster, sick, None),
            Self::HungDisk => faults::change(cluster, sick, |node| node.hangs -= 1),
            Self::Cut(peers) => {
                routes(sick, peers).for_each(|it| cluster.network.borrow_mut().repair(it))
            }
            Self::NarrowLink { .. } => cluster.network.borrow_mut().bottleneck = None,
        }
    }
}

fn report(cluster: &Cluster, id: u64, fault: Option<Trouble>) {
    if let Some(process) = cluster.process(id) {
        process.inbox.push(Call::Disk(Input::DiskFault(fault)));
    }
}

fn routes(sick: u64, peers: &[u64]) -> impl Iterator<Item = Route> {
    let others = peers.iter().filter(move |id| **id != sick);
    others.flat_map(move |id| [(sick, *id), (*id, sick)])
}
