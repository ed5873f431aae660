//! Long runs, in which one cluster goes through many rounds of the fault and recovery phases. All members agree after
//! each round, so its history can be checked and discarded. A run of many hours therefore needs no more memory than a
//! short one.

use std::rc::Rc;
use std::time::Duration;

use madsim::runtime::Handle;
use madsim::time::sleep;

use crate::cluster::Cluster;
use crate::cluster::nodes::NodeState;
use crate::faults::schedule::{self, Fault};
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;

/// Waits until all clients have finished.
///
/// # Errors
/// Fails if a client does not finish in time.
pub(crate) async fn wait_for_clients(cluster: &Cluster) -> Result<(), Failure> {
    let enough = now() + TIMEOUT;
    while cluster.active_clients.get() > 0 {
        if now() > enough {
            let left = cluster.active_clients.get();
            let details = format!("{left} clients do not finish");
            return Err(Failure::new("liveness", details));
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Discards the history of the last round, and starts the next round with new faults. The members keep their state.
pub(crate) fn begin_next(cluster: &Rc<Cluster>) {
    discard(cluster);
    cluster.checkers.borrow_mut().forget();
    cluster.history.borrow_mut().clear();
    cluster.watch_sessions.borrow_mut().clear();
    cluster.streams.borrow_mut().clear();
    cluster.position_reports.borrow_mut().clear();
    cluster.ownerships.borrow_mut().clear();
    cluster.reference.borrow_mut().forget();
    cluster.terms.borrow_mut().clear();
    // The runtime keeps a record of each finished task until it is asked for their number.
    let tasks = Handle::current().metrics().num_tasks();
    assert!(tasks < TASKS_MAX, "{tasks} tasks are left of a round");
    let round = cluster.round.get() + 1;
    cluster.round.set(round);
    cluster.round_began.set(now());
    cluster.faults_enabled.set(true);
    cluster.quiescent.set(false);
    cluster.network.borrow_mut().resume_losses(&cluster.world);
    let trace = &cluster.trace;
    trace.forget_round();
    trace.tell(
        None,
        Kind::Phase,
        format_args!("round {} begins", round + 1),
    );
}

/// The faults of the current round. Those of the first round are in the world.
pub(crate) fn schedule(cluster: &Cluster) -> Vec<Fault> {
    let (world, round) = (&cluster.world, cluster.round.get());
    if round == 0 {
        return world.schedule.clone();
    }
    let mut rng = Rng::new(world.seed, &format!("round {round}"));
    let count = [0, 3, 8, 16][rng.index(4)];
    let (seed, seats) = (rng.next_u64(), cluster.serving().len() as u64);
    let mut faults = schedule::draw(seed, seats, world.fault_phase, count);
    faults.extend(schedule::draw_more(seed, seats, world.fault_phase, count));
    number_by_round(&mut faults, round);
    faults.retain(|fault| world.allows(fault) && !world.without.contains(&fault.number));
    (*cluster.scheduled.borrow_mut()).clone_from(&faults);
    faults
}

/// Gives the faults of a round numbers that no other round has.
fn number_by_round(faults: &mut [Fault], round: u64) {
    for fault in faults {
        fault.number += round * NUMBERS_PER_ROUND;
    }
}

/// Discards the nodes of removed members. Nobody will restart them.
fn discard(cluster: &Rc<Cluster>) {
    let members: Vec<u64> = {
        let checkers = cluster.checkers.borrow();
        let newest = checkers.memberships.newest();
        newest.map_or(Vec::new(), |now| now.members.keys().copied().collect())
    };
    let all = cluster.nodes.borrow().all();
    for id in all.into_iter().filter(|id| !members.contains(id)) {
        let state = cluster.nodes.borrow().state(id);
        if state != Some(NodeState::Destroyed) {
            cluster.destroy(id);
        }
        cluster.nodes.borrow_mut().discard(id);
        cluster.network.borrow_mut().remove_member(id);
        cluster.active_faults.borrow_mut().remove(&id);
        cluster.coordination.uncertain.borrow_mut().remove(&id);
    }
}

/// Far more than the number of faults in a round.
const NUMBERS_PER_ROUND: u64 = 1000;
/// Far more than the tasks of all processes and all messages in flight.
const TASKS_MAX: usize = 10_000;
/// Longer than any client waits for a response, and any watcher for quiescence.
const TIMEOUT: Duration = Duration::from_secs(15);
