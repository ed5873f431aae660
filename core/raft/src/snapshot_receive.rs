//! Receives a snapshot in chunks and decodes it. Values beyond half of their budget go straight to files, and so does
//! an index for which there is no room (`spool.rs`).
//!
//! A repeated chunk is acknowledged again. Once all chunks have arrived, a repeat of the last one is a request for the
//! result of the installation. While the installation is running, only the newest such request is answered when it
//! finishes. Later requests are answered immediately.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt;

pub use self::spool::Receiver;
use self::spool::Spool;
use super::disk_op::Stage as StagedValues;
use super::network::Reply;
use super::snapshot_send::{self, Chunk, DISTANT_CHUNKS_MAX};
use super::state_machine::snapshot_from;
use super::types::{LogId, Snapshot, TypeConfig, Vote};
use metastore_store::config::ValueConfig;
use metastore_store::mvcc::{Record, View};
use metastore_store::storage::checkpoint::Decoder;

mod spool;

/// The minimum time without chunks after which an incomplete snapshot is dropped.
const TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// The snapshot that this member is receiving or has most recently received. A newer transfer replaces it.
pub struct IncomingSnapshot {
    /// The time without chunks after which an incomplete snapshot is dropped.
    timeout: Duration,
    stage: Stage,
    /// The newest transfer, by term and number. Chunks of earlier ones are late copies or come from a former leader.
    newest: Option<(u64, u64)>,
    /// The budget for the values of the received state.
    pub values: ValueConfig,
    /// What the last chunk has left for the disk.
    overflow: Option<StagedValues>,
}

#[derive(Default)]
enum Stage {
    /// Nothing has arrived, or it was dropped.
    #[default]
    Idle,
    Receiving(Box<PartialSnapshot>),
    /// All chunks have arrived. openraft is installing the snapshot, or has installed it.
    Complete(SharedInstallation),
}

struct PartialSnapshot {
    decoder: Decoder,
    /// `None` until the preamble has shown whether the snapshot needs one.
    spool: Option<Option<Spool>>,
    /// Identifies the transfer to the disk, once values have gone there.
    staged: Option<Arc<()>>,
    /// The chunk that is decoded next.
    next: u64,
    /// Later chunks that have already arrived.
    early: BTreeMap<u64, Chunk>,
    last_chunk_at: Duration,
}

/// An installation, shared by the receiver and the installer.
pub type SharedInstallation = Rc<RefCell<Installation>>;

/// The state of an installation.
#[derive(Default)]
pub struct Installation {
    /// The newest request for the result.
    waiting_call: Option<u64>,
    reply: Option<Reply>,
}

/// How to respond to a chunk.
pub enum ChunkResult {
    /// Acknowledge the chunk.
    Acknowledged,
    /// The chunk asks for the result of an installation that is still running. Do not reply yet.
    Installing,
    /// The chunk asks for the result of a finished installation. Send this reply.
    Installed(Reply),
    /// The chunk completes the snapshot. Acknowledge it and install the snapshot.
    Complete {
        /// The leader that sent it.
        vote: Vote,
        /// What has arrived.
        snapshot: Received,
        /// Where the result goes.
        installation: SharedInstallation,
    },
    /// The transfer was dropped for this reason.
    Rejected(String),
}

/// A snapshot that has passed its checksums.
pub struct Received {
    /// The last entry that the snapshot covers.
    pub position: Option<LogId>,
    /// See `continues`.
    pub continues: bool,
    /// `None` if it has gone to the disk.
    pub in_memory: Option<Box<Snapshot>>,
}

/// The reply that tells a leader that its snapshot is installed. If `own` is newer than the leader's vote, it tells the
/// leader instead that it has been deposed.
pub fn snapshot_reply(own: Vote) -> Reply {
    Reply::Snapshot(SnapshotResponse::new(own))
}

impl Installation {
    /// Waits until the leader asks for the result, which shows that it has all acknowledgements, or for `limit`.
    pub async fn until_asked(this: &SharedInstallation, limit: Duration) {
        const CHECKS: u32 = 10;
        for _ in 0..CHECKS {
            if this.borrow().waiting_call.is_some() {
                return;
            }
            TypeConfig::sleep(limit / CHECKS).await;
        }
    }

    /// Sets the result. Returns the request that waits for it, if there is one.
    pub fn finish(&mut self, reply: Reply) -> Option<u64> {
        self.reply = Some(reply);
        self.waiting_call.take()
    }

    fn request_result(&mut self, call: u64) -> ChunkResult {
        match &self.reply {
            Some(reply) => ChunkResult::Installed(reply.clone()),
            None => {
                self.waiting_call = self.waiting_call.max(Some(call));
                ChunkResult::Installing
            }
        }
    }
}

impl IncomingSnapshot {
    /// Creates an idle receiver. It waits for the next chunk at least twice as long as the leader waits before
    /// resending one.
    pub fn new(election_timeout: Duration, values: ValueConfig) -> Self {
        Self {
            timeout: TIMEOUT_MIN.max(snapshot_send::chunk_timeout(election_timeout) * 2),
            stage: Stage::Idle,
            newest: None,
            values,
            overflow: None,
        }
    }

    /// Handles a chunk. `call` is the number of its request.
    pub fn handle_chunk(
        &mut self,
        call: u64,
        chunk: Chunk,
        now: Duration,
        receiver: Receiver<'_>,
    ) -> ChunkResult {
        let transfer = (chunk.vote.leader_id.term, chunk.transfer);
        if self.newest < Some(transfer) {
            self.newest = Some(transfer);
            let mut decoder = Decoder::new();
            // The member still has its own values in memory, too.
            decoder.limit_values(self.values.inline_bytes, self.values.budget_bytes / 2);
            self.stage = Stage::Receiving(Box::new(PartialSnapshot {
                decoder,
                spool: None,
                staged: None,
                next: 0,
                early: BTreeMap::new(),
                last_chunk_at: now,
            }));
        }
        if self.newest > Some(transfer) {
            return ChunkResult::Rejected("this transfer is over".into());
        }
        let incoming = match &mut self.stage {
            Stage::Idle => return ChunkResult::Rejected("this transfer is over".into()),
            Stage::Complete(installation) if chunk.last => {
                return installation.borrow_mut().request_result(call);
            }
            Stage::Complete(_) => return ChunkResult::Acknowledged,
            Stage::Receiving(incoming) => incoming,
        };
        incoming.last_chunk_at = now;
        let vote = chunk.vote;
        let handled = incoming.handle_chunk(chunk, receiver, self.values.inline_bytes);
        // Late chunks may reach the process that has started from their snapshot.
        let is_covered = matches!(&incoming.spool, Some(Some(it)) if Some(it.position.index()) <= receiver.applied);
        self.overflow = incoming
            .take_overflow(handled == Ok(true))
            .filter(|_| !is_covered);
        match handled {
            Ok(false) => ChunkResult::Acknowledged,
            Ok(true) => self.finish(vote, &receiver.store.view),
            Err(reason) => self.give_up(reason),
        }
    }

    /// What must be on disk before the last chunk is acknowledged or its snapshot is installed.
    pub fn take_overflow(&mut self) -> Option<StagedValues> {
        self.overflow.take()
    }

    fn finish(&mut self, vote: Vote, own: &View) -> ChunkResult {
        let Stage::Receiving(incoming) = std::mem::take(&mut self.stage) else {
            return self.give_up("no chunks have arrived".into());
        };
        match incoming.finish(own) {
            Ok(snapshot) => {
                let installation = SharedInstallation::default();
                self.stage = Stage::Complete(Rc::clone(&installation));
                ChunkResult::Complete {
                    vote,
                    snapshot,
                    installation,
                }
            }
            Err(reason) => self.give_up(reason),
        }
    }

    fn give_up(&mut self, reason: String) -> ChunkResult {
        self.stage = Stage::Idle;
        ChunkResult::Rejected(reason)
    }

    /// Drops an incomplete snapshot whose deadline has passed.
    pub fn drop_expired(&mut self, now: Duration) {
        if self.deadline().is_some_and(|at| at <= now) {
            self.stage = Stage::Idle;
        }
    }

    /// When the incomplete snapshot is dropped if no further chunk arrives.
    pub fn deadline(&self) -> Option<Duration> {
        match &self.stage {
            Stage::Receiving(incoming) => Some(incoming.last_chunk_at + self.timeout),
            Stage::Idle | Stage::Complete(_) => None,
        }
    }

    /// Whether a snapshot is incomplete.
    pub fn is_receiving(&self) -> bool {
        matches!(self.stage, Stage::Receiving(_))
    }
}

impl PartialSnapshot {
    fn take_overflow(&mut self, is_last: bool) -> Option<StagedValues> {
        let records = self.decoder.take_overflow();
        let (index, checkpoint) = match &mut self.spool {
            Some(Some(spool)) => spool.push(&self.decoder.pass_records(), is_last),
            _ => Default::default(),
        };
        (!records.is_empty() || !index.is_empty() || is_last && self.staged.is_some()).then(|| {
            StagedValues {
                transfer: Arc::clone(self.staged.get_or_insert_default()),
                records,
                is_last,
                index,
                checkpoint,
            }
        })
    }

    /// Handles a chunk. Returns whether the last one is decoded.
    fn handle_chunk(
        &mut self,
        chunk: Chunk,
        receiver: Receiver<'_>,
        inline_bytes: usize,
    ) -> Result<bool, String> {
        if chunk.number < self.next {
            return Ok(false);
        }
        if chunk.number >= self.next + DISTANT_CHUNKS_MAX as u64 {
            return Err(format!("chunk {} is too far ahead", chunk.number));
        }
        self.early.insert(chunk.number, chunk);
        while let Some(chunk) = self.early.remove(&self.next) {
            let pushed = self.decoder.push(&chunk.frame);
            pushed.map_err(|error| error.to_string())?;
            if self.spool.is_none()
                && let Some(preamble) = self.decoder.preamble()
                && self
                    .spool
                    .insert(Spool::if_needed(receiver, preamble, inline_bytes)?)
                    .is_some()
            {
                self.decoder.limit_values(inline_bytes, 0);
                self.decoder.pass_records();
            }
            self.next += 1;
            if chunk.last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn finish(self, own: &View) -> Result<Received, String> {
        if let Some(spool) = self.spool.flatten().filter(|_| self.decoder.is_closed()) {
            return Ok(Received {
                position: Some(spool.position),
                continues: spool.continues(),
                in_memory: None,
            });
        }
        let (store, about) = self.decoder.finish().map_err(|error| error.to_string())?;
        let continues = continues(
            own,
            (store.revision(), store.compact_revision()),
            |newest| newest == store.view.records(own.revision()),
        );
        let snapshot = snapshot_from(store, &about).map_err(|error| error.to_string())?;
        Ok(Received {
            position: snapshot.meta.last_log_id,
            continues,
            in_memory: Some(snapshot.into()),
        })
    }
}

/// Whether a later state has the newest revision of `own` unchanged, as far as compaction lets it tell.
fn continues(
    own: &View,
    (revision, compact_revision): (i64, i64),
    has_exactly: impl FnOnce(&[Record]) -> bool,
) -> bool {
    let newest = own.revision();
    if revision < newest || compact_revision < own.compact_revision() {
        return false;
    }
    // A compaction keeps only what is still valid of a revision.
    newest <= compact_revision || has_exactly(own.records(newest))
}

#[cfg(test)]
mod tests;
