//! Restarts a member with an empty disk and its old id. Meanwhile, the other voters that hold an acknowledged write are
//! down, and the remaining voters are slow to answer.
//!
//! If the running voters knew the member's old disk, they must refuse the member and preserve the write. If they did
//! not, nothing can stop them from electing a leader that lacks the write. In that case, a voter that returns with the
//! write must keep it, and the members must not continue as if nothing had happened.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::command::Request;
use metastore_core::mvcc::View;
use metastore_core::raft;
use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use super::corruption::replace;
use super::majority::voters;
use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::runner::world::World;
use crate::story::event::Kind;

/// Wipes one voter of a cluster whose members agree, and checks that it is refused and can be replaced.
pub(crate) async fn is_refused(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let mut rng = Rng::new(cluster.world.seed, "wiped member");
    let mut quorum = voters(cluster);
    // With an even number, the wiped member and those without the write are no quorum.
    if quorum.len() < 3 || quorum.len().is_multiple_of(2) || cluster.world.fixed {
        return Ok(());
    }
    let behind: Vec<u64> = (0..quorum.len() / 2)
        .map(|_| quorum.swap_remove(rng.index(quorum.len())))
        .collect();
    // The only initial member would bootstrap a new cluster, since nothing tells that from its first start.
    let candidates = quorum
        .iter()
        .filter(|id| cluster.world.members > 1 || **id != 1);
    let candidates: Vec<u64> = candidates.copied().collect();
    let wiped = candidates[rng.index(candidates.len())];
    let verdict = wipe(cluster, &mut rng, wiped, &quorum, &behind).await;
    verdict.map_err(|why| Failure::new("lost-disk", format!("m{wiped} was wiped: {why}")))
}

async fn wipe(
    cluster: &Rc<Cluster>,
    rng: &mut Rng,
    wiped: u64,
    quorum: &[u64],
    behind: &[u64],
) -> Result<(), String> {
    let timeout = Duration::from_millis(cluster.world.election_ms);
    behind.iter().for_each(|id| cluster.power_off(*id));
    // This entry is acknowledged also in a store that is full.
    let delete = Request::DeleteRange(DeleteRangeRequest {
        key: KEY.to_vec(),
        ..DeleteRangeRequest::default()
    });
    write(cluster, quorum[0], delete).await?;
    let written = cluster
        .process(quorum[0])
        .map_or(0, |it| it.published.borrow().applied);
    quorum.iter().for_each(|id| cluster.power_off(*id));
    // No message of the old process may be left.
    sleep(3 * timeout).await;
    cluster.wipe(wiped);
    behind.iter().for_each(|id| cluster.start(*id));
    let slow = BTreeSet::from([wiped]);
    cluster.network.borrow_mut().split(slow.clone());
    cluster.start(wiped);
    sleep(Duration::from_millis(
        rng.between(1, 3 * cluster.world.election_ms),
    ))
    .await;
    cluster.network.borrow_mut().end_split(&slow);
    let enough = now() + WAIT_MAX;
    while !cluster.handshakes.is_refused(wiped) {
        if let Some(leader) = cluster.leader() {
            return Err(format!("m{leader} leads without entry {written}"));
        }
        if now() > enough {
            return Err(format!("it is not refused within {WAIT_MAX:?}"));
        }
        sleep(Duration::from_millis(1)).await;
    }
    cluster.sometimes.saw(Situation::WipedMemberRefused);
    cluster.destroy(wiped);
    quorum.iter().for_each(|id| cluster.start(*id));
    replace(&mut Client::new(Rc::clone(cluster), OPERATOR), wiped).await
}

/// Lets a quorum lose an acknowledged write in two ways that no member can prevent.
pub(crate) async fn loses_no_write_silently(outer: &Cluster) -> Result<(), Failure> {
    outer.sometimes.saw(Situation::WipedMemberUnknown);
    in_new_cluster(outer, "m2 is wiped before m3 has heard of it", fork).await?;
    in_new_cluster(
        outer,
        "m2 and m3 start from older copies of their disks",
        roll_back,
    )
    .await
}

async fn in_new_cluster(
    outer: &Cluster,
    what: &str,
    run: impl AsyncFn(&Rc<Cluster>) -> Result<(), String>,
) -> Result<(), Failure> {
    let world = World {
        members: 3,
        schedule: Vec::new(),
        quota_bytes: None,
        // A member that returns often needs a snapshot, whose history no compaction has hidden.
        snapshot_entries: 20,
        catch_up_entries: 5,
        retention_ms: 0,
        ..outer.world.clone()
    };
    let cluster = Cluster::new(world, outer.trace.telling_beside());
    cluster.faults_enabled.set(false);
    cluster.network.borrow_mut().stop_losses();
    // Two histories are what this is about, so what the other checkers say does not count.
    cluster.divergence.give_up();
    let words = format_args!("in another cluster, {what}");
    outer.trace.tell(None, Kind::Phase, words);
    outer.trace.flush();
    let verdict = run(&cluster).await;
    cluster.trace.flush();
    (1..=3).for_each(|id| cluster.destroy(id));
    verdict.map_err(|why| Failure::new("lost-disk", format!("{what}: {why}")))
}

/// m1 applies a write and is cut off. The others lose that write, and continue until m1 is back.
async fn roll_back(cluster: &Rc<Cluster>) -> Result<(), String> {
    let (mut rng, alone) = (
        Rng::new(cluster.world.seed, "roll back"),
        BTreeSet::from([1]),
    );
    (1..=3).for_each(|id| cluster.start(id));
    for id in 1..=3 {
        write(cluster, id, put(b"before")).await?;
    }
    let term = cluster.newest_term_shown.get();
    let copies = [2, 3].map(|id| {
        (
            id,
            cluster
                .disk(id)
                .borrow()
                .copy(Rng::new(rng.next_u64(), "older")),
        )
    });
    write(cluster, 1, put(KEY)).await?;
    // A term that the copies do not know could be used twice. Only the corruption check finds that.
    if cluster.newest_term_shown.get() != term {
        return Ok(());
    }
    cluster.network.borrow_mut().split(alone.clone());
    for (id, copy) in copies {
        cluster.power_off(id);
        cluster.disk(id).replace(copy);
    }
    sleep(3 * Duration::from_millis(cluster.world.election_ms)).await;
    go_on_without_m1(cluster, &mut rng).await?;
    cluster.network.borrow_mut().end_split(&alone);
    one_side_stops(cluster, &mut rng).await
}

/// m1 and m2 acknowledge a write before m3 has ever run. Then m2 is wiped, and continues with m3 until m1 returns.
async fn fork(cluster: &Rc<Cluster>) -> Result<(), String> {
    let mut rng = Rng::new(cluster.world.seed, "fork");
    let timeout = Duration::from_millis(cluster.world.election_ms);
    [1, 2].into_iter().for_each(|id| cluster.start(id));
    write(cluster, 1, put(KEY)).await?;
    // The commit index is not on the disk yet.
    [1, 2].into_iter().for_each(|id| cluster.power_off(id));
    if !has_key(&on_disk(cluster, 1, &mut rng)?) {
        return Err("the write is acknowledged, and not on the disk of m1".into());
    }
    sleep(3 * timeout).await;
    cluster.wipe(2);
    go_on_without_m1(cluster, &mut rng).await?;
    cluster.start(1);
    one_side_stops(cluster, &mut rng).await
}

async fn go_on_without_m1(cluster: &Rc<Cluster>, rng: &mut Rng) -> Result<(), String> {
    [2, 3].into_iter().for_each(|id| cluster.start(id));
    for _ in 0..[1, 3, 100, 100][rng.index(4)] {
        write(cluster, 3, put(b"other")).await?;
    }
    if rng.permille(500) {
        // A later term.
        [2, 3].into_iter().for_each(|id| cluster.power_off(id));
        [2, 3].into_iter().for_each(|id| cluster.start(id));
        write(cluster, 3, put(b"other")).await?;
    }
    Ok(())
}

async fn one_side_stops(cluster: &Cluster, rng: &mut Rng) -> Result<(), String> {
    let enough = now() + WAIT_MAX;
    let has_stopped = |id| cluster.diverged.borrow().contains(&id);
    while !has_stopped(1) && !has_stopped(3) && now() < enough {
        sleep(PAUSE).await;
    }
    match has_key(&on_disk(cluster, 1, rng)?) {
        false => Err("m1 has dropped an acknowledged write".into()),
        true if now() >= enough => Err("m1 and m3 have different writes, and both go on".into()),
        true => Ok(()),
    }
}

/// Repeats a write until it is acknowledged.
async fn write(cluster: &Cluster, id: u64, request: Request) -> Result<(), String> {
    let enough = now() + WAIT_MAX;
    loop {
        match cluster.command(id, request.clone()).await {
            Some(Ok(_)) => return Ok(()),
            _ if now() > enough => return Err(format!("m{id} acknowledges no write")),
            _ => sleep(PAUSE).await,
        }
    }
}

fn put(key: &[u8]) -> Request {
    Request::Put(PutRequest {
        key: key.to_vec(),
        ..PutRequest::default()
    })
}

/// The keys that `--force-new-cluster` would find on a member's disk.
fn on_disk(cluster: &Cluster, id: u64, rng: &mut Rng) -> Result<View, String> {
    let mut copy = cluster
        .disk(id)
        .borrow()
        .copy(Rng::new(rng.next_u64(), "copy"));
    let recovered = copy.open()?;
    let state = raft::replay(recovered.checkpoint, recovered.log);
    Ok(state.map_err(|it| it.to_string())?.view().kv)
}

fn has_key(keys: &View) -> bool {
    keys.history(KEY).is_some()
}

/// The number of this client.
const OPERATOR: u64 = 1210;
const KEY: &[u8] = b"k99";
const WAIT_MAX: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);
