//! Targeted faults, which strike while a run is in a dangerous window: a snapshot is on its way, a read index is not
//! confirmed, or an entry about a lease or a compaction is not applied. Scheduled faults rarely hit such moments.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::api::command::{Command, Request};
use metastore_core::raft::MessageKind;
use metastore_core::raft::types::Entry;
use metastore_core::raft::types::command_of;

use crate::clients::client::Client;
use crate::cluster::network::Route;
use crate::cluster::{Cluster, Process};
use crate::faults;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use metastore_checkers::model::Op;

/// The state of the targeted faults.
pub(crate) struct TargetedFaults {
    rng: RefCell<Rng>,
    /// One of them is in progress.
    busy: Cell<bool>,
    count: Cell<u64>,
}

/// What disturbs a snapshot transfer.
#[derive(Debug, Clone, Copy)]
enum Disturbance {
    Compact,
    CrashReceiver,
    CrashSender,
    SlowReceiver,
}

impl TargetedFaults {
    /// Creates the state for the world with this seed.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: RefCell::new(Rng::new(seed, "bad moments")),
            busy: Cell::new(false),
            count: Cell::new(0),
        }
    }

    /// Whether a fault happens now.
    fn triggers(&self, cluster: &Cluster) -> bool {
        let odds = cluster.world.targeted_fault_permille;
        let triggers = cluster.faults_enabled.get()
            && odds > 0
            && !self.busy.get()
            && self.rng.borrow_mut().permille(odds);
        if triggers {
            self.busy.set(true);
            self.count.set(self.count.get() + 1);
        }
        triggers
    }

    /// Like [`TargetedFaults::triggers`], for moments that are so frequent that they would leave no faults to others.
    fn triggers_one_in(&self, moments: u64, cluster: &Cluster) -> bool {
        self.between(1, moments) == 1 && self.triggers(cluster)
    }

    /// Ends a fault after a pause in which the cluster gets something done.
    async fn rest(&self) {
        sleep(Duration::from_secs(2)).await;
        self.busy.set(false);
    }

    fn between(&self, low: u64, high: u64) -> u64 {
        self.rng.borrow_mut().between(low, high)
    }
}

/// Called when a snapshot chunk is sent. Sometimes injects a fault.
pub(crate) fn chunk_sent(cluster: &Rc<Cluster>, route: Route) {
    let targeted_faults = &cluster.targeted_faults;
    if !targeted_faults.triggers(cluster) {
        return;
    }
    let disturbances = [
        Disturbance::Compact,
        Disturbance::CrashReceiver,
        Disturbance::CrashSender,
        Disturbance::SlowReceiver,
    ];
    let disturbance = disturbances[targeted_faults.rng.borrow_mut().index(disturbances.len())];
    let wait = Duration::from_millis(targeted_faults.between(0, 20));
    let cluster = Rc::clone(cluster);
    spawn_local(async move {
        sleep(wait).await;
        if cluster.faults_enabled.get() {
            disturb(&cluster, route, disturbance).await;
        }
        cluster.targeted_faults.busy.set(false);
    });
}

async fn disturb(cluster: &Rc<Cluster>, (from, to): Route, disturbance: Disturbance) {
    match disturbance {
        Disturbance::Compact => compact(cluster).await,
        Disturbance::CrashReceiver => {
            cluster.crash(to, "while it receives a snapshot", cluster.down_time());
        }
        Disturbance::CrashSender => {
            cluster.crash(from, "while it sends a snapshot", cluster.down_time());
        }
        Disturbance::SlowReceiver => {
            let times = cluster.targeted_faults.between(10, 60);
            let duration = Duration::from_millis(cluster.targeted_faults.between(500, 3000));
            run_now(cluster, FaultKind::SlowDisk(to, times), duration).await;
        }
    }
}

/// Compacts up to the newest revision.
async fn compact(cluster: &Rc<Cluster>) {
    let number = FIRST_CLIENT + cluster.targeted_faults.count.get();
    let mut client = Client::new(Rc::clone(cluster), number);
    client.pick_member();
    let revision = cluster.newest();
    let physical = client.rng.permille(300);
    client.perform(Op::Compact { revision, physical }).await;
}

/// Called when a member has installed a snapshot. Sometimes cuts the member off, so that it soon needs another.
pub(crate) fn installed(cluster: &Rc<Cluster>, id: u64) {
    if !cluster.targeted_faults.triggers(cluster) {
        return;
    }
    let targeted_faults = &cluster.targeted_faults;
    let duration = Duration::from_millis(targeted_faults.between(300, 3000));
    let cluster = Rc::clone(cluster);
    spawn_local(async move {
        run_now(&cluster, FaultKind::Split(vec![id]), duration).await;
        cluster.targeted_faults.busy.set(false);
    });
}

/// Called after each step of a leader. Sometimes crashes one that has just removed itself, so that it restarts without
/// knowing that its removal is committed.
pub(crate) fn leader_stepped(cluster: &Rc<Cluster>, id: u64) {
    let is_removed = cluster
        .checkers
        .borrow()
        .memberships
        .newest()
        .is_some_and(|it| !it.members.contains_key(&id));
    if is_removed && cluster.targeted_faults.triggers(cluster) {
        cluster.crash(id, "before it hands over", cluster.down_time());
        cluster.targeted_faults.busy.set(false);
    }
}

/// Called when a member starts a checkpoint. Sometimes cuts the member off and delays the write, so that a snapshot
/// arrives before it finishes. Returns the delay.
pub(crate) fn checkpoint_begins(cluster: &Rc<Cluster>, id: u64) -> Duration {
    let targeted_faults = &cluster.targeted_faults;
    if !targeted_faults.triggers_one_in(CHECKPOINTS_PER_MOMENT, cluster) {
        return Duration::ZERO;
    }
    let duration = Duration::from_millis(targeted_faults.between(500, 4000));
    let cluster = Rc::clone(cluster);
    spawn_local(async move {
        run_now(&cluster, FaultKind::Split(vec![id]), duration).await;
        cluster.targeted_faults.busy.set(false);
    });
    duration + 4 * SOON
}

/// Called when a follower asks for a read index, or a leader asks a follower to confirm one. Sometimes keeps that read
/// index unconfirmed for two to three election timeouts, so that another leader can be elected.
pub(crate) fn read_index_begins(cluster: &Rc<Cluster>, (from, to): Route, kind: MessageKind) {
    if !cluster
        .targeted_faults
        .triggers_one_in(READS_PER_MOMENT, cluster)
    {
        return;
    }
    let (leader, follower) = if kind == MessageKind::ReadIndexRequest {
        (to, from)
    } else {
        (from, to)
    };
    let (choice, cluster) = (cluster.targeted_faults.between(0, 2), Rc::clone(cluster));
    let duration = Duration::from_millis(
        cluster.world.election_ms * cluster.targeted_faults.between(18, 28) / 10,
    );
    spawn_local(async move {
        let term = cluster.coverage.newest_led.get();
        // The confirmations arrive late in all three cases. A suspended leader does not even notice the delay.
        match choice {
            0 => run_now(&cluster, FaultKind::Suspend(leader), duration).await,
            1 => run_now(&cluster, FaultKind::Split(vec![leader, follower]), duration).await,
            _ => {
                let (other, held) = (
                    Rc::clone(&cluster),
                    FaultKind::HoldMessages(follower, leader),
                );
                spawn_local(async move { run_now(&other, held, duration).await });
                sleep(Duration::from_millis(cluster.world.message_ms_max)).await;
                run_now(&cluster, FaultKind::Pause(leader), duration).await;
            }
        }
        cluster.sometimes.saw_if(
            cluster.coverage.newest_led.get() > term,
            Situation::ReadIndexAcrossElection,
        );
        cluster.targeted_faults.rest().await;
    });
}

/// Called when a member appends an entry that no member has applied yet.
pub(crate) fn entry_appended(cluster: &Rc<Cluster>, process: &Process, entry: &Entry) {
    let (targeted_faults, id) = (&cluster.targeted_faults, process.id);
    match command_of(entry).map(Command::request) {
        Some(Request::LeaseRemaining(_) | Request::LeaseExpire(_))
            if process.leads.get() && targeted_faults.triggers(cluster) =>
        {
            spawn_local(change_leader_twice(Rc::clone(cluster), id));
        }
        Some(Request::Compact(_))
            if targeted_faults.triggers_one_in(COMPACTIONS_PER_MOMENT, cluster) =>
        {
            spawn_local(disturb_compaction(
                Rc::clone(cluster),
                id,
                entry.log_id.index(),
            ));
        }
        _ => {}
    }
}

/// Deposes a leader before or just after its entry is committed, and its successor as soon as it leads. The successor
/// may hand over to the first leader, which then leads again with what it remembers of its earlier term.
async fn change_leader_twice(cluster: Rc<Cluster>, first: u64) {
    let (targeted_faults, world) = (&cluster.targeted_faults, &cluster.world);
    let (mut leader, mut changes) = (Some(first), 0);
    while let Some(id) = leader.filter(|_| changes < 2 && cluster.faults_enabled.get()) {
        sleep(until_about_commit(&cluster)).await;
        let others: Vec<u64> = cluster
            .serving_members()
            .into_iter()
            .filter(|it| *it != id)
            .collect();
        let kind = match (targeted_faults.between(0, 3), others.first()) {
            (0, _) | (_, None) => FaultKind::PowerLoss(id),
            (1, _) => FaultKind::Split(vec![id]),
            (_, Some(&other)) => FaultKind::Transfer(if changes == 0 { other } else { first }),
        };
        let (term, deadline) = (
            cluster.coverage.newest_led.get(),
            now() + Duration::from_millis(3 * world.election_ms),
        );
        let (other, duration) = (
            Rc::clone(&cluster),
            Duration::from_millis(2 * world.election_ms),
        );
        spawn_local(async move { run_now(&other, kind, duration).await });
        while cluster.coverage.newest_led.get() == term && now() < deadline {
            sleep(Duration::from_millis(2)).await;
        }
        leader = cluster.leader().filter(|_| now() < deadline);
        changes += u64::from(leader.is_some());
    }
    cluster
        .sometimes
        .saw_if(changes == 2, Situation::LeaseEntryAcrossLeaders);
    targeted_faults.rest().await;
}

/// Stops or isolates a member around the time at which it applies a compaction. It then meets that compaction together
/// with many later entries, in a replay, or in a snapshot.
async fn disturb_compaction(cluster: Rc<Cluster>, id: u64, index: u64) {
    let targeted_faults = &cluster.targeted_faults;
    sleep(until_about_commit(&cluster)).await;
    if cluster.faults_enabled.get() {
        let is_unpublished = cluster
            .process(id)
            .is_some_and(|it| it.published.borrow().applied < index);
        cluster
            .sometimes
            .saw_if(is_unpublished, Situation::FaultBeforeCompaction);
        let kind = match targeted_faults.between(0, 2) {
            0 => FaultKind::PowerLoss(id),
            1 => FaultKind::Pause(id),
            _ => FaultKind::Split(vec![id]),
        };
        run_now(
            &cluster,
            kind,
            Duration::from_millis(targeted_faults.between(50, 1500)),
        )
        .await;
    }
    targeted_faults.rest().await;
}

/// A random time up to what an appended entry needs to be committed.
fn until_about_commit(cluster: &Cluster) -> Duration {
    let commit_ms = 2 * cluster.world.message_ms_max + cluster.world.sync_ms_max;
    Duration::from_millis(cluster.targeted_faults.between(0, commit_ms))
}

async fn run_now(cluster: &Rc<Cluster>, kind: FaultKind, duration: Duration) {
    let fault = Fault {
        number: 0,
        at: Duration::ZERO,
        duration,
        kind,
    };
    faults::run_fault(cluster, &fault).await;
}

/// These events are frequent, so only one in this many can trigger a fault.
const READS_PER_MOMENT: u64 = 100;
const COMPACTIONS_PER_MOMENT: u64 = 8;
const CHECKPOINTS_PER_MOMENT: u64 = 8;
/// How soon a member that is reachable again is sent what it lacks.
const SOON: Duration = Duration::from_millis(600);
/// The number of the first of these clients.
const FIRST_CLIENT: u64 = 2000;
