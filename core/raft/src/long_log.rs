//! Turns a log that is too long for the memory into checkpoints, before its member starts.

use std::sync::Arc;

use openraft::EntryPayload;

use super::layout;
use super::log_storage::entry_bytes;
use super::offline::ReplayError;
use super::state_machine::StateMachineData;
use super::types::Entry;
use metastore_store::api::command::Request;
use metastore_store::config::ValueConfig;
use metastore_store::mvcc::{FileSet, Store, txn};
use metastore_store::state::checkpoint::{BadMetadata, Checkpoint};
use metastore_store::storage::plan::Plan;

/// The memory of an entry or an operation beside its bytes: decoded, and as a key with its tombstone.
const PART_BYTES: usize = 384;

/// The memory that an ordinary start needs for an entry, in bytes. It holds all entries at once, beside the state that
/// they build. A transaction of very short keys takes twenty times its size in the WAL.
pub fn replay_bytes(entry: &Entry) -> u64 {
    let parts = match &entry.payload {
        EntryPayload::Normal(command) if let Request::Txn(it) = command.request() => {
            1 + txn::parts(it)
        }
        _ => 1,
    };
    (3 * entry_bytes(entry) + PART_BYTES * parts) as u64
}

/// A state to which committed entries are applied. Whenever it [is full](LongReplay::is_full), write its
/// [checkpoint](LongReplay::checkpoint) and [evict](LongReplay::evict) the values.
pub struct LongReplay {
    data: StateMachineData,
    values: ValueConfig,
}

impl LongReplay {
    /// Begins after a checkpoint, or with an empty state.
    ///
    /// # Errors
    /// If the checkpoint's metadata cannot be decoded.
    pub fn new(
        checkpoint: Option<(Store, Vec<u8>)>,
        values: ValueConfig,
    ) -> Result<Self, BadMetadata> {
        let mut data = StateMachineData::of(checkpoint)?;
        data.state.kv_mut().track_values(values.inline_bytes);
        Ok(Self { data, values })
    }

    /// The index of the entry that [`LongReplay::apply`] expects.
    pub fn next_index(&self) -> u64 {
        self.data.applied().map_or(0, |it| it + 1)
    }

    /// Applies the next entry, as it is encoded in the WAL. It must be committed.
    ///
    /// # Errors
    /// If it cannot be decoded, or needs a damaged value.
    pub fn apply(&mut self, payload: &[u8]) -> Result<(), ReplayError> {
        self.data
            .apply_offline(&layout::decode::<Entry>(payload)?)?;
        self.data.state.remove_compacted(usize::MAX);
        // The values that the entry has loaded are in files already.
        self.evict_written();
        Ok(())
    }

    /// Whether the values in memory exceed their budget, and a checkpoint would let them leave.
    pub fn is_full(&self) -> bool {
        let (state, values) = (&self.data.state, self.values);
        state.kv().residency.unwritten_bytes > values.budget_bytes + values.slack_bytes
    }

    /// The checkpoint of the present state. `None` before the first entry.
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        let state = &self.data.state;
        let plan = Plan {
            index_bytes: state.kv().index_record_bytes(),
            finds_garbage: true,
            ..self.values.plan()
        };
        self.data.checkpoint(plan)
    }

    /// Takes the files of that checkpoint, and drops the values that they have.
    pub fn evict(&mut self, files: Arc<FileSet>) {
        let kv = self.data.state.kv_mut();
        kv.set_files(files);
        kv.mark_written(kv.residency.unwritten_bytes, &[]);
        self.evict_written();
    }

    fn evict_written(&mut self) {
        self.data.state.kv_mut().evict(0, usize::MAX);
    }
}
