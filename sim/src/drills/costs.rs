//! Checks the costs of a fault-free cluster: the entries and messages while it is idle, the latency of lease and lock
//! requests, and the space in use after overlapping compactions. The bounds apply only to worlds with fast links.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_checkers::waste::{self, IdlePeriod, Intervals};

use super::majority::voters;
use crate::clients::client::Client;
use crate::cluster::network::Route;
use crate::cluster::{COMPARISON_INTERVAL, Cluster, LEASE_RECORD_INTERVAL};
use crate::runner::rng::Rng;
use crate::runner::run::{agreement, members};
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

/// Measures a cluster whose members agree. The bounds assume a stable leader, so the check is skipped if an election
/// happens.
pub(crate) async fn are_bounded(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let words = format_args!("the costs of the cluster are measured");
    cluster.trace.tell(None, Kind::Phase, words);
    let (term, Some(leader)) = (cluster.newest_term_shown.get(), cluster.leader()) else {
        return Ok(());
    };
    let verdict = measure(cluster, leader).await;
    let is_stable = cluster.newest_term_shown.get() == term;
    cluster
        .sometimes
        .saw_if(is_stable, Situation::CostsMeasured);
    if is_stable { verdict } else { Ok(()) }
}

async fn measure(cluster: &Rc<Cluster>, leader: u64) -> Result<(), Failure> {
    let mut rng = Rng::new(cluster.world.seed, "costs");
    // A process that is no member makes the members ask each other who it is.
    let nodes = cluster.nodes.borrow().all();
    for id in nodes.into_iter().filter(|id| !cluster.is_member(*id)) {
        cluster.destroy(id);
    }
    overlap_compactions(cluster, leader, &mut rng).await?;
    let leases = rng.between(0, 2);
    for id in (LEASE..).take(leases as usize) {
        write(cluster, leader, grant(id)).await?;
    }
    agreement(cluster).await?;
    stay_idle(cluster, leader, leases).await?;
    write(cluster, leader, grant(LEASE - 1)).await?;
    all_serve_leases(cluster, LEASE - 1).await?;
    leases_are_served_after_quorum_loss(cluster, leader, LEASE - 1).await?;
    lost_lock_request_ends(cluster, leader, LEASE - 1).await
}

/// Compacts at a revision with many tombstones, and at the next one while that is under way. Each member is checked when
/// it is done, as after any compaction.
async fn overlap_compactions(cluster: &Cluster, leader: u64, rng: &mut Rng) -> Result<(), Failure> {
    let keys = (0..TOMBSTONES).map(|number| (format!("t/{number}").into_bytes(), Vec::new()));
    let fill = Op::Txn {
        guards: Vec::new(),
        puts: keys.collect(),
        deletes: Vec::new(),
    };
    let (key, end) = (b"t/".to_vec(), b"t0".to_vec());
    let other = || Op::put(b"t".to_vec(), Vec::new());
    let mut last = 0;
    for op in [fill, other(), Op::Delete { key, end }, other()] {
        last = write(cluster, leader, op).await?;
    }
    let compact = |revision, physical| Op::Compact { revision, physical };
    write(cluster, leader, compact(last - 2, true)).await?;
    write(cluster, leader, compact(last - 1, false)).await?;
    sleep(Duration::from_millis(rng.between(0, 5))).await;
    write(cluster, leader, compact(last, true)).await.map(drop)
}

async fn stay_idle(cluster: &Cluster, leader: u64, leases: u64) -> Result<(), Failure> {
    let applied = || {
        let process = cluster.process(leader);
        process.map_or(0, |it| it.published.borrow().applied)
    };
    // The last messages about earlier entries arrive.
    sleep(RESPONSE_MAX).await;
    let (entries, mut messages) = (applied(), sent(cluster));
    sleep(IDLE).await;
    for (route, count) in sent(cluster) {
        messages.entry(route).and_modify(|it| *it = count - *it);
    }
    let idle = IdlePeriod {
        length: IDLE + IDLE * cluster.world.clock_rate_ppm_max as u32 / 1_000_000,
        leader,
        voters: voters(cluster),
        leases,
        entries: applied() - entries,
        messages,
    };
    let intervals = Intervals {
        heartbeat: cluster.world.heartbeat(),
        lease_record: LEASE_RECORD_INTERVAL,
        comparison: COMPARISON_INTERVAL,
    };
    waste::check_idle(&idle, intervals)
}

/// The messages between members so far.
fn sent(cluster: &Cluster) -> BTreeMap<Route, u64> {
    let (members, network) = (members(cluster), cluster.network.borrow());
    let from = |from: &u64| {
        let from = *from;
        members.iter().map(move |to| (from, *to))
    };
    let routes = members.iter().flat_map(from);
    routes.map(|it| (it, network.sent(it))).collect()
}

/// Each member gets an answer from the leader at the first attempt.
async fn all_serve_leases(cluster: &Rc<Cluster>, id: i64) -> Result<(), Failure> {
    for member in members(cluster) {
        for op in [Op::Renew { id }, Op::TimeToLive { id }] {
            let began = now();
            let ending = ask(Rc::clone(cluster), member, op).await;
            check_served(member, &ending, now() - began)?;
        }
    }
    Ok(())
}

/// The leader hears only one follower, until it has lost its quorum. A lease request of that follower is served as soon
/// as the quorum is back, and does not wait until it is taken for lost.
async fn leases_are_served_after_quorum_loss(
    cluster: &Rc<Cluster>,
    leader: u64,
    id: i64,
) -> Result<(), Failure> {
    let (mut cut_off, voters) = (members(cluster), voters(cluster));
    cut_off.retain(|it| *it != leader);
    // Beside the leader it must not make a quorum.
    let is_too_few = |it: &u64| 2 * (1 + usize::from(voters.contains(it))) <= voters.len();
    let Some(place) = cut_off.iter().position(is_too_few) else {
        return Ok(());
    };
    let member = cut_off.remove(place);
    let words = format_args!("m{leader} hears only m{member} for a moment");
    cluster.trace.tell(None, Kind::Phase, words);
    for from in &cut_off {
        cluster.network.borrow_mut().cut((*from, leader));
    }
    await_leader(cluster, leader, None).await;
    let op = Op::TimeToLive { id };
    let request = spawn_local(ask(Rc::clone(cluster), member, op));
    sleep(MESSAGE_MAX).await;
    for from in &cut_off {
        cluster.network.borrow_mut().repair((*from, leader));
    }
    await_leader(cluster, leader, Some(leader)).await;
    let back = now();
    let ending = request.await.expect("no panic");
    cluster.sometimes.saw(Situation::LeaseRequestWithoutQuorum);
    check_served(member, &ending, now() - back)
}

/// A lock request has no timeout, since its client must know the outcome. If its message is lost and the leader stays, no
/// entry will ever tell. It must end all the same.
async fn lost_lock_request_ends(
    cluster: &Rc<Cluster>,
    leader: u64,
    lease: i64,
) -> Result<(), Failure> {
    let Some(member) = members(cluster).into_iter().find(|id| *id != leader) else {
        return Ok(());
    };
    let (name, value) = (b"lost".to_vec(), Vec::new());
    let op = Op::Campaign {
        call: u64::MAX,
        name,
        lease,
        value,
    };
    cluster.network.borrow_mut().cut((member, leader));
    let request = spawn_local(ask(Rc::clone(cluster), member, op));
    sleep(MESSAGE_MAX).await;
    cluster.network.borrow_mut().repair((member, leader));
    match request.await.expect("no panic") {
        Ending::Lost => {
            let details = format!(
                "client {CLIENT} gets no response from m{member} to a lock request whose message was lost"
            );
            Err(Failure::new("deadline", details))
        }
        _ => Ok(()),
    }
}

/// Waits until a member names this leader, for two election timeouts at most.
async fn await_leader(cluster: &Cluster, id: u64, leader: Option<u64>) {
    let enough = now() + 2 * Duration::from_millis(cluster.world.election_ms);
    let named = || cluster.process(id)?.published.borrow().leader;
    while named() != leader && now() < enough {
        sleep(Duration::from_millis(5)).await;
    }
}

async fn ask(cluster: Rc<Cluster>, member: u64, op: Op) -> Ending {
    let mut client = Client::new(cluster, CLIENT);
    client.member = member;
    client.perform(op).await
}

fn check_served(member: u64, ending: &Ending, took: Duration) -> Result<(), Failure> {
    match ending {
        Ending::Renewed { ttl_seconds: 1.. } | Ending::TimeToLive(Some(_))
            if took <= RESPONSE_MAX =>
        {
            Ok(())
        }
        _ => Err(Failure::new(
            "waste",
            format!(
                "under a leader with a quorum, client {CLIENT} gets from m{member} after {took:.3?}: {ending}"
            ),
        )),
    }
}

/// Writes without regard to the quota. Returns the revision.
async fn write(cluster: &Cluster, leader: u64, op: Op) -> Result<i64, Failure> {
    let request = op.request().expect("it is a write");
    match (
        cluster.command(leader, request).await,
        cluster.process(leader),
    ) {
        (Some(Ok(_)), Some(process)) => Ok(process.published.borrow().view.revision()),
        (result, _) => {
            let details = format!("without faults m{leader} answers {op} with {result:?}");
            Err(Failure::new("liveness", details))
        }
    }
}

/// A lease that outlives the run.
fn grant(id: i64) -> Op {
    let ttl_seconds = 3600;
    Op::Grant { id, ttl_seconds }
}

/// The number of this client.
const CLIENT: u64 = 1201;
const LEASE: i64 = 12_010_001;
/// More than two slices of a compaction in worlds with small limits.
const TOMBSTONES: usize = 40;
/// Longer than the intervals of all periodic tasks.
const IDLE: Duration = Duration::from_secs(6);
/// Twice the latency of the slowest link of these worlds.
const MESSAGE_MAX: Duration = Duration::from_millis(20);
/// Half of the time after which a member sends a request again. Eight messages and two syncs take about half of this.
const RESPONSE_MAX: Duration = Duration::from_millis(250);
