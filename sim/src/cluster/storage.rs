//! The two tasks that write a member's WAL and checkpoints, and the crashes that interrupt their writes.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_checkers::Failure;
use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::member::Input;
use metastore_core::raft::disk_op::Stage;
use metastore_core::raft::layout;
use metastore_core::raft::types::Vote;
use metastore_core::state::checkpoint::Checkpoint;
use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::Record;
use metastore_disk::store::Written;

use crate::cluster::driver::Call;
use crate::cluster::{Cluster, Process, bump, machine};
use crate::faults::schedule::DiskError;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

/// Work for the log task, in order.
pub(crate) enum LogOp {
    Write {
        ticket: u64,
        records: Vec<Record>,
        sync: bool,
    },
    Directories(Directories),
    DropCovered {
        index: u64,
    },
    /// Flushes the WAL and terminates the process, which is restarted after `down`.
    Stop {
        down: Duration,
    },
    /// Only wakes the task.
    Nothing,
}

/// Work for the checkpoint task, in order.
pub(crate) enum StoreOp {
    Checkpoint(Box<Checkpoint>),
    Stage(u64, Stage),
}

/// Where in a disk write the power fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashPoint {
    Before,
    During,
    After,
}

/// Writes the WAL of one process, as the server's WAL thread does.
pub(crate) async fn write_log(cluster: Rc<Cluster>, process: Rc<Process>) -> Option<()> {
    // At the end of a round, the node may be discarded before this task first runs.
    let disk = cluster.nodes.borrow().disk(process.id)?;
    // The votes in the current batch.
    let mut votes = Vec::new();
    while process.alive.get() {
        let (deadline, is_full) = {
            let disk = disk.borrow();
            (disk.writer().deadline(), disk.writer().is_full())
        };
        let op = match is_full {
            true => None,
            false => process.log.recv_until(deadline).await,
        };
        match op.filter(|_| process.alive.get()) {
            Some(LogOp::Write {
                ticket,
                records,
                sync,
            }) => {
                votes.extend(records.iter().filter_map(vote));
                disk.borrow_mut().write(now(), ticket, records, sync);
                let is_due = disk.borrow().writer().deadline() <= Some(now());
                assert!(
                    is_due || !sync,
                    "a write that somebody waits for is held back"
                );
            }
            Some(LogOp::Directories(directories)) => disk.borrow_mut().set_directories(directories),
            Some(LogOp::DropCovered { index }) => drop_covered(&cluster, &process, index),
            Some(LogOp::Stop { down }) => {
                if deadline.is_some() {
                    commit(&cluster, &process, &mut votes).await?;
                    cluster.sometimes.saw(Situation::DrainedAtStop);
                }
                cluster.stopped(&process, down);
            }
            Some(LogOp::Nothing) => {}
            None => commit(&cluster, &process, &mut votes).await?,
        }
    }
    None
}

fn drop_covered(cluster: &Rc<Cluster>, process: &Process, index: u64) {
    if crash_at(
        cluster,
        process,
        CrashPoint::Before,
        "before it drops segments",
    ) {
        return;
    }
    let (id, disk) = (process.id, cluster.disk(process.id));
    let dropped = disk.borrow_mut().drop_covered(index);
    cluster
        .sometimes
        .saw_if(dropped > 0, Situation::SegmentsDropped);
    cluster
        .trace
        .detail(format_args!("m{id} drops {dropped} segments up to {index}"));
    // The check performs the removal immediately. It usually does not run, so that a crash can interrupt the removal.
    if cluster.fault_rng.borrow_mut().permille(200) {
        let checked = disk.borrow_mut().check_dropped(index, dropped > 0);
        report_space(cluster, id, checked);
    }
}

fn report_space(cluster: &Cluster, id: u64, checked: Result<(), String>) {
    if let Err(waste) = checked {
        cluster.fail(Failure::new("disk-space", format!("m{id} {waste}")));
    }
}

/// Writes one batch, which has these votes. Returns nothing if the process has ended.
async fn commit(cluster: &Rc<Cluster>, process: &Rc<Process>, votes: &mut Vec<Vote>) -> Option<()> {
    let (id, disk) = (process.id, cluster.disk(process.id));
    if !process.alive.get() || crash_at(cluster, process, CrashPoint::Before, "before a log write")
    {
        return None;
    }
    disk.borrow_mut().begin_commit();
    wait_for_sync(cluster, process).await?;
    let fault = process.log_fault.get();
    let fault = fault.filter(|(_, over)| now() < *over && cluster.faults_enabled.get());
    let committed = disk.borrow_mut().commit(fault.map(|it| it.0));
    let up_to = match committed {
        Ok(ticket) => ticket.expect("a write waited"),
        Err(error) => {
            let (cause, over) = fault.unwrap_or_else(|| panic!("no operation has failed: {error}"));
            assert_eq!(error.is_out_of_space(), cause == DiskError::Full, "{error}");
            cluster.sometimes.saw(Situation::DiskRefused);
            cluster.crash(
                id,
                &format!("because its log failed ({error})"),
                over - now(),
            );
            return None;
        }
    };
    votes
        .drain(..)
        .for_each(|vote| cluster.vote_synced(id, &vote));
    cluster
        .trace
        .detail(format_args!("m{id} synced up to ticket {up_to}"));
    let after = "after a log write, before it is confirmed";
    if crash_at(cluster, process, CrashPoint::After, after) {
        return None;
    }
    process.inbox.push(Call::Written { up_to });
    Some(())
}

/// The vote in a record.
pub(crate) fn vote(record: &Record) -> Option<Vote> {
    match record {
        Record::Vote(bytes) => Some(layout::decode(bytes).expect("the core encoded it")),
        _ => None,
    }
}

/// Waits as long as a sync takes. Returns nothing if the process ends meanwhile.
async fn wait_for_sync(cluster: &Rc<Cluster>, process: &Rc<Process>) -> Option<()> {
    let (takes, crash_after) = {
        let mut faults = cluster.fault_rng.borrow_mut();
        let takes = faults.between(1, cluster.world.sync_ms_max) * slowness(cluster, process.id);
        (takes, faults.between(0, takes))
    };
    sleep(Duration::from_millis(crash_after)).await;
    wait_while_hung(cluster, process).await;
    if !process.alive.get() {
        return None;
    }
    if crash_at(cluster, process, CrashPoint::During, "during a log write") {
        return None;
    }
    sleep(Duration::from_millis(takes - crash_after)).await;
    process.alive.get().then_some(())
}

/// Writes the checkpoints of one process, one after the other.
pub(crate) async fn write_checkpoints(cluster: Rc<Cluster>, process: Rc<Process>) -> Option<()> {
    loop {
        match process
            .checkpoints
            .recv()
            .await
            .filter(|_| process.alive.get())?
        {
            StoreOp::Checkpoint(checkpoint) => {
                write_checkpoint(&cluster, &process, checkpoint).await?;
                process.unwritten_checkpoints.update(|it| it - 1);
            }
            StoreOp::Stage(call, stage) => {
                wait_for_data_disk(&cluster, &process).await;
                process.alive.get().then_some(())?;
                cluster.sometimes.saw(Situation::ValuesStaged);
                let reply = cluster
                    .disk(process.id)
                    .borrow_mut()
                    .stage(&stage, checkpoints_fail(&cluster, process.id));
                process
                    .inbox
                    .push(Call::Disk(Input::DiskReply(call, reply)));
            }
        }
    }
}

fn checkpoints_fail(cluster: &Cluster, id: u64) -> bool {
    cluster.active_faults.borrow().get(&id).is_some_and(|node| {
        node.checkpoints_fail > 0
            || matches!(
                node.machine,
                Some(Trouble::Fails(_) | Trouble::Missing(Disk::Data))
            )
    })
}

/// The input with the result of a checkpoint.
pub(super) fn checkpointed(index: u64, result: Result<Written, String>) -> Input {
    let files = result.as_ref().ok().map(|it| Arc::clone(&it.files));
    Input::Checkpointed {
        index,
        result: result.map(|it| it.bytes),
        files,
    }
}

/// Writes one checkpoint. Returns nothing if the process ended meanwhile.
async fn write_checkpoint(
    cluster: &Rc<Cluster>,
    process: &Rc<Process>,
    checkpoint: Box<Checkpoint>,
) -> Option<()> {
    let index = checkpoint.index;
    let disk = cluster.disk(process.id);
    disk.borrow_mut().begin_checkpoint(checkpoint);
    let takes = cluster
        .fault_rng
        .borrow_mut()
        .between(1, 4 * cluster.world.sync_ms_max);
    let longer = process.checkpoint_delay.take();
    sleep(longer + Duration::from_millis(takes * slowness(cluster, process.id))).await;
    wait_for_data_disk(cluster, process).await;
    if !process.alive.get() || crash_at(cluster, process, CrashPoint::During, "during a checkpoint")
    {
        return None;
    }
    let (id, fails) = (process.id, checkpoints_fail(cluster, process.id));
    let result = disk.borrow_mut().write_checkpoint(fails);
    if let Err(error) = &result {
        assert!(fails, "no operation has failed: {error}");
        cluster.sometimes.saw(Situation::CheckpointFailed);
        // A checkpoint of the member's own state is never ahead of what it has applied.
        let installs = index > process.published.borrow().applied;
        cluster.sometimes.saw_if(installs, Situation::InstallFailed);
        let words = format_args!("m{id} cannot write its checkpoint at {index}");
        cluster.trace.tell(id, Kind::Storage, words);
        process.inbox.push(Call::Disk(checkpointed(index, result)));
        return Some(());
    }
    if !fails {
        let checked = disk.borrow().check_only_checkpoint(index);
        report_space(cluster, id, checked);
    }
    bump(&cluster.counts.checkpoints);
    let length = result.as_ref().map_or(0, |it| it.bytes);
    let words = format_args!("m{id} wrote a checkpoint at {index}, {length} bytes");
    cluster.trace.tell(id, Kind::Checkpoint, words);
    if crash_at(cluster, process, CrashPoint::After, "after a checkpoint") {
        cluster.sometimes.saw(Situation::CheckpointUnconfirmed);
        return None;
    }
    process.inbox.push(Call::Disk(checkpointed(index, result)));
    Some(())
}

/// Waits while the data disk of a process hangs, alone or with that of the WAL.
pub(super) async fn wait_for_data_disk(cluster: &Cluster, process: &Process) {
    let hangs = || machine::fault(cluster, process.id) == Some(Trouble::Hangs(Disk::Data));
    while process.alive.get() && hangs() {
        sleep(Duration::from_millis(10)).await;
    }
    wait_while_hung(cluster, process).await;
}

/// Waits while both disks of a process hang.
async fn wait_while_hung(cluster: &Cluster, process: &Process) {
    let hangs = || {
        let active_faults = cluster.active_faults.borrow();
        active_faults
            .get(&process.id)
            .is_some_and(|node| node.hangs > 0)
    };
    while process.alive.get() && hangs() {
        sleep(Duration::from_millis(10)).await;
    }
}

/// By which factor syncs are slowed down.
fn slowness(cluster: &Cluster, id: u64) -> u64 {
    let active_faults = cluster.active_faults.borrow();
    let slow = active_faults
        .get(&id)
        .and_then(|node| node.slow.iter().max());
    slow.copied().unwrap_or(1)
}

/// Sometimes crashes the member now.
fn crash_at(cluster: &Rc<Cluster>, process: &Process, point: CrashPoint, at: &str) -> bool {
    let odds = match point {
        // A crash between the begin and the end of a write is the most interesting one.
        CrashPoint::Before | CrashPoint::After => cluster.world.crash_permille.div_ceil(2),
        CrashPoint::During => cluster.world.crash_permille,
    };
    let crashes = cluster.fault_rng.borrow_mut().permille(odds) && cluster.faults_enabled.get();
    if crashes {
        let down = cluster.down_time();
        cluster.crash(process.id, at, down);
    }
    crashes
}
