//! Installs a snapshot from the leader: first on disk, then in openraft.
//!
//! openraft does one thing at a time, so if it waited for the disk, its votes and appends would wait too. Writing a
//! large state takes a while, or forever if the disk is full, and the other members may need this member's vote in the
//! meantime.
//!
//! The snapshot may no longer be needed once it is written, because this member has caught up on its own or a newer
//! leader has taken over. That is harmless: the snapshot holds only committed entries, and a restart can begin from it.
//!
//! A snapshot is not installed if the log already contains its last entry. The log then has all earlier entries too,
//! and later entries may be on their way to the disk, which openraft would lose track of.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use openraft::async_runtime::Mutex as _;
use openraft::raft::SnapshotResponse;
use openraft::raft::{AppendEntriesRequest, AppendError};
use openraft::type_config::TypeConfigExt;

use super::Raft;
use super::log_storage::LogStorage;
use super::metrics;
use super::network::Reply;
use super::outbox::SharedOutbox;
use super::runtime::Mutex;
use super::snapshot_receive::snapshot_reply;
use super::state_machine::{StateMachineData, describe};
use super::types::{LogId, Snapshot, TypeConfig, Vote};
use metastore_store::config::ValueConfig;
use metastore_store::state::checkpoint::Checkpoint;

/// The pause before a failed write of a snapshot is repeated. The disk may have room again soon.
const PAUSE: Duration = Duration::from_secs(1);

/// Installs snapshots one after the other. A snapshot that is not needed any more is dropped before it is written.
#[derive(Clone)]
pub struct Installer {
    raft: Raft,
    outbox: SharedOutbox,
    log: LogStorage,
    data: Rc<RefCell<StateMachineData>>,
    values: ValueConfig,
    lock: Rc<Mutex<()>>,
    /// The number of the newest snapshot.
    newest: Rc<Cell<u64>>,
    /// The newest snapshot while it waits for the lock. It replaces earlier ones.
    waiting: Rc<RefCell<Option<Snapshot>>>,
}

impl Installer {
    /// Prepares the installation. Nothing happens until it is started.
    pub fn new(
        raft: &Raft,
        outbox: &SharedOutbox,
        log: &LogStorage,
        data: &Rc<RefCell<StateMachineData>>,
        values: ValueConfig,
    ) -> Self {
        Self {
            raft: raft.clone(),
            outbox: Rc::clone(outbox),
            log: log.clone(),
            data: Rc::clone(data),
            values,
            lock: Rc::new(Mutex::new(())),
            newest: Rc::default(),
            waiting: Rc::default(),
        }
    }

    /// Installs a snapshot from the leader with this vote, and returns the reply for the leader. The snapshot replaces
    /// earlier ones whose installation has not begun.
    pub fn install(&self, vote: Vote, snapshot: Snapshot) -> impl Future<Output = Reply> + use<> {
        let number = self.newest.get() + 1;
        self.newest.set(number);
        *self.waiting.borrow_mut() = Some(snapshot);
        let this = self.clone();
        async move {
            let lock = Rc::clone(&this.lock);
            let _guard = lock.lock().await;
            let snapshot = match this.newest.get() > number {
                true => None,
                false => this.waiting.borrow_mut().take(),
            };
            let Some(mut snapshot) = snapshot else {
                return superseded();
            };
            let Some(last) = snapshot.meta.last_log_id else {
                return Reply::Failed("the snapshot is empty".into());
            };
            if let Err(reply) = this.write(number, vote, last.index(), &mut snapshot).await {
                return reply;
            }
            this.data.borrow_mut().offer(&snapshot);
            match this.is_in_log(vote, last).await {
                Ok(false) => {}
                Ok(true) => return snapshot_reply(vote),
                Err(reply) => return reply,
            }
            let installed = this.install_offering(vote, snapshot).await;
            // The WAL records that the log now begins after the snapshot. If the reply did not wait for that record, a
            // member whose checkpoint is later lost could start without noticing that it lacks acknowledged entries.
            let recorded = this.outbox.borrow_mut().write_synced(Vec::new());
            if !matches!(recorded.await, Ok(Ok(()))) {
                return Reply::Failed("the member is stopping".into());
            }
            installed.map_or_else(Reply::Failed, Reply::Snapshot)
        }
    }

    /// openraft first applies the entries that it has begun with. One of them may turn out to lack a value.
    async fn install_offering(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, String> {
        self.data.borrow_mut().waits.installing = Some(snapshot.clone().into());
        let installed = self.raft.0.install_full_snapshot(vote, snapshot).await;
        self.data.borrow_mut().waits.installing = None;
        installed.map_err(|error| error.to_string())
    }

    /// Writes the snapshot until it is durable, and repeats failed writes. Returns a reply for the leader if the
    /// snapshot is not needed.
    async fn write(
        &self,
        number: u64,
        vote: Vote,
        index: u64,
        snapshot: &mut Snapshot,
    ) -> Result<(), Reply> {
        loop {
            self.check_needed(number, vote, index)?;
            let state = (*snapshot.snapshot.view).clone();
            let (view, description) = describe(&snapshot.meta, state);
            let plan = self.values.plan().into();
            let checkpoint = Checkpoint {
                index,
                view,
                description,
                awaited: false,
                plan,
            };
            let written = self.outbox.borrow_mut().write_checkpoint(checkpoint);
            match written.await {
                Ok(Ok(files)) => {
                    snapshot.snapshot.view.kv.files = files.unwrap_or_default();
                    return Ok(());
                }
                Ok(Err(_)) => TypeConfig::sleep(PAUSE).await,
                Err(_) => return Err(Reply::Failed("the member is stopping".into())),
            }
        }
    }

    /// Whether the log has the last entry of a snapshot. openraft first follows the leader and completes everything
    /// before that, so the log then has what this leader has appended.
    async fn is_in_log(&self, vote: Vote, last: LogId) -> Result<bool, Reply> {
        let nothing = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        match self.raft.0.append_entries(nothing).await {
            Ok(Err(AppendError::HigherVote(own))) => Err(snapshot_reply(own)),
            Ok(_) => Ok(self.log.contains(last)),
            Err(error) => Err(Reply::Failed(error.to_string())),
        }
    }

    fn check_needed(&self, number: u64, vote: Vote, index: u64) -> Result<(), Reply> {
        let own = metrics::vote(&self.raft);
        let applied = self.data.borrow().last_applied.map(|id| id.index());
        if own > vote || own == vote && applied >= Some(index) {
            return Err(snapshot_reply(own));
        }
        if self.newest.get() > number {
            return Err(superseded());
        }
        Ok(())
    }
}

fn superseded() -> Reply {
    Reply::Failed("a newer snapshot replaces it".into())
}
