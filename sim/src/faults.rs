//! Runs the scheduled faults, each in its own task.
//!
//! A fault identifies members by their position among those in service when it starts, so it stays meaningful while
//! members are added and removed. The positions of the initial members equal their ids.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::api::trouble::Trouble;
use metastore_core::raft::PeerMessage;

use crate::cluster::Cluster;
use crate::cluster::driver::Call;
use crate::cluster::network::Route;
use crate::faults::schedule::{Fault, FaultKind};
use crate::runner::rounds;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

pub(crate) mod coincidences;
pub(crate) mod crash_hints;
pub(crate) mod divergence;
pub(crate) mod lost_answer;
pub(crate) mod maintenance;
pub(crate) mod schedule;
pub(crate) mod targeted;

/// Starts the tasks of all scheduled faults.
pub(crate) fn start_schedule(cluster: &Rc<Cluster>) {
    if cluster.world.false_hint_ms > 0 {
        spawn_local(crash_hints::mislead(Rc::clone(cluster)));
    }
    for fault in rounds::schedule(cluster) {
        spawn_local(run_scheduled(Rc::clone(cluster), fault));
    }
}

/// One fault, from its begin to its end. It ends at the latest when the fault phase does.
async fn run_scheduled(cluster: Rc<Cluster>, fault: Fault) {
    let at = cluster.round_began.get() + fault.at;
    sleep(at.saturating_sub(now())).await;
    if !cluster.faults_enabled.get() {
        return;
    }
    let Some(kind) = resolve_members(&fault.kind, &cluster.serving()) else {
        return;
    };
    let fault = Fault { kind, ..fault };
    run_fault(&cluster, &fault).await;
}

/// Injects a fault into the members that it targets, until the fault or the fault phase ends.
pub(crate) async fn run_fault(cluster: &Rc<Cluster>, fault: &Fault) {
    let (trace, kind) = (&cluster.trace, &fault.kind);
    trace.note(format_args!("{fault}"));
    trace.keep(None, || {
        (
            Kind::FaultBegan(kind.clone()),
            format!("a fault begins: {kind}"),
        )
    });
    let led = cluster.coverage.newest_led.get();
    coincidences::count(cluster, kind);
    begin(cluster, fault);
    let over = now() + fault.duration;
    while now() < over && cluster.faults_enabled.get() {
        let left = over.saturating_sub(now());
        sleep(left.min(Duration::from_millis(50))).await;
    }
    let number = fault.number;
    trace.note(format_args!("fault {number} is over"));
    trace.keep(None, || {
        (
            Kind::FaultEnded(kind.clone()),
            format!("a fault ends: {kind}"),
        )
    });
    let elected = cluster.coverage.newest_led.get() > led;
    end(cluster, kind, elected);
}

fn begin(cluster: &Rc<Cluster>, fault: &Fault) {
    let (number, duration) = (fault.number, fault.duration);
    let owned = Rc::clone(cluster);
    match &fault.kind {
        FaultKind::Split(side) => {
            let routes = open_across(cluster, side);
            let side = side.iter().copied().collect();
            cluster.network.borrow_mut().split(side);
            routes.into_iter().for_each(|route| closed(cluster, route));
        }
        FaultKind::OneWay(from, to) => {
            if cluster.network.borrow_mut().cut((*from, *to)) {
                closed(cluster, (*from, *to));
            }
        }
        FaultKind::HoldMessages(from, to) => cluster.network.borrow_mut().hold((*from, *to)),
        FaultKind::PowerLoss(id) => cluster.crash(*id, "as scheduled", fault.duration),
        FaultKind::LogWriteFails(id, error) => {
            if let Some(process) = cluster.process(*id) {
                process
                    .log_fault
                    .set(Some((*error, now() + fault.duration)));
            }
        }
        FaultKind::CheckpointsFail(id) => change(cluster, *id, |node| node.checkpoints_fail += 1),
        FaultKind::SlowDisk(id, times) => change(cluster, *id, |node| node.slow.push(*times)),
        FaultKind::HungDisk(id) => change(cluster, *id, |node| node.hangs += 1),
        FaultKind::Pause(id) => change(cluster, *id, |node| node.pauses += 1),
        FaultKind::Suspend(id) => {
            change(cluster, *id, |node| {
                node.pauses += 1;
                node.suspensions += 1;
            });
            if let Some(process) = cluster.process(*id) {
                let led = process.leads.get();
                cluster.sometimes.saw_if(led, Situation::SuspendedLeader);
                process.clock.suspend(now());
            }
        }
        FaultKind::Transfer(to) => {
            spawn_local(maintenance::transfer_leadership(owned, number, *to));
        }
        FaultKind::RollingRestart => {
            spawn_local(maintenance::rolling_restart(owned));
        }
        FaultKind::BitRot(id) => {
            spawn_local(maintenance::flip_bit(owned, number, *id, duration));
        }
        FaultKind::LostFiles(id) => {
            spawn_local(maintenance::lose_files(owned, number, *id, duration));
        }
        FaultKind::NonMember(id) => {
            let non_member = FIRST_NON_MEMBER + number;
            spawn_local(send_as_non_member(owned, non_member, *id, duration));
        }
    }
}

/// Ends a fault. `elected` says whether a leader was elected meanwhile.
fn end(cluster: &Rc<Cluster>, kind: &FaultKind, elected: bool) {
    match kind {
        FaultKind::Split(side) => {
            let side: BTreeSet<u64> = side.iter().copied().collect();
            cluster.network.borrow_mut().end_split(&side);
        }
        FaultKind::OneWay(from, to) => cluster.network.borrow_mut().repair((*from, *to)),
        FaultKind::HoldMessages(from, to) => {
            let held = cluster.network.borrow_mut().release((*from, *to));
            for (incarnation, message) in held {
                let arrived = cluster.deliver((*from, *to), message);
                let other = arrived.is_some_and(|arrived| arrived != incarnation);
                cluster
                    .sometimes
                    .saw_if(other, Situation::HeldIntoLaterIncarnation);
            }
        }
        FaultKind::PowerLoss(_)
        | FaultKind::LogWriteFails(..)
        | FaultKind::Transfer(_)
        | FaultKind::RollingRestart
        | FaultKind::BitRot(_)
        | FaultKind::LostFiles(_)
        | FaultKind::NonMember(_) => {}
        FaultKind::CheckpointsFail(id) => change(cluster, *id, |node| node.checkpoints_fail -= 1),
        FaultKind::SlowDisk(id, times) => change(cluster, *id, |node| {
            let place = node.slow.iter().position(|slow| slow == times);
            place.map(|place| node.slow.remove(place));
        }),
        FaultKind::HungDisk(id) => change(cluster, *id, |node| node.hangs -= 1),
        FaultKind::Pause(id) | FaultKind::Suspend(id) => {
            let suspension = u64::from(matches!(kind, FaultKind::Suspend(_)));
            let mut clock_resumes = false;
            change(cluster, *id, |node| {
                node.pauses -= 1;
                node.suspensions -= suspension;
                clock_resumes = node.suspensions == 0;
            });
            if let Some(process) = cluster.process(*id) {
                process.last_paused.set(Some(now()));
                // The clock goes on when the last of several suspensions ends.
                if clock_resumes {
                    process.clock.resume(now());
                }
                cluster
                    .sometimes
                    .saw_if(elected, Situation::PausedThroughElection);
                process.inbox.push(Call::Nothing);
            }
        }
    }
}

/// Whether a member is suspended together with its clock.
pub(crate) fn is_suspended(cluster: &Cluster, id: u64) -> bool {
    let active_faults = cluster.active_faults.borrow();
    active_faults
        .get(&id)
        .is_some_and(|node| node.suspensions > 0)
}

/// Changes the faults of a node.
pub(crate) fn change(cluster: &Cluster, id: u64, how: impl FnOnce(&mut ActiveFaults)) {
    how(cluster.active_faults.borrow_mut().entry(id).or_default());
}

/// The active faults of a node, whether or not its member is running.
#[derive(Debug, Default)]
pub(crate) struct ActiveFaults {
    pub(crate) checkpoints_fail: u64,
    pub(crate) slow: Vec<u64>,
    pub(crate) hangs: u64,
    /// See [`machine::FAULTS`](crate::cluster::machine::FAULTS).
    pub(crate) machine: Option<Trouble>,
    pub(crate) pauses: u64,
    /// The number of active pauses that also stop the clock.
    pub(crate) suspensions: u64,
}

/// The fault with the ids of the members at its positions. None if too few members are in service.
fn resolve_members(kind: &FaultKind, serving: &[u64]) -> Option<FaultKind> {
    let all = u64::try_from(serving.len()).ok().filter(|all| *all > 0)?;
    let at = |place: u64| serving[usize::try_from((place - 1) % all).unwrap_or(0)];
    let two = |from, to| Some((at(from), at(to))).filter(|(from, to)| from != to);
    Some(match kind {
        FaultKind::Split(side) => {
            let side: BTreeSet<u64> = side.iter().copied().map(at).collect();
            if side.len() == serving.len() {
                return None;
            }
            FaultKind::Split(side.into_iter().collect())
        }
        FaultKind::OneWay(from, to) => {
            two(*from, *to).map(|(from, to)| FaultKind::OneWay(from, to))?
        }
        FaultKind::HoldMessages(from, to) => {
            two(*from, *to).map(|(from, to)| FaultKind::HoldMessages(from, to))?
        }
        FaultKind::PowerLoss(place) => FaultKind::PowerLoss(at(*place)),
        FaultKind::LogWriteFails(place, error) => FaultKind::LogWriteFails(at(*place), *error),
        FaultKind::CheckpointsFail(place) => FaultKind::CheckpointsFail(at(*place)),
        FaultKind::SlowDisk(place, times) => FaultKind::SlowDisk(at(*place), *times),
        FaultKind::HungDisk(place) => FaultKind::HungDisk(at(*place)),
        FaultKind::Pause(place) => FaultKind::Pause(at(*place)),
        FaultKind::Suspend(place) => FaultKind::Suspend(at(*place)),
        FaultKind::Transfer(place) => FaultKind::Transfer(at(*place)),
        FaultKind::RollingRestart => FaultKind::RollingRestart,
        FaultKind::BitRot(place) => FaultKind::BitRot(at(*place)),
        FaultKind::LostFiles(place) => FaultKind::LostFiles(at(*place)),
        FaultKind::NonMember(place) => FaultKind::NonMember(at(*place)),
    })
}

/// Sends messages to a member under an id that belongs to no member, again and again, across restarts.
async fn send_as_non_member(cluster: Rc<Cluster>, non_member: u64, to: u64, duration: Duration) {
    let over = now() + duration;
    while now() < over && cluster.faults_enabled.get() {
        if let Some(process) = cluster.process(to) {
            let term = process.published.borrow().term + 1;
            for message in PeerMessage::from_non_member(non_member, to, term) {
                let from = non_member;
                process.inbox.push(Call::Peer { from, message });
            }
            cluster.sometimes.saw(Situation::NonMemberSent);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Above the ids of all members.
const FIRST_NON_MEMBER: u64 = 1_000_000;

/// A link that was open is cut.
fn closed(cluster: &Rc<Cluster>, route: Route) {
    if !cluster.world.silent_loss {
        cluster.break_connection(route.0, route.1);
    }
}

/// The open links between these members and all others, in both directions.
fn open_across(cluster: &Cluster, side: &[u64]) -> Vec<Route> {
    let network = cluster.network.borrow();
    let all = cluster.nodes.borrow().all();
    let routes = all
        .iter()
        .flat_map(|from| all.iter().map(|to| (*from, *to)));
    routes
        .filter(|(from, to)| from != to && side.contains(from) != side.contains(to))
        .filter(|route| network.is_open(*route))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_resolve_to_members_in_service() {
        let serving = [2, 5, 9];
        let resolve_members = |kind| resolve_members(&kind, &serving);
        assert_eq!(
            resolve_members(FaultKind::Pause(1)),
            Some(FaultKind::Pause(2))
        );
        assert_eq!(
            resolve_members(FaultKind::PowerLoss(5)),
            Some(FaultKind::PowerLoss(5))
        );
        assert_eq!(
            resolve_members(FaultKind::HoldMessages(3, 1)),
            Some(FaultKind::HoldMessages(9, 2))
        );
        assert_eq!(resolve_members(FaultKind::OneWay(1, 4)), None);
        assert_eq!(
            resolve_members(FaultKind::Split(vec![1, 4])),
            Some(FaultKind::Split(vec![2]))
        );
        assert_eq!(resolve_members(FaultKind::Split(vec![1, 2, 3])), None);
        assert_eq!(super::resolve_members(&FaultKind::Pause(1), &[]), None);
    }
}
