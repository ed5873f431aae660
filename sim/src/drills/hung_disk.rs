//! Checks that one hung disk does not block clients.
//!
//! In the recovery phase, the disk of one voter hangs, usually the leader's. Another member must lead within an
//! election timeout. Writes through the other members must be as fast as before, and reads on the affected member must
//! promptly return a response or an error. The time limits apply only to worlds with fast links.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;

use super::majority::voters;
use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::faults;
use crate::runner::rng::Rng;
use crate::runner::run::agreement;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_core::api::request::ClientRequest;

/// A disk that hangs.
#[derive(Clone, Copy)]
struct Hang {
    member: u64,
    /// From this time on the member must not lead, and no request may wait.
    settled: Duration,
    over: Duration,
}

/// Makes one disk hang, and checks that no client waits for it.
pub(crate) async fn others_serve(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let (world, voters) = (&cluster.world, voters(cluster));
    let leader = cluster.leader().filter(|id| voters.contains(id));
    let Some(leader) = leader.filter(|_| voters.len() >= 3 && world.hung_disk_ms > 0) else {
        return Ok(());
    };
    let mut rng = Rng::new(world.seed, &format!("hung disk {}", cluster.round.get()));
    let member = match rng.permille(500) {
        true => leader,
        false => voters[rng.index(voters.len())],
    };
    let others: Vec<u64> = voters.into_iter().filter(|id| *id != member).collect();
    let other = others[rng.index(others.len())];
    hang(cluster, member, other, &others).await?;
    if member == leader && rng.permille(500) {
        // Its next handover must wait for a longer stall.
        let next = agreement(cluster).await?.leader.expect("they agree on one");
        cluster
            .request(next, ClientRequest::TransferLeader(member))
            .await;
        agreement(cluster).await?;
        hang(cluster, member, other, &others).await?;
    }
    Ok(())
}

/// The disk of `member` hangs, while a client writes through `other`. `others` are all other voters.
async fn hang(
    cluster: &Rc<Cluster>,
    member: u64,
    other: u64,
    others: &[u64],
) -> Result<(), Failure> {
    let (world, leads) = (&cluster.world, cluster.leader() == Some(member));
    let election_timeout = Duration::from_millis(world.election_ms);
    let stalled = cluster.process(member).and_then(|it| it.last_stalled.get());
    // A member that has handed over a short time ago waits two election timeouts instead of half of one.
    let settles_in = match (leads, stalled) {
        (true, Some(at)) if now() < at + 70 * election_timeout => 3 * election_timeout,
        (true, _) => election_timeout,
        // Its clock may be slow, and its first write comes a moment later.
        (false, _) => election_timeout * 5 / 4,
    };
    let hang = Hang {
        member,
        settled: now() + settles_in,
        over: now() + Duration::from_millis(world.hung_disk_ms).max(settles_in + election_timeout),
    };
    let trace = &cluster.trace;
    trace.tell(
        member,
        Kind::Storage,
        format_args!("the disk of m{member} hangs"),
    );
    faults::change(cluster, member, |node| node.hangs += 1);
    let writer = Client::new(Rc::clone(cluster), WRITER);
    // Only a change of leaders may delay a write.
    let fast_from = if leads { hang.settled } else { now() };
    let writes = spawn_local(write(writer, other, fast_from, hang.over));
    let reads = spawn_local(read(Client::new(Rc::clone(cluster), READER), hang));
    let led = another_leads(cluster, hang, others).await;
    let served = writes
        .await
        .expect("no panic")
        .and(reads.await.expect("no panic"));
    faults::change(cluster, member, |node| node.hangs -= 1);
    trace.tell(
        member,
        Kind::Storage,
        format_args!("the disk of m{member} works again"),
    );
    led.and(served).map_err(|details| {
        Failure::new(
            "hung-disk",
            format!("the disk of m{member} hangs: {details}"),
        )
    })
}

/// Checks that leadership does not keep moving in a world whose disks are all equally slow.
pub(crate) fn check_handovers(cluster: &Cluster) -> Result<(), Failure> {
    let handovers = cluster.sometimes.count(Situation::HandedOverStalled);
    match cluster.world.handovers_max {
        Some(most) if handovers > most => {
            let details =
                format!("{handovers} leaders handed over to disks that are as slow as theirs");
            Err(Failure::new("hung-disk", details))
        }
        _ => Ok(()),
    }
}

async fn another_leads(cluster: &Cluster, hang: Hang, others: &[u64]) -> Result<(), String> {
    let leader_of = |id: u64| {
        cluster
            .process(id)
            .and_then(|it| it.published.borrow().leader)
    };
    sleep(hang.settled - now()).await;
    while now() < hang.over {
        if leader_of(hang.member) == Some(hang.member) {
            return Err("it leads".into());
        }
        if !others.iter().any(|id| leader_of(*id) == Some(*id)) {
            return Err("no other member leads".into());
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn write(
    mut client: Client,
    member: u64,
    fast_from: Duration,
    over: Duration,
) -> Result<(), String> {
    while now() < over {
        client.member = member;
        let began = now();
        let ending = client.delete_missing_key().await;
        let is_late = now() > began.max(fast_from) + WRITE_MAX;
        if is_late || began >= fast_from && !matches!(ending, Ending::Wrote(_)) {
            return Err(format!(
                "client {WRITER} gets from m{member} after {:?}: {ending}",
                now() - began
            ));
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn read(mut client: Client, hang: Hang) -> Result<(), String> {
    while now() < hang.over {
        client.member = hang.member;
        let began = now();
        let ending = client.perform(Op::read(b"k00".to_vec(), Vec::new())).await;
        if now() > began.max(hang.settled) + READ_MAX {
            return Err(format!(
                "client {READER} gets after {:?}: {ending}",
                now() - began
            ));
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

/// The numbers of these clients.
const WRITER: u64 = 1006;
const READER: u64 = 1007;
const PAUSE: Duration = Duration::from_millis(50);
/// The limit for a write: twice the time of four messages and two fsyncs on the slowest links and disks of these
/// worlds.
const WRITE_MAX: Duration = Duration::from_millis(200);
/// The limit for a read: twice the time of four messages.
const READ_MAX: Duration = Duration::from_millis(100);
