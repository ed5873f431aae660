//! Targeted faults, which strike at the moment a snapshot is sent or installed. Scheduled faults rarely hit such
//! moments.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;

use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::network::Route;
use crate::faults;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::rng::Rng;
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

/// Called when a member starts a checkpoint. Sometimes cuts the member off and delays the write, so that a snapshot
/// arrives before it finishes. Returns the delay.
pub(crate) fn checkpoint_begins(cluster: &Rc<Cluster>, id: u64) -> Duration {
    let targeted_faults = &cluster.targeted_faults;
    // Checkpoints are frequent. Most of the targeted faults are left to snapshots.
    if targeted_faults.between(1, CHECKPOINTS_PER_MOMENT) > 1 || !targeted_faults.triggers(cluster)
    {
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

async fn run_now(cluster: &Rc<Cluster>, kind: FaultKind, duration: Duration) {
    let fault = Fault {
        number: 0,
        at: Duration::ZERO,
        duration,
        kind,
    };
    faults::run_fault(cluster, &fault).await;
}

/// One in this many checkpoints can trigger a fault.
const CHECKPOINTS_PER_MOMENT: u64 = 8;
/// How soon a member that is reachable again is sent what it lacks.
const SOON: Duration = Duration::from_millis(600);
/// The number of the first of these clients.
const FIRST_CLIENT: u64 = 2000;
