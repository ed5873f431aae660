//! Spawns the threads of the server, except the connection threads.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use metastore_core::api::condition::Condition;
use metastore_core::config::MemberConfig;
use metastore_core::member::{Input, Member, Recovered, Stop};
use metastore_core::mvcc::View;
use metastore_core::state::published::Published;
use metastore_disk::files::Files;
use metastore_disk::store::StoreFiles;
use metastore_disk::wal_file::Wal;
use tokio::sync::watch;

use super::Stopped;
use super::connections::ThreadQueues;
use crate::auth::Tokens;
use crate::cluster::bootstrap::after_lost_data;
use crate::disk::checkpoint_thread;
use crate::disk::checkpoint_thread::Job;
use crate::disk::read_threads::ReadThreads;
use crate::disk::segment_thread::SegmentThread;
use crate::disk::troubles::Troubles;
use crate::disk::wal_thread::{WalLimits, WalOp, WalThread};
use crate::logging;
use crate::member::compacted_views::CompactedViews;
use crate::member::compaction_hashes::CompactionHasher;
use crate::member::conflicts::Conflicts;
use crate::member::driver::{Driver, DriverExit, Readiness};
use crate::member::group_commit::GroupCommit;
use crate::member::handle::MemberCall;
use crate::member::membership_log::MembershipLog;
use crate::member::outbound_queue::OutboundQueue;
use crate::member::queue::{CallQueue, CallReceiver};
use crate::member::waiter::{EventLoop, Waiter};
use crate::member::wal_queue::WalQueue;
use crate::peers::PeerThread;
use crate::signals;
use crate::sync::mpsc::{Sender, SyncSender, channel, sync_channel};
use crate::sync::{Instant, thread};

#[cfg(test)]
mod interleavings;

/// Replaced views are collected until there are about this many, within these bounds on the time.
const DROP_BATCH: u32 = 8;
const DROP_PAUSE_MIN: Duration = Duration::from_millis(5);
const DROP_PAUSE_MAX: Duration = Duration::from_millis(80);

/// Logged when this member was removed.
pub(super) const REMOVED: &str = "the member has been permanently removed from the cluster; to bring it back, run `member add` \
                                  unless you have done so, and start it on an empty --data-dir with --initial-cluster-state existing";

/// Logged when the log cannot be written.
const WAL_FAILED: &str =
    "the WAL cannot be written; stopping before anything is acknowledged that is not durable";

/// The choices of an operator whose cluster has lost writes that this member still has.
const AFTER_LOST_WRITES: &str = "To go on without the lost writes, remove this member and add it again with an empty data \
                                 directory; to go on with them, stop all others, run `metastore force-new-cluster` on \
                                 this directory, start this member, and add the others again";

/// Logged when this member has applied an entry that its leader does not have.
fn diverged(leader: u64, index: u64) -> String {
    format!(
        "entry {index}, which this member has applied, is missing in the log of its leader {leader:x}: a quorum of the \
         members has lost acknowledged writes. Keep this data directory, it may be the only one that has them. \
         {AFTER_LOST_WRITES}"
    )
}

/// Logged when this member's last entries may be committed, and its leader lacks them.
fn disputed(leader: u64, index: u64, member: u64) -> String {
    format!(
        "the log of the leader {leader:x} lacks entries up to {index} of this member, which may be acknowledged writes: \
         member {member:x} has lost its data directory and has voted without it. Keep this data directory, it may be the \
         only one that has them. {AFTER_LOST_WRITES}"
    )
}

/// Logged when this member was started without the data that it had.
fn lost_directory(id: u64, known: u64, peer: Option<u64>) -> String {
    let who = peer.map_or("the cluster".into(), |peer| format!("member {peer:x}"));
    format!(
        "member {id:x} has already been bootstrapped: {who} knows it with another data directory ({known:x}), and without \
         that it could take back what it acknowledged; {}. To take the whole cluster back to a snapshot, restore all \
         members with a new --initial-cluster-token",
        after_lost_data(id)
    )
}

/// Logged when a member without peers cannot apply an entry.
fn lost_value(index: u64, revision: i64) -> String {
    format!(
        "entry {index} needs a value of revision {revision} that is damaged, and there is no other member to ask for it; \
         put back the file that the earlier error names, or restore a backup"
    )
}

/// Everything that the member thread needs. The member itself is made on its thread, because it cannot leave it.
pub(super) struct MemberThread {
    pub(super) settings: MemberConfig,
    pub(super) recovered: Recovered,
    pub(super) origin: Instant,
    pub(super) calls: CallReceiver,
    pub(super) wal: SyncSender<WalOp>,
    pub(super) checkpoints: Sender<Job>,
    pub(super) reads: ReadThreads,
    pub(super) replaced: SyncSender<Arc<Published>>,
    pub(super) compaction_hasher: CompactionHasher,
    pub(super) compacted_views: Option<CompactedViews>,
    pub(super) compactions: Option<SyncSender<View>>,
    pub(super) queues: Vec<ThreadQueues>,
    pub(super) outbound: OutboundQueue,
    pub(super) tokens: Arc<Tokens>,
    pub(super) membership_log: MembershipLog,
    pub(super) conflicts: Conflicts,
    pub(super) troubles: Troubles,
    pub(super) condition: watch::Sender<Condition>,
    pub(super) data_dir: PathBuf,
    pub(super) ready: SyncSender<Readiness>,
}

impl MemberThread {
    pub(super) fn start_on(self, thread: &PeerThread, stopped: Sender<Stopped>) {
        thread.run_member(Box::new(|| {
            Box::pin(self.run_and_report(EventLoop::default(), stopped))
        }));
    }

    async fn run_and_report(self, waiter: impl Waiter, stopped: Sender<Stopped>) {
        let guard = PanicGuard(stopped);
        let stopped = &guard.0;
        let (id, queues) = (self.settings.id, self.queues.clone());
        let exit = self.run(waiter).await;
        // The queue of calls is closed by now, so no call begins to wait after this.
        queues.iter().for_each(|it| it.responses.close());
        let reason = match exit {
            None | Some(DriverExit::Stopped) => return,
            Some(DriverExit::WalFailed(reason)) => {
                tracing::error!(error = %reason, "{WAL_FAILED}");
                Stopped::DiskFailed(reason)
            }
            Some(DriverExit::TooOld(version)) => Stopped::Diverged(format!(
                "the cluster has version {version}, which this release does not know; upgrade this member"
            )),
            Some(DriverExit::Member(reason)) => report_stop(id, reason),
        };
        let _ = stopped.send(reason);
    }

    async fn run(self, waiter: impl Waiter) -> Option<DriverExit> {
        let now = self.origin.elapsed();
        let member = match Member::new(self.settings, self.recovered, now) {
            Ok(member) => member,
            Err(error) => {
                let _ = self.ready.send(Err(error));
                return None;
            }
        };
        let published = Arc::new(ArcSwap::from_pointee(member.published().clone()));
        self.condition.send_replace(member.published().condition);
        // The start may have stopped waiting.
        let _ = self.ready.send(Ok(Arc::clone(&published)));
        let queues = self.queues.into_iter();
        let (response_queues, view_feeds) = queues.map(|it| (it.responses, it.views)).unzip();
        let driver = Driver {
            member,
            calls: self.calls,
            wal: WalQueue::new(self.wal),
            checkpoints: self.checkpoints,
            reads: self.reads,
            published,
            replaced: self.replaced,
            response_queues,
            view_feeds,
            outbound_queue: self.outbound,
            outbound: Vec::new(),
            members: Arc::new([]),
            stepping_down: None,
            metrics: Default::default(),
            exit: None,
            tokens: self.tokens,
            membership_log: self.membership_log,
            conflicts: self.conflicts,
            troubles: self.troubles,
            condition: self.condition,
            data_dir: self.data_dir,
            group_commit: GroupCommit::new(self.origin),
            compaction_hasher: self.compaction_hasher,
            compacted_views: self.compacted_views,
            compactions: self.compactions,
            origin: self.origin,
            has_published_attributes: false,
            ready: Some(self.ready),
        };
        Some(driver.run(now, waiter).await)
    }
}

/// Logs why the member with this id has stopped, and returns what that means for the server.
fn report_stop(member_id: u64, reason: Stop) -> Stopped {
    let (text, place) = match reason {
        Stop::Fenced(_) => unreachable!("a fenced member keeps running"),
        Stop::LoadsSnapshot => {
            tracing::warn!(
                "restarting to load the leader's snapshot, because it does not fit into memory beside the old state"
            );
            return Stopped::Restarts;
        }
        Stop::Retired => return Stopped::Restarts,
        Stop::Removed => {
            tracing::warn!("{REMOVED}");
            return Stopped::Removed;
        }
        Stop::Diverged { leader, index } => (diverged(leader, index), Some((index, leader))),
        Stop::Disputed {
            leader,
            index,
            member,
        } => (disputed(leader, index, member), Some((index, leader))),
        Stop::ValueLost { index, revision } => (lost_value(index, revision), None),
        Stop::LostDirectory { known, peer } => (lost_directory(member_id, known, peer), None),
    };
    let (index, leader) = place
        .map(|(index, leader)| (index, format!("{leader:x}")))
        .unzip();
    tracing::error!(index, leader, "{text}");
    Stopped::Diverged(text)
}

/// Reports a panic of its thread. Without it the server would wait forever for the reason to stop.
struct PanicGuard(Sender<Stopped>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if thread::panicking() {
            let _ = self.0.send(Stopped::Panicked);
        }
    }
}

pub(super) fn spawn_wal(
    mut wal: Wal<impl Files>,
    calls: CallQueue,
) -> io::Result<(WalThread, ReadThreads)> {
    let member = calls.clone();
    let reads = ReadThreads::spawn(wal.reader(), move |input| member.report(input))?;
    wal.start_background(SegmentThread::spawn)?;
    wal.observe(crate::metrics::record_wal_batch);
    let writer = WalThread::spawn(wal, WalLimits::default(), move |done| {
        let result = done.result.map_err(|error| error.to_string());
        // An error means that the member thread has ended first.
        let _ = calls.send(MemberCall::Written {
            up_to: done.up_to_ticket,
            result,
        });
    })?;
    Ok((writer, reads))
}

pub(super) fn spawn_checkpoints(
    store: StoreFiles<impl Files>,
    has_obsolete_files: watch::Sender<bool>,
    troubles: Troubles,
    calls: CallQueue,
) -> io::Result<Sender<Job>> {
    let member = calls.clone();
    store.observe_damage(move |damage, is_new| {
        if is_new {
            crate::metrics::VALUES_DAMAGED.inc();
            let key = damage.record.key().escape_ascii();
            tracing::error!(%key, error = %damage, "found a damaged value; check the disk, and if no peer repairs the value, overwrite or delete its key and compact");
        }
        member.report(Input::Damaged(damage.record.clone()));
    });
    let (sender, jobs) = channel();
    checkpoint_thread::spawn(store, jobs, has_obsolete_files, troubles, move |input| {
        calls.report(input)
    })?;
    Ok(sender)
}

/// Drops replaced views. Those that come within a pause are dropped together, because waking the thread for each would
/// cost more than dropping it.
///
/// Each view has its own copies of the leaves that its successor has changed. So the queue is bounded, and the thread has
/// the normal priority.
pub(super) fn spawn_dropper() -> io::Result<SyncSender<Arc<Published>>> {
    let (sender, receiver) = sync_channel(2 * DROP_BATCH as usize);
    thread::Builder::new().name("drop".into()).spawn(move || {
        let mut pause = DROP_PAUSE_MIN;
        while let Ok(first) = receiver.recv() {
            drop(first);
            thread::sleep(pause);
            let count = receiver
                .try_iter()
                .fold(1, |count: u32, _| count.saturating_add(1));
            pause = (pause * DROP_BATCH / count).clamp(DROP_PAUSE_MIN, DROP_PAUSE_MAX);
        }
    })?;
    Ok(sender)
}

/// Spawns the thread that turns signals into messages. While the returned flag is set, which is before the member
/// serves and again when it stops, a signal exits the process at once. The server does that itself because PID 1 of a
/// container has no default signal handlers.
pub(super) fn spawn_signals(stopped: Sender<Stopped>) -> io::Result<Arc<AtomicBool>> {
    use signal_hook::consts::{SIGINT, SIGTERM};
    let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM])?;
    let signals_end_at_once = Arc::new(AtomicBool::new(true));
    let at_once = Arc::clone(&signals_end_at_once);
    thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for signal in signals.forever() {
                if at_once.swap(true, Ordering::Relaxed)
                    || stopped.send(Stopped::Signal(signal)).is_err()
                {
                    end_at_once(signal);
                }
            }
        })?;
    Ok(signals_end_at_once)
}

/// Ends the process by this signal, as if the signal had no handler.
fn end_at_once(signal: i32) -> ! {
    logging::last_words(&format!(
        "received signal {signal} while starting or shutting down; ending at once"
    ));
    let _ = signals::end_by(signal);
    std::process::exit(128 + signal)
}
