//! Faults of one member's disks and memory, and what a server's monitors would report about them.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::config::MemoryPressure::{Critical, High, Low};
use metastore_core::config::MemoryShares;
use metastore_core::member::Input;
use metastore_core::state::disk_quota::DiskRoom;

use super::driver::Call;
use super::{Cluster, Process};
use crate::faults;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;

/// The faults, by the trouble that they should cause. The schedule has those of the WAL's writes.
pub(crate) const FAULTS: [Trouble; 7] = [
    Trouble::Full(Disk::Data),
    Trouble::MemoryFull,
    Trouble::Full(Disk::Wal),
    Trouble::Fails(Disk::Data),
    Trouble::Hangs(Disk::Data),
    Trouble::Missing(Disk::Data),
    Trouble::Missing(Disk::Wal),
];

/// How often the monitors look, and how long they take to call a disk hung.
const INTERVAL: Duration = Duration::from_millis(200);
const HUNG_AFTER: Duration = Duration::from_secs(5);

/// The chances in each interval of the fault phase that a fault begins, and that it ends.
const BEGIN_PERMILLE: u64 = 12;
const END_PERMILLE: u64 = 70;

const RESERVE_BYTES: u64 = 1 << 20;

/// Begins or ends the fault on the node of a member.
pub(crate) fn set(cluster: &Cluster, id: u64, fault: Option<Trouble>) {
    cluster
        .trace
        .note(format_args!("the machine of m{id} has the fault {fault:?}"));
    faults::change(cluster, id, |node| node.machine = fault);
}

/// Ends the faults of all nodes.
pub(crate) fn mend_all(cluster: &Cluster) {
    let mut nodes = cluster.active_faults.borrow_mut();
    nodes.values_mut().for_each(|it| it.machine = None);
}

/// The fault on the node of a member.
pub(crate) fn fault(cluster: &Cluster, id: u64) -> Option<Trouble> {
    cluster.active_faults.borrow().get(&id)?.machine
}

/// Draws faults for the node of a process, and reports them to it. `memory` is what it has started with.
pub(super) async fn watch(cluster: Rc<Cluster>, process: Rc<Process>, memory: MemoryShares) {
    let (id, world) = (process.id, &cluster.world);
    let mut rng = Rng::new(world.seed, &format!("machine {id} {}", process.incarnation));
    let (mut reported, mut found) = (None, (None, now()));
    let mut pressure = Low;
    while world.machine_faults > 0 && process.alive.get() {
        // The phase with the state `auto` has faults of its own.
        let is_faulty = cluster.faults_enabled.get() && cluster.managed.borrow().is_empty();
        match (is_faulty, fault(&cluster, id)) {
            (true, None) if rng.permille(BEGIN_PERMILLE) => {
                set(&cluster, id, Some(FAULTS[rng.index(FAULTS.len())]))
            }
            (true, Some(_)) if rng.permille(END_PERMILLE) => set(&cluster, id, None),
            _ => {}
        }
        if rng.permille(END_PERMILLE) && is_faulty || !is_faulty && pressure != Low {
            pressure = [Low, High, Critical][if is_faulty { rng.index(3) } else { 0 }];
            process
                .inbox
                .push(Call::Disk(Input::MemoryPressure(pressure)));
        }
        if found.0 != fault(&cluster, id) {
            found = (fault(&cluster, id), now());
        }
        let noticed = found
            .0
            .filter(|it| !matches!(it, Trouble::Hangs(_)) || now() >= found.1 + HUNG_AFTER);
        let before = std::mem::replace(&mut reported, noticed);
        if before != noticed {
            let memory = MemoryShares {
                quota_bytes: cluster.memory_quota(id),
                ..memory
            };
            let ended = before.map(|it| report(&process, memory, it, false));
            let begun = noticed.map(|it| report(&process, memory, it, true));
            ended
                .into_iter()
                .chain(begun)
                .for_each(|it| process.inbox.push(Call::Disk(it)));
        }
        let has_dropped_out = process.published.borrow().condition.has_dropped_out;
        cluster
            .sometimes
            .saw_if(has_dropped_out, Situation::DroppedOut);
        sleep(INTERVAL).await;
    }
}

/// The input that says that a fault has begun or ended.
fn report(process: &Process, memory: MemoryShares, fault: Trouble, has_begun: bool) -> Input {
    match (fault, has_begun) {
        (Trouble::Full(Disk::Data), true) => Input::DiskRoom(DiskRoom {
            capacity_bytes: process.published.borrow().usage.bytes + RESERVE_BYTES / 2,
            reserve_bytes: RESERVE_BYTES,
            quota_bytes: 1,
        }),
        (Trouble::Full(Disk::Data), false) => Input::DiskRoom(DiskRoom {
            capacity_bytes: 1 << 40,
            reserve_bytes: RESERVE_BYTES,
            quota_bytes: 0,
        }),
        (Trouble::MemoryFull, true) => Input::Memory(MemoryShares {
            quota_bytes: 1,
            ..memory
        }),
        (Trouble::MemoryFull, false) => Input::Memory(memory),
        _ => Input::DiskFault(has_begun.then_some(fault)),
    }
}
