//! Receives the chunks of the leader's snapshot, and installs the snapshot once it is complete.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::config::{MemoryPressure, ValueConfig};
use crate::member::Stop;
use crate::member::context::Context;
use crate::member::integrity::divergence::{Leader, check_snapshot};
use crate::mvcc::FileSet;
use crate::raft::disk_op::{DiskOp, DiskReply, Stage};
use crate::raft::metrics;
use crate::raft::network::Reply;
use crate::raft::snapshot_install::Installer;
use crate::raft::snapshot_receive::{
    ChunkResult, IncomingSnapshot, Installation, Received, Receiver, SharedInstallation,
    snapshot_reply,
};
use crate::raft::snapshot_send::Chunk;
use crate::raft::transfers::Transfer;
use crate::raft::types::Vote;

/// Tracks the incoming snapshot and its installation.
pub(crate) struct SnapshotInstall {
    incoming: IncomingSnapshot,
    installer: Installer,
    report: Option<Transfer>,
    /// Whether a snapshot that is not in memory has become the newest checkpoint.
    must_restart: Rc<Cell<bool>>,
}

impl SnapshotInstall {
    pub(crate) fn new(cx: &Context) -> Self {
        Self {
            incoming: IncomingSnapshot::new(cx.config.election_timeout, cx.config.values),
            report: None,
            must_restart: Rc::default(),
            installer: Installer::new(
                &cx.raft,
                &cx.outbox,
                &cx.log,
                &cx.state_machine,
                cx.config.values,
            ),
        }
    }

    /// Handles a chunk from a leader. A snapshot that contradicts what this member has applied is not installed.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(crate) fn handle_chunk(
        &mut self,
        cx: &Context,
        leader: Leader,
        call: u64,
        chunk: Chunk,
        pressure: MemoryPressure,
    ) -> Result<(), Stop> {
        let (from, own) = (leader.id, metrics::vote(&cx.raft));
        if own > chunk.vote() {
            let mut outbox = cx.outbox.borrow_mut();
            outbox.reply(from, call, snapshot_reply(own));
            return Ok(());
        }
        let result = {
            let data = cx.state_machine.borrow();
            let receiver = Receiver {
                store: data.state.kv(),
                applied: data.applied(),
                quota: data.memory_bytes_max(),
                pressure,
            };
            self.incoming.handle_chunk(call, chunk, cx.now, receiver)
        };
        if self.incoming.is_receiving() {
            self.report
                .get_or_insert_with(|| cx.outbox.borrow().transfers.begin(from, false));
        }
        let overflow = self.incoming.take_overflow();
        let reply = match result {
            // The leader sends only a few chunks ahead, so this limits the transfer to the speed of the disk.
            ChunkResult::Acknowledged if overflow.is_some() => {
                let (staged, outbox) = (stage(cx, overflow), Rc::clone(&cx.outbox));
                cx.spawn(async move {
                    let reply = staged
                        .await
                        .map_or_else(Reply::Failed, |_| Reply::Acknowledged);
                    outbox.borrow_mut().reply(from, call, reply);
                });
                return Ok(());
            }
            ChunkResult::Acknowledged => Reply::Acknowledged,
            ChunkResult::Installing => return Ok(()),
            ChunkResult::Installed(reply) => reply,
            ChunkResult::Rejected(reason) => Reply::Failed(reason),
            ChunkResult::Complete {
                vote,
                snapshot,
                installation,
            } => {
                check_snapshot(cx, leader, vote, &snapshot)?;
                self.install(cx, from, vote, snapshot, overflow, installation);
                Reply::Acknowledged
            }
        };
        cx.outbox.borrow_mut().reply(from, call, reply);
        Ok(())
    }

    /// Changes the budget for the values of later snapshots.
    pub(crate) fn set_values(&mut self, values: ValueConfig) {
        self.incoming.values = values;
    }

    /// Drops an incomplete snapshot whose chunks have stopped arriving. Returns whether [`Stop::LoadsSnapshot`] is due.
    pub(crate) fn poll(&mut self, cx: &Context) -> bool {
        self.incoming.drop_expired(cx.now);
        self.report.take_if(|_| !self.incoming.is_receiving());
        self.must_restart.get()
    }

    /// When the incomplete snapshot is dropped unless another chunk arrives.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.incoming.deadline()
    }

    /// Whether a snapshot is arriving.
    pub(crate) fn is_receiving(&self) -> bool {
        self.incoming.is_receiving()
    }

    /// Installs a snapshot. The leader gets the result if it has asked for it.
    fn install(
        &mut self,
        cx: &Context,
        from: u64,
        vote: Vote,
        snapshot: Received,
        overflow: Option<Stage>,
        installation: SharedInstallation,
    ) {
        let outbox = Rc::clone(&cx.outbox);
        let report = self
            .report
            .take()
            .unwrap_or_else(|| outbox.borrow().transfers.begin(from, false));
        let patience = cx.config.election_timeout;
        let must_restart = Rc::clone(&self.must_restart);
        let (staged, installer) = (stage(cx, overflow), self.installer.clone());
        cx.spawn(async move {
            let reply = match (staged.await, snapshot.in_memory) {
                (Ok(files), Some(mut snapshot)) => {
                    snapshot.snapshot.view.kv.files = files.unwrap_or_default();
                    installer.install(vote, *snapshot).await
                }
                // The leader gets no reply until the next process has loaded the snapshot.
                (Ok(Some(_)), None) => {
                    report.end(true);
                    // An acknowledgement that the restart loses costs the leader the long timeout of a chunk.
                    Installation::until_asked(&installation, patience).await;
                    return must_restart.set(true);
                }
                (Ok(None), None) => {
                    Reply::Failed("this member has caught up without the snapshot".into())
                }
                (Err(error), _) => Reply::Failed(error),
            };
            report.end(matches!(reply, Reply::Snapshot(_)));
            if let Some(call) = installation.borrow_mut().finish(reply.clone()) {
                outbox.borrow_mut().reply(from, call, reply);
            }
        });
    }
}

/// Hands values to the disk at once. The future resolves as [`DiskReply::Staged`] describes.
fn stage(
    cx: &Context,
    values: Option<Stage>,
) -> impl Future<Output = Result<Option<Arc<FileSet>>, String>> + use<> {
    let call = |values| {
        cx.outbox
            .borrow_mut()
            .call_disk(|call| DiskOp::Stage(call, values))
    };
    let reply = cx.executor.enter(|| values.map(call));
    async move {
        let Some(reply) = reply else { return Ok(None) };
        match reply.await {
            Ok(DiskReply::Staged(result)) => result,
            _ => Err("the member is stopping".into()),
        }
    }
}
