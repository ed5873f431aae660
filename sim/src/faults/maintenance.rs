//! Maintenance operations: leader transfers, rolling restarts, and the replacement of nodes with damaged disks.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;

use crate::clients::client::Client;
use crate::clients::membership::{add, can_lose, remove};
use crate::cluster::Cluster;
use crate::cluster::channel::Channel;
use crate::cluster::driver::Call;
use crate::cluster::nodes::NodeState;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

/// Asks the leader to transfer leadership to a member.
pub(crate) async fn transfer_leadership(cluster: Rc<Cluster>, number: u64, to: u64) {
    let mut client = Client::new(Rc::clone(&cluster), FIRST_CLIENT + number);
    client.member = cluster.leader().unwrap_or(to);
    client.perform(Op::Transfer { to }).await;
}

/// Stops and restarts all members one at a time, as for an upgrade. It moves on once the restarted member serves again,
/// or after a timeout.
pub(crate) async fn rolling_restart(cluster: Rc<Cluster>) {
    for id in cluster.serving() {
        if !cluster.faults_enabled.get() {
            return;
        }
        let Some(process) = cluster.process(id) else {
            continue;
        };
        let led = process.leads.get();
        let answer = Channel::new();
        process.inbox.push(Call::StepDown(answer.clone()));
        let ending = answer.recv_until(Some(now() + TIMEOUT)).await;
        let handed_over =
            led && matches!(ending, Some(Ending::Transferred)) && !process.leads.get();
        let some = &cluster.sometimes;
        some.saw_if(handed_over, Situation::SteppedDown);
        // A paused process does not notice that it should stop.
        cluster.wait_while_paused(&process).await;
        if !process.alive.get() {
            continue;
        }
        cluster.stop(&process, cluster.down_time());
        while process.alive.get() {
            sleep(Duration::from_millis(1)).await;
        }
        let enough = now() + TIMEOUT;
        while now() < enough && cluster.faults_enabled.get() && !serves(&cluster, id) {
            sleep(Duration::from_millis(50)).await;
        }
    }
}

fn serves(cluster: &Cluster, id: u64) -> bool {
    let process = cluster.process(id);
    process.is_some_and(|process| process.published.borrow().leader.is_some())
}

/// Flips a bit in old data of a member's disk.
pub(crate) async fn flip_bit(cluster: Rc<Cluster>, number: u64, id: u64, duration: Duration) {
    damage_disk(cluster, number, id, duration, |cluster, rng| {
        let flipped = cluster.disk(id).borrow_mut().flip_bit(rng)?;
        Some(format!("a bit flips on the disk of m{id}: {flipped}"))
    })
    .await;
}

/// Crashes a member and damages a file of its log.
pub(crate) async fn lose_files(cluster: Rc<Cluster>, number: u64, id: u64, duration: Duration) {
    damage_disk(cluster, number, id, duration, |cluster, rng| {
        let at = "before it loses files of its log";
        cluster.crash(id, at, cluster.down_time());
        let lost = cluster.disk(id).borrow_mut().lose_files(rng)?;
        Some(format!("m{id} loses files of its log: {lost}"))
    })
    .await;
}

/// Damages a member's disk with `how`, which returns what it did, if it could. Sooner or later the member reads the
/// damage at a start and must refuse it. Then its node is replaced. Nobody else changes the membership meanwhile, so
/// that the cluster can lose the member.
async fn damage_disk(
    cluster: Rc<Cluster>,
    number: u64,
    id: u64,
    duration: Duration,
    how: impl FnOnce(&Rc<Cluster>, &mut Rng) -> Option<String>,
) {
    let mut client = Client::new(Rc::clone(&cluster), FIRST_CLIENT + number);
    let coordination = &cluster.coordination;
    while coordination.replacing.get() && client.is_active() {
        sleep(PAUSE).await;
    }
    if !client.is_active() {
        return;
    }
    coordination.replacing.set(true);
    for _ in 0..QUIET_TRIES {
        if coordination.in_flight.get() == 0 {
            break;
        }
        sleep(PAUSE).await;
    }
    if coordination.in_flight.get() == 0
        && client.is_active()
        && can_lose(&cluster, id)
        && let Some(what) = how(&cluster, &mut client.rng)
    {
        cluster
            .trace
            .tell(id, Kind::Storage, format_args!("{what}"));
        let found = is_found(&cluster, id, duration).await;
        let some = &cluster.sometimes;
        some.saw_if(!found, Situation::DamageNeverRead);
        if found {
            replace(&mut client, id).await;
        }
    }
    coordination.replacing.set(false);
}

/// Waits until the member has found the damage, and crashes it in the end so that it reads its disk. Returns false if
/// the damage has disappeared.
async fn is_found(cluster: &Rc<Cluster>, id: u64, duration: Duration) -> bool {
    let over = now() + duration;
    let mut crashed = false;
    loop {
        if cluster.nodes.borrow().state(id) == Some(NodeState::Destroyed) {
            return true;
        }
        if !cluster.disk(id).borrow_mut().is_damaged() {
            return false;
        }
        let enough = now() > over || !cluster.faults_enabled.get();
        if enough && !crashed && cluster.process(id).is_some() {
            crashed = true;
            let at = "so that its disk is read back";
            cluster.crash(id, at, cluster.down_time());
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn replace(client: &mut Client, id: u64) {
    let mut out = false;
    while client.is_active() && !out {
        out = remove(client, id).await;
        if !out {
            sleep(3 * PAUSE).await;
        }
    }
    let replaced = client.is_active() && add(client).await && out;
    let some = &client.cluster.sometimes;
    some.saw_if(replaced, Situation::DamagedNodeReplaced);
}

/// The number of the first of these clients.
const FIRST_CLIENT: u64 = 500;
const PAUSE: Duration = Duration::from_millis(100);
/// The number of attempts. Together they take longer than any membership change.
const QUIET_TRIES: u64 = 60;
/// Longer than a leader transfer takes at most.
const TIMEOUT: Duration = Duration::from_secs(4);
