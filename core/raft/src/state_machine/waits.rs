//! What apply waits for before an entry: memory for its values, and the evicted values that it needs.
//!
//! If such a value is damaged, the entry waits for its repair. Peers that have compacted the value send a snapshot instead.
//! openraft installs no snapshot while it waits for apply, and none whose entries are in the log. So apply skips the entries
//! that the snapshot covers, and switches to it at its last one. Until then the state stays as it was.

use openraft::EntryPayload;
use openraft::async_runtime::OneshotSender;
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::OneshotSenderOf;
use std::sync::Arc;

use super::{StateMachine, StateMachineData};
use crate::types::{Entry, Snapshot, TypeConfig};
use crate::values;
use metastore_store::api::command::Request;
use metastore_store::api::error::NoResponse;
use metastore_store::mvcc::Record;
use metastore_store::mvcc::values::{MissingValues, Purpose, fetched, take_batch};
use metastore_store::state::quota::with_tombstone_reserve;

/// The records that a response may have under any memory limit, in bytes.
const RESPONSE_BYTES_MIN: u64 = 8 << 20;

/// The heartbeat intervals for which a response waits for damaged values.
const RESPONSE_REPAIR_WAITS: u32 = 10;

/// Why apply does not go on.
#[derive(Default)]
pub struct ApplyWaits {
    /// Lets the entry that waits for memory proceed.
    memory: Option<OneshotSenderOf<TypeConfig, ()>>,
    /// Whether the process is about to run out of memory, and some is being freed.
    pub holds_puts: bool,
    /// Whether a large delete must give the readers time to drop their views.
    pub holds_delete: bool,
    /// Counts the starts and the ends of loads, so it is odd during one.
    loads: u64,
    /// The record whose damaged value the next entry needs.
    pub damaged: Option<Record>,
    /// The durable snapshot up to which entries are skipped.
    replacement: Option<Box<Snapshot>>,
    /// The durable snapshot that openraft installs once apply is idle.
    pub(crate) installing: Option<Box<Snapshot>>,
}

impl ApplyWaits {
    pub fn lacks_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Lets the entry that waits for memory proceed. This must run inside the executor.
    pub fn resume(&mut self) {
        let _ = self.memory.take().map(|it| it.send(()));
    }
}

impl StateMachineData {
    /// The memory that this member has for the state, in bytes.
    pub fn memory_bytes_max(&self) -> u64 {
        match self.memory.quota_bytes {
            0 => u64::MAX,
            bytes => bytes,
        }
    }

    /// A response is copied twice on its way, and short records double in size when they are decoded.
    fn response_bytes_max(&self) -> u64 {
        let quota = self.memory_bytes_max();
        let free = with_tombstone_reserve(quota).saturating_sub(self.state.kv().peak_bytes());
        (quota / 5).min(free / 4).max(RESPONSE_BYTES_MIN)
    }

    /// Identifies the wait of apply for a checkpoint or for values, if there is one.
    pub fn disk_wait(&self) -> Option<(u64, u64)> {
        let waits = &self.waits;
        (waits.lacks_memory() || waits.loads % 2 == 1)
            .then(|| (self.applied().unwrap_or(0), waits.loads))
    }

    /// Offers a durable snapshot, which is taken if apply is stuck at an entry that it covers.
    pub(crate) fn offer(&mut self, snapshot: &Snapshot) {
        if self.waits.damaged.is_some() && self.last_applied < snapshot.meta.last_log_id {
            self.waits.replacement = Some(snapshot.clone().into());
        }
    }

    /// Returns whether a snapshot stands in for the entry at `index`.
    pub(super) fn skip_for_snapshot(&mut self, index: u64) -> bool {
        let is_last =
            |it: &mut Box<Snapshot>| it.meta.last_log_id.is_some_and(|id| id.index() == index);
        if let Some(snapshot) = self.waits.replacement.take_if(is_last) {
            let installing = self.waits.installing.take();
            self.install(&snapshot.meta, &snapshot.snapshot, index);
            self.waits.installing = installing;
            return true;
        }
        self.waits.replacement.is_some()
    }
}

impl StateMachine {
    /// False for a store that fits into memory.
    pub(super) fn may_wait(&self) -> bool {
        let data = self.data.borrow();
        let kv = data.state.kv();
        kv.view.may_lack_values()
            || data.waits.holds_puts
            || kv.bytes_in_use() > data.response_bytes_max()
            || data.memory.is_exceeded_by(kv)
    }

    /// Holds back an entry that may add values while there are too many in memory. The member decides when it goes on.
    pub(super) async fn await_memory(&self, entry: &Entry) {
        let adds = matches!(&entry.payload, EntryPayload::Normal(it) if matches!(it.request(), Request::Put(_) | Request::Txn(_)));
        let is_full = |data: &StateMachineData| {
            data.waits.holds_puts || data.memory.is_exceeded_by(data.state.kv())
        };
        if adds && is_full(&self.data.borrow()) {
            let (sender, resumed) = TypeConfig::oneshot();
            self.data.borrow_mut().waits.memory = Some(sender);
            let _ = resumed.await;
        }
    }

    /// Holds back a large delete while readers are dropping their views.
    pub(super) async fn await_readers(&self) {
        while self.data.borrow().waits.holds_delete {
            TypeConfig::sleep(self.repair_interval).await;
        }
    }

    /// Loads what an entry needs, and adds the records that should be evicted again afterwards to `loaded`. It clears
    /// `with_response` if only the response lacks values.
    pub(super) async fn await_values(
        &self,
        entry: &Entry,
        with_response: &mut bool,
        loaded: &mut Vec<Record>,
    ) {
        let EntryPayload::Normal(command) = &entry.payload else {
            return;
        };
        let response_bytes_max = self.data.borrow().response_bytes_max();
        let mut waits = 0;
        while self.data.borrow().waits.replacement.is_none() {
            let missing = self
                .data
                .borrow_mut()
                .state
                .missing_values(command, with_response.then_some(response_bytes_max));
            let Some(missing) = missing else { break };
            let is_for_response = missing.purpose == Purpose::Response;
            let failure = match missing.purpose == Purpose::OversizeResponse {
                true => NoResponse::TooLarge,
                false => match self.load(missing, loaded).await {
                    Ok(()) => continue,
                    Err(_) if is_for_response && waits < self.repair_waits_max() => {
                        waits += 1;
                        TypeConfig::sleep(self.repair_interval).await;
                        continue;
                    }
                    Err(_) if is_for_response => NoResponse::Damaged,
                    Err(damaged) => {
                        self.await_repair(damaged).await;
                        continue;
                    }
                },
            };
            self.outbox.borrow_mut().omit_response(failure);
            *with_response = false;
        }
        self.data.borrow_mut().waits.damaged = None;
    }

    /// How often an entry waits for the repair of a value that only its response needs. Later entries wait as long.
    fn repair_waits_max(&self) -> u32 {
        let data = self.data.borrow();
        let has_peers = data.membership.membership().nodes().nth(1).is_some();
        if has_peers { RESPONSE_REPAIR_WAITS } else { 0 }
    }

    /// Supplies the state with the values, or returns the first record whose value is damaged.
    async fn load(
        &self,
        MissingValues { records, purpose }: MissingValues,
        loaded: &mut Vec<Record>,
    ) -> Result<(), Record> {
        let files = Arc::clone(self.data.borrow().state.kv().view.files());
        let (first, mut rest) = (records[0].position(), records.into_iter());
        while rest.len() > 0 {
            let evicted = take_batch(&mut rest, self.limits.read_bytes);
            let mut batch = evicted.clone();
            self.data.borrow_mut().waits.loads += 1;
            values::load(&self.outbox, &files, &mut batch).await;
            self.data.borrow_mut().waits.loads += 1;
            for (record, evicted) in batch.into_iter().zip(evicted) {
                let record = match (fetched(record), purpose) {
                    // The compare may end before it reaches this value.
                    (Err(lost), Purpose::Compare) if lost.position() != first => return Ok(()),
                    (record, _) => record?,
                };
                if purpose != Purpose::Compare {
                    loaded.push(evicted);
                }
                self.data.borrow_mut().state.supply(record, purpose);
            }
        }
        Ok(())
    }

    async fn await_repair(&self, damaged: Record) {
        {
            let mut data = self.data.borrow_mut();
            data.waits.damaged = Some(damaged);
            if let Some(snapshot) = data.waits.installing.clone() {
                data.offer(&snapshot);
            }
        }
        TypeConfig::sleep(self.repair_interval).await;
    }
}
