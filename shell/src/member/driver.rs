//! The loop of the member thread. It waits for calls or the core's next timeout, passes them to the core, and carries
//! out the core's outputs.

mod call_batch;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use metastore_core::api::condition::Condition;
use metastore_core::api::error::RequestError;
use metastore_core::api::response::MemberInfo;
use metastore_core::member::{Input, Member, Output, Report, Stop};
use metastore_core::mvcc::View;
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::state::checkpoint::BadMetadata;
use metastore_core::state::published::Published;
use metastore_core::storage::wal::Record;
use metastore_disk::data_dir::withdrawal;
use metastore_disk::files::RealFiles;
use tokio::sync::watch;

use self::call_batch::CallBatch;
use super::compacted_views::CompactedViews;
use super::compaction_hashes::CompactionHasher;
use super::conflicts::Conflicts;
use super::group_commit::GroupCommit;
use super::membership_log::MembershipLog;
use super::outbound_queue::{OutboundMessage, OutboundQueue};
use super::pending_calls::{MemberResponse, ResponseQueue, Token};
use super::queue::CallReceiver;
use super::view_feed::ViewFeed;
use super::waiter::Waiter;
use super::wal_queue::WalQueue;
use super::{space_alarm, wal_stall};
use crate::auth::Tokens;
use crate::config::version::supported_version;
use crate::disk::checkpoint_thread::Job;
use crate::disk::read_threads::ReadThreads;
use crate::disk::troubles::Troubles;
use crate::logging::member_names;
use crate::metrics::{self, MemberMetrics, timeline};
use crate::sync::Instant;
use crate::sync::mpsc::{Sender, SyncSender};

/// The token of the driver's own request; no connection thread has it.
const STEP_DOWN_TOKEN: u64 = u64::MAX - 1;

/// Everything that the member thread owns or sends to.
pub(crate) struct Driver {
    pub(crate) member: Member,
    pub(crate) calls: CallReceiver,
    pub(crate) wal: WalQueue,
    pub(crate) checkpoints: Sender<Job>,
    pub(crate) reads: ReadThreads,
    pub(crate) published: Arc<ArcSwap<Published>>,
    /// Drops replaced views on another thread: freeing a large tree would delay the next write.
    pub(crate) replaced: SyncSender<Arc<Published>>,
    /// One queue per connection thread, like the view feeds.
    pub(crate) response_queues: Vec<ResponseQueue>,
    pub(crate) view_feeds: Vec<ViewFeed>,
    pub(crate) outbound_queue: OutboundQueue,
    /// Messages to other members that are not queued yet.
    pub(crate) outbound: Vec<OutboundMessage>,
    /// The member list that was last sent to the peer connections.
    pub(crate) members: Arc<[MemberInfo]>,
    /// Notified when the leadership transfer has succeeded or failed.
    pub(crate) stepping_down: Option<Sender<()>>,
    /// If set, the loop exits with this reason before it waits again.
    pub(crate) exit: Option<DriverExit>,
    pub(crate) tokens: Arc<Tokens>,
    pub(crate) membership_log: MembershipLog,
    pub(crate) conflicts: Conflicts,
    pub(crate) troubles: Troubles,
    pub(crate) condition: watch::Sender<Condition>,
    pub(crate) data_dir: PathBuf,
    pub(crate) group_commit: GroupCommit,
    pub(crate) metrics: MemberMetrics,
    pub(crate) compaction_hasher: CompactionHasher,
    pub(crate) compacted_views: Option<CompactedViews>,
    /// Receives the first view after each compaction, if changes are backed up.
    pub(crate) compactions: Option<SyncSender<View>>,
    /// The instant at which the member's clock was zero.
    pub(crate) origin: Instant,
    /// Whether the cluster has this member's attributes, and this member has caught up.
    pub(crate) has_published_attributes: bool,
    /// Notified once the attributes are published and this member has become a voter, if it is meant to be one.
    pub(crate) ready: Option<SyncSender<Readiness>>,
}

/// The slot in which views are published, or the reason why the member cannot start. It is sent once when the member
/// starts, and again when it is ready.
pub(crate) type Readiness = Result<Arc<ArcSwap<Published>>, BadMetadata>;

/// Why the loop ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DriverExit {
    /// The server is shutting down.
    Stopped,
    /// The WAL can no longer be written, so nothing more can be acknowledged.
    WalFailed(String),
    /// The cluster has this version, which this release does not support.
    TooOld(u32),
    /// The member no longer participates.
    Member(Stop),
}

/// A tenth of the time after which a WAL write counts as stalled with default flags.
const LONG_STEP: Duration = Duration::from_millis(50);

/// The connection threads take a member that never wakes for one that hangs; see `pending_calls.rs`.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Responses that are not queued yet, by connection thread.
type Responses = [Vec<(Token, MemberResponse)>];

impl Driver {
    /// Runs until the server shuts down, the disk fails, or the member must stop.
    /// `started` is the time that was passed to [`Member::new`].
    pub(crate) async fn run(mut self, started: Duration, mut waiter: impl Waiter) -> DriverExit {
        let mut responses: Vec<_> = self.response_queues.iter().map(|_| Vec::new()).collect();
        self.collect_outputs(&mut responses);
        self.end_step(started, &mut responses);
        // What the replay of the WAL has done was counted by an earlier process.
        self.member.take_activity();
        self.flush(&mut responses);
        loop {
            // Checked before the wait: the log may say from the start that this member was removed, and then no call
            // may ever come.
            if let Some(exit) = self.exit.take() {
                return exit;
            }
            let mut batch = self.receive(&mut waiter).await;
            if let Some(done) = batch.stepping_down.take() {
                self.stepping_down = Some(done);
            }
            if let Some(up_to) = batch.synced_to {
                self.group_commit.synced(up_to);
                timeline::synced(up_to);
            }
            if let Some(reason) = batch.wal_failure {
                return DriverExit::WalFailed(reason);
            }
            if batch.stop {
                return DriverExit::Stopped;
            }
            for reader in batch.state_readers {
                // Its client may have left.
                let _ = reader.send(self.member.state_view());
            }
            for (question, sender) in batch.questions {
                self.membership_log.note_request(&question);
                let _ = sender.send(self.member.answer(&question));
            }
            let mut has_sent = false;
            for inputs in batch.inputs.into_inputs() {
                let mut inputs = inputs.into_iter().peekable();
                if inputs.peek().is_some() {
                    if has_sent {
                        waiter.yield_now().await;
                    }
                    self.metrics.begin_step(&self.member);
                    inputs.for_each(|it| self.handle(it, &mut responses));
                    self.metrics.end_step(&mut self.member);
                    has_sent = !self.outbound.is_empty();
                    self.flush(&mut responses);
                }
            }
        }
    }

    fn attributes_published(&mut self) {
        self.has_published_attributes = true;
        tracing::info!("published local member to cluster through raft");
    }

    fn report_ready(&mut self, published: &Published) {
        if !published.condition.is_catching_up
            && let Some(ready) = self.ready.take()
        {
            // The start may have stopped waiting.
            let _ = ready.send(Ok(Arc::clone(&self.published)));
        }
    }

    /// Waits for calls, or for the member's next timeout.
    async fn receive(&mut self, waiter: &mut impl Waiter) -> CallBatch {
        let now = self.origin.elapsed();
        let deadlines = [self.member.poll_timeout(), self.wal.handle_timeout(now)];
        let until = deadlines
            .into_iter()
            .flatten()
            .fold(now + SLEEP_MAX, Duration::min);
        let timeout = Some(until.saturating_sub(now));
        let leads = self.member.published().leader == Some(self.member.id());
        let mode = self.group_commit.proposal_mode(leads, Instant::now());
        let mut batch = CallBatch::default();
        let calls = waiter.receive(&self.calls, timeout, mode).await;
        if calls.iter().any(|it| !it.is_urgent()) {
            timeline::proposals_taken();
        }
        if let Some(due) = deadlines[0].filter(|_| leads && self.members.len() > 1) {
            self.metrics
                .woke_late(self.origin.elapsed().saturating_sub(due));
        }
        for call in calls {
            batch.add(call);
        }
        batch
    }

    /// Gives the member an input, and collects its outputs.
    fn handle(&mut self, input: Input, responses: &mut Responses) {
        let now = self.origin.elapsed();
        self.step(now, input, responses);
        self.end_step(now, responses);
    }

    /// Tells the member if the step that began at `began` was so long that it could be taken for a slow disk.
    fn end_step(&mut self, began: Duration, responses: &mut Responses) {
        let now = self.origin.elapsed();
        if now - began >= LONG_STEP {
            self.step(now, Input::StepEnded, responses);
        }
    }

    fn step(&mut self, now: Duration, input: Input, responses: &mut Responses) {
        self.member.handle(now, input);
        self.collect_outputs(responses);
    }

    /// Performs the member's outputs, but wakes no other thread yet.
    fn collect_outputs(&mut self, responses: &mut Responses) {
        let mut respond = |token: u64, response| {
            let token = Token::from_raw(token);
            responses[token.thread()].push((token, response));
        };
        while let Some(output) = self.member.poll_output() {
            match output {
                // What it made of entries of a newer version must reach neither a client nor a checkpoint.
                _ if matches!(self.exit, Some(DriverExit::TooOld(_))) => {}
                Output::Disk(op) => self.perform_disk(op),
                Output::Publish(published) => self.publish_view(published),
                Output::Response { token, result } => match token {
                    STEP_DOWN_TOKEN => self.stepped_down(&result),
                    token => respond(token, result),
                },
                // Until this member has caught up, a login may be of any age.
                Output::Login { .. } if !self.has_published_attributes => {}
                Output::Login { index, login } => self.tokens.add(index, &login),
                Output::AttributesPublished => self.attributes_published(),
                Output::Compacted { revision } => self.metrics.compacted(revision),
                Output::Send { to, message } => self.outbound.push(OutboundMessage { to, message }),
                Output::Ask {
                    round,
                    urls,
                    question,
                } => self.outbound_queue.ask((round, urls, question)),
                Output::Findings(findings) => self.conflicts.set_findings(findings),
                Output::Directories(check) => self.outbound_queue.set_directories(check),
                Output::Stop(reason) => self.stop(reason),
                Output::Report(report) => {
                    self.conflicts.note_dispute(&report);
                    log_report(report);
                }
            }
        }
    }

    /// The member has left raft, so nothing waits for this thread while it writes.
    fn stop(&mut self, reason: Stop) {
        if reason == Stop::Retired
            && let Err(error) = withdrawal::retire(&RealFiles, &self.data_dir)
        {
            tracing::error!(%error, "cannot record that this member gives up its id; move its data directory aside");
        }
        let Stop::Fenced(fence) = reason else {
            self.exit = Some(DriverExit::Member(reason));
            return;
        };
        if let Err(error) = withdrawal::fence(&RealFiles, &self.data_dir, &fence) {
            tracing::error!(%error, "cannot record that this member is fenced, so do not restart it on these data");
        }
        // Its ports must open, so that it can tell its operator.
        if let Some(ready) = self.ready.take() {
            // The start may have stopped waiting.
            let _ = ready.send(Ok(Arc::clone(&self.published)));
        }
    }

    /// Makes a view the one that readers see.
    fn publish_view(&mut self, published: Arc<Published>) {
        if published.cluster.version > supported_version() {
            self.exit = Some(DriverExit::TooOld(published.cluster.version));
            return;
        }
        self.log_leader_change(&published);
        let before = self.published.load_full();
        log_version_change(&before, &published);
        // Earlier views repeat old changes.
        if self.has_published_attributes {
            self.membership_log.note_changes(&before, &published);
        }
        wal_stall::report(&before, &published);
        self.troubles.report(&before, &published);
        space_alarm::report(&before, &published);
        self.compaction_hasher.record(&before, &published);
        if let Some(views) = &self.compacted_views {
            views.record(&before, &published);
        }
        // The last reference is for the thread that drops views.
        drop(before);
        let replaced = self.published.swap(Arc::clone(&published));
        if published.condition != replaced.condition {
            self.condition.send_replace(published.condition);
        }
        if let Some(compactions) = &self.compactions
            && published.view.compact_revision() != replaced.view.compact_revision()
        {
            // If there is no room, the next backup is a whole snapshot.
            let _ = compactions.try_send(published.view.clone());
        }
        self.view_feeds
            .iter()
            .for_each(|feed| feed.push(&published));
        // If the dropping thread lags or is gone, the view is dropped here.
        let _ = self.replaced.try_send(replaced);
        self.update_members(&published.members);
        self.report_ready(&published);
    }

    /// Queues what was collected, and wakes each thread that it concerns once.
    fn flush(&mut self, responses: &mut Responses) {
        self.outbound_queue.push(&mut self.outbound);
        self.view_feeds.iter().for_each(ViewFeed::wake_for_views);
        for (queue, batch) in self.response_queues.iter().zip(responses) {
            if !batch.is_empty() {
                queue.push(batch);
            }
        }
    }

    fn stepped_down(&mut self, result: &MemberResponse) {
        if let Err(error) = result {
            tracing::warn!(%error, "cannot hand over leadership before stopping");
        }
        if let Some(done) = self.stepping_down.take() {
            // The stop may have stopped waiting.
            let _ = done.send(());
        }
    }

    /// Logs a change of leaders in etcd's words, which tools look for.
    fn log_leader_change(&self, published: &Published) {
        let before = self.published.load();
        if before.leader == published.leader {
            return;
        }
        metrics::LEADER_CHANGES.inc_by(published.leader.is_some().into());
        let (id, term) = (self.member.id(), published.term);
        let leader_id = published
            .leader
            .or(before.leader)
            .map(|it| format!("{it:x}"));
        if published.leader == Some(id) {
            tracing::info!("{id:x} became leader at term {term}");
        }
        match (published.leader, before.leader) {
            (Some(leader), None) => {
                tracing::info!(
                    leader_id,
                    "raft.node: {id:x} elected leader {leader:x} at term {term}"
                );
            }
            (Some(leader), Some(old)) => tracing::info!(
                leader_id,
                "raft.node: {id:x} changed leader from {old:x} to {leader:x} at term {term}"
            ),
            (None, Some(old)) => {
                tracing::warn!(
                    leader_id,
                    "raft.node: {id:x} lost leader {old:x} at term {term}"
                );
            }
            (None, None) => {}
        }
    }

    /// Tells the peer connections when the members have changed.
    fn update_members(&mut self, members: &Arc<[MemberInfo]>) {
        if !Arc::ptr_eq(members, &self.members) && !members.is_empty() {
            self.members = Arc::clone(members);
            member_names::learn(members.iter().map(|it| (it.id, &it.name)));
            self.outbound_queue.set_members(Arc::clone(members));
        }
    }

    fn perform_disk(&mut self, op: DiskOp) {
        match op {
            DiskOp::Write {
                ticket,
                records,
                sync,
            } => {
                if sync {
                    self.group_commit.fsync_started(ticket, Instant::now());
                    timeline::fsync_requested(ticket);
                }
                if let [Record::TruncateFrom { index }] = records[..] {
                    tracing::warn!(
                        index,
                        "truncating the raft log at this index, because the leader has different entries"
                    );
                }
                self.wal.write(self.origin.elapsed(), ticket, records, sync);
            }
            DiskOp::Directories(directories) => self.wal.set_directories(directories),
            DiskOp::DropCovered { index } => self.wal.drop_covered(index),
            // These threads end early only by a panic.
            DiskOp::Checkpoint(checkpoint) => {
                drop(self.checkpoints.send(Job::Checkpoint(checkpoint)))
            }
            DiskOp::Stage(call, stage) => drop(self.checkpoints.send(Job::Stage(call, stage))),
            DiskOp::Read(call, read) => self.reads.submit(call, read),
        }
    }
}

/// Logs the cluster version when it rises, because that ends the chance to roll an upgrade back.
fn log_version_change(before: &Published, now: &Published) {
    let version = now.cluster.version;
    if version > before.cluster.version {
        tracing::info!(
            "the cluster version is now {version}, so a release that does not support it cannot start on this data"
        );
    }
}

fn log_report(report: Report) {
    match report {
        Report::SnapshotWithheld { target, differs } => log_withheld_snapshot(target, differs),
        Report::Corrupt { index, by_majority } => log_corruption(index, by_majority),
        // The membership log has a line for it.
        Report::LearnerPromoted(_) => metrics::PROMOTIONS.inc(),
        Report::LockKeyCleanupFailed(error) => log_failed_cleanup(&error),
        Report::CorruptionCleared => {
            tracing::warn!(
                "a majority has the same data as this member, so it serves requests again"
            );
        }
        Report::LeaderGone(id) => tracing::warn!(
            leader_id = format!("{id:x}"),
            "the leader has closed its connections and refuses new ones, so this member does not wait for the election timeout"
        ),
        Report::HandsOver(id) => tracing::info!(
            remote_peer_id = format!("{id:x}"),
            "handing over leadership, because this member has --avoid-leadership"
        ),
        Report::ValuesRepaired { count } => {
            metrics::VALUES_REPAIRED.inc_by(count);
            tracing::warn!(
                count,
                "repaired damaged values; check the disk of this member"
            );
        }
        Report::AwaitsValue { index, revision } => tracing::error!(
            index,
            revision,
            "this member applies nothing until a peer supplies a damaged value or a snapshot; start the other members"
        ),
    }
}

/// Logs that this member's data differ from those of the others, and what to do.
fn log_corruption(index: u64, by_majority: bool) {
    match by_majority {
        true => tracing::error!(
            index,
            "this member's data differs from that of the other members, so it has stopped serving data. Remove it \
             from the cluster, delete its data directory, and add it again, unless --initial-cluster-state auto does that"
        ),
        false => tracing::error!(
            index,
            "this member's data differs from another member's, and no majority confirms either copy, so it rejects writes \
             and linearizable reads. Start the other members, and keep its data directory until they agree. If all of them are \
             running, compare their data, and replace the member that is wrong"
        ),
    }
}

fn log_failed_cleanup(reason: &RequestError) {
    tracing::warn!(%reason, "cannot delete the key of a lock or an election whose client left");
}

fn log_withheld_snapshot(target: u64, differs: u64) {
    tracing::error!(
        remote_peer_id = format!("{target:x}"),
        differing_member_id = format!("{differs:x}"),
        "withholding a snapshot from member {target:x}: the data of member {differs:x} differs from that of another \
         voter, and the snapshot could spread the wrong copy. Start all members so that a majority can decide. If \
         there is still no majority, compare the data of the two members, stop the one that is wrong, and restart the \
         other"
    );
}
