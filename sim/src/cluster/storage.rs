//! The two tasks that write a member's disk, and the crashes in the middle of their writes.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;
use metastore_core::raft::types::Vote;
use metastore_core::state::checkpoint::Checkpoint;
use metastore_core::storage::codec;
use metastore_core::storage::snapshot::Encoder;
use metastore_core::storage::wal::Record;

use crate::cluster::driver::Call;
use crate::cluster::{Cluster, Process, bump};
use crate::faults::effects::omit_from_checkpoint;
use crate::faults::injected::InjectedFault;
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
    DropCovered {
        index: u64,
    },
    /// Finish the log and end the process, which is restarted after `down`.
    Stop {
        down: Duration,
    },
    /// Only wakes the task.
    Nothing,
}

/// Where in a disk write the power fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashPoint {
    Before,
    During,
    After,
}

/// The records of one batch.
#[derive(Default)]
struct Batch {
    records: Vec<Record>,
    last_ticket: Option<u64>,
    urgent: bool,
}

/// Writes the log of one process. It writes everything that waits as one batch, and confirms it once.
pub(crate) async fn write_log(cluster: Rc<Cluster>, process: Rc<Process>) {
    let mut batch = Batch::default();
    let mut lazy_until = None;
    loop {
        let deadline = if batch.urgent {
            Some(now())
        } else {
            lazy_until
        };
        let op = process.log.recv_until(deadline).await;
        if !process.alive.get() {
            return;
        }
        match op {
            Some(LogOp::Write {
                ticket,
                records,
                sync,
            }) => {
                batch.records.extend(records_to_write(&cluster, records));
                batch.last_ticket = Some(ticket);
                batch.urgent |= sync;
                lazy_until.get_or_insert_with(|| now() + LAZY_DELAY);
            }
            Some(LogOp::DropCovered { index }) => {
                if crash_at(
                    &cluster,
                    &process,
                    CrashPoint::Before,
                    "before it drops segments",
                ) {
                    return;
                }
                let dropped = cluster.disk(process.id).borrow_mut().drop_covered(index);
                let some = &cluster.sometimes;
                some.saw_if(dropped > 0, Situation::SegmentsDropped);
                let id = process.id;
                cluster
                    .trace
                    .detail(format_args!("m{id} drops {dropped} segments up to {index}"));
            }
            Some(LogOp::Stop { down }) => {
                let hasty = cluster.world.injected_fault == Some(InjectedFault::StopsWithoutFlush);
                let waits = batch.last_ticket.is_some() && !hasty;
                let taken = std::mem::take(&mut batch);
                if waits && commit(&cluster, &process, taken).await.is_none() {
                    return;
                }
                cluster.sometimes.saw_if(waits, Situation::DrainedAtStop);
                return cluster.stopped(&process, down);
            }
            Some(LogOp::Nothing) => {}
            None => {
                lazy_until = None;
                let taken = std::mem::take(&mut batch);
                if commit(&cluster, &process, taken).await.is_none() {
                    return;
                }
            }
        }
    }
}

/// Writes one batch. Returns nothing if the process ended meanwhile.
async fn commit(cluster: &Rc<Cluster>, process: &Rc<Process>, batch: Batch) -> Option<()> {
    let disk = cluster.disk(process.id);
    let Some(up_to) = batch.last_ticket else {
        return Some(());
    };
    if disk.borrow().is_full(&batch.records) {
        disk.borrow_mut().begin_segment();
        sync(cluster, process, "a new segment").await?;
    }
    if crash_at(cluster, process, CrashPoint::Before, "before a log write") {
        return None;
    }
    let fault = process.log_fault.take();
    if let Some((error, over)) =
        fault.filter(|(_, over)| now() < *over && cluster.faults_enabled.get())
    {
        let down = over - now();
        disk.borrow_mut().fail_write(&batch.records, error);
        cluster.sometimes.saw(Situation::DiskRefused);
        cluster.crash(
            process.id,
            &format!("because a log write failed ({error:?})"),
            down,
        );
        return None;
    }
    disk.borrow_mut().begin_write(&batch.records);
    // That votes are not durable is a fault of its own.
    let early = cluster.world.injected_fault == Some(InjectedFault::AckBeforeSync)
        && batch.records.iter().all(|record| vote(record).is_none());
    if early {
        process.inbox.push(Call::Written { up_to });
    }
    sync(cluster, process, "a log write").await?;
    report_votes(cluster, process.id, &batch.records);
    cluster.trace.detail(format_args!(
        "m{} synced {} records up to ticket {up_to}",
        process.id,
        batch.records.len()
    ));
    if crash_at(
        cluster,
        process,
        CrashPoint::After,
        "after a log write, before it is confirmed",
    ) {
        return None;
    }
    if !early {
        process.inbox.push(Call::Written { up_to });
    }
    Some(())
}

/// Tells the membership checker whose votes have become durable.
fn report_votes(cluster: &Cluster, id: u64, records: &[Record]) {
    let votes = records.iter().filter_map(vote);
    votes.for_each(|vote| cluster.vote_synced(id, &vote));
}

/// The vote in a record.
pub(crate) fn vote(record: &Record) -> Option<Vote> {
    match record {
        Record::Vote(bytes) => Some(codec::decode(bytes).expect("the core encoded it")),
        _ => None,
    }
}

/// Waits until the pending write is synced, unless the power fails meanwhile.
async fn sync(cluster: &Rc<Cluster>, process: &Rc<Process>, what: &str) -> Option<()> {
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
    if crash_at(
        cluster,
        process,
        CrashPoint::During,
        &format!("during {what}"),
    ) {
        return None;
    }
    sleep(Duration::from_millis(takes - crash_after)).await;
    if !process.alive.get() {
        return None;
    }
    cluster.disk(process.id).borrow_mut().complete_write();
    Some(())
}

/// Writes the checkpoints of one process, one after the other.
pub(crate) async fn write_checkpoints(cluster: Rc<Cluster>, process: Rc<Process>) {
    while let Some(checkpoint) = process.checkpoints.recv().await {
        if !process.alive.get()
            || write_checkpoint(&cluster, &process, checkpoint)
                .await
                .is_none()
        {
            return;
        }
        let unwritten = &process.unwritten_checkpoints;
        unwritten.set(unwritten.get() - 1);
    }
}

/// Writes one checkpoint. Returns nothing if the process ended meanwhile.
async fn write_checkpoint(
    cluster: &Rc<Cluster>,
    process: &Rc<Process>,
    checkpoint: Checkpoint,
) -> Option<()> {
    let Checkpoint {
        index,
        view,
        description,
        awaited: _,
    } = checkpoint;
    let description =
        omit_from_checkpoint(cluster.world.injected_fault, &view, description.encode());
    let pieces = cluster.world.limits().chunk_bytes;
    let frames = Encoder::with_frames(view, &description, pieces);
    let bytes = frames.collect::<Vec<_>>().concat();
    let length = bytes.len() as u64;
    let disk = cluster.disk(process.id);
    disk.borrow_mut().begin_checkpoint(index, bytes);
    if cluster.world.injected_fault == Some(InjectedFault::DropsLogEarly) {
        disk.borrow_mut().drop_covered(index);
    }
    let takes = cluster
        .fault_rng
        .borrow_mut()
        .between(1, 4 * cluster.world.sync_ms_max);
    let longer = process.checkpoint_delay.take();
    sleep(longer + Duration::from_millis(takes * slowness(cluster, process.id))).await;
    wait_while_hung(cluster, process).await;
    if !process.alive.get() || crash_at(cluster, process, CrashPoint::During, "during a checkpoint")
    {
        return None;
    }
    let id = process.id;
    let active_faults = cluster.active_faults.borrow();
    let fails = active_faults
        .get(&id)
        .is_some_and(|node| node.checkpoints_fail > 0);
    drop(active_faults);
    if fails {
        disk.borrow_mut().forget_checkpoint();
        cluster.sometimes.saw(Situation::CheckpointFailed);
        // A checkpoint of the member's own state is never ahead of what it has applied.
        let installs = index > process.published.borrow().applied;
        cluster.sometimes.saw_if(installs, Situation::InstallFailed);
        let words = format_args!("m{id} cannot write its checkpoint at {index}");
        cluster.trace.tell(id, Kind::Storage, words);
        process.inbox.push(Call::Checkpointed {
            index,
            result: Err("no space left on device".into()),
        });
        return Some(());
    }
    disk.borrow_mut().complete_checkpoint();
    bump(&cluster.counts.checkpoints);
    let words = format_args!("m{id} wrote a checkpoint at {index}, {length} bytes");
    cluster.trace.tell(id, Kind::Checkpoint, words);
    if crash_at(cluster, process, CrashPoint::After, "after a checkpoint") {
        cluster.sometimes.saw(Situation::CheckpointUnconfirmed);
        return None;
    }
    process.inbox.push(Call::Checkpointed {
        index,
        result: Ok(length),
    });
    Some(())
}

/// Waits while the disk of a process hangs.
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

/// The records that reach the disk. Some injected faults drop records.
fn records_to_write(cluster: &Cluster, mut records: Vec<Record>) -> Vec<Record> {
    let lost: fn(&Record) -> bool = match cluster.world.injected_fault {
        Some(InjectedFault::VoteNotDurable) => |record| matches!(record, Record::Vote(_)),
        Some(InjectedFault::TruncationNotDurable) => {
            |record| matches!(record, Record::TruncateFrom { .. })
        }
        _ => return records,
    };
    for record in records.iter_mut().filter(|record| lost(record)) {
        // Something has to be written, and this record has no meaning.
        *record = Record::Opened;
    }
    records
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

/// How long records wait that do not need a sync.
const LAZY_DELAY: Duration = Duration::from_millis(50);
