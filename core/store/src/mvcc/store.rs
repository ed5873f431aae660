//! Store: the only writer of the state.

use std::sync::Arc;

use metastore_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, PutRequest,
};

use super::compaction_cursor::CompactionCursor;
use super::eviction_cursor::EvictionCursor;
use super::hash::Compaction;
use super::keyspace::Keyspace;
use super::operations::Operations;
use super::record::{Record, RecordPacker};
use super::usage::Usage;
use super::values::Residency;
use super::view::NEVER_COMPACTED;
use super::{PrefixSizes, View, footprint, header};
use crate::api::error::{KvError, LeaseError};
use crate::api::lease::{LeaseTerms, RemainingTimes};
use crate::mvcc::leases::Leases;

/// The mutable key-value store.
///
/// Every write either returns an error and changes nothing, or takes effect atomically in at most one new revision.
/// Requests must have passed [`crate::api::validate`]; the store checks only what depends on the state.
#[derive(Clone, Debug)]
pub struct Store {
    /// The current state, for readers that need no clone of it.
    pub view: View,
    pub(crate) bytes_in_use: u64,
    pub(crate) removed_bytes: u64,
    pub(crate) operations: Operations,
    pub(crate) usage: Usage,
    /// Which values are in memory.
    pub residency: Residency,
    pub(crate) eviction: EvictionCursor,
    pub(crate) packer: RecordPacker,
    pub(crate) cursor: CompactionCursor,
    pub(crate) leases: Leases,
    /// The last compactions since this store was created, oldest first. Not part of the replicated state.
    pub(crate) compactions: Arc<[Compaction]>,
}

/// Number of compactions kept in [`Store::compactions`].
pub const COMPACTIONS_MAX: usize = 10;

/// Everything a command can change before it commits, so that a failed command can be rolled back.
pub(crate) struct Savepoint {
    keyspace: Keyspace,
    bytes_in_use: u64,
    leases: Leases,
}

impl Store {
    /// An empty store at revision 1.
    pub fn new() -> Self {
        Store::from_view(View::empty(), 0)
    }

    /// Creates a store from a view. This reads all records to compute their usage.
    pub(crate) fn from_view(view: View, bytes_in_use: u64) -> Self {
        let cursor = CompactionCursor::finished_at(view.compact_revision);
        Store {
            usage: Usage::of(&view),
            residency: Residency::default(),
            eviction: EvictionCursor::default(),
            view,
            bytes_in_use,
            removed_bytes: 0,
            operations: Operations::default(),
            packer: RecordPacker::default(),
            cursor,
            leases: Leases::default(),
            compactions: Arc::default(),
        }
    }

    /// A copy for changes that may be abandoned. It takes O(1), and [`Usage::join`] merges its usage back.
    pub(super) fn fork(&self) -> Self {
        Store {
            view: self.view.clone(),
            usage: self.usage.fork(),
            residency: Residency::default(),
            eviction: EvictionCursor::default(),
            packer: RecordPacker::default(),
            leases: self.leases.clone(),
            compactions: Arc::clone(&self.compactions),
            ..*self
        }
    }

    /// The revision of the last change. 1 if there was none.
    pub fn revision(&self) -> i64 {
        self.view.revision
    }

    /// The oldest readable revision. -1 if the store was never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.view.compact_revision
    }

    /// The last compactions since this store was created, oldest first. At most [`COMPACTIONS_MAX`].
    pub fn compactions(&self) -> &Arc<[Compaction]> {
        &self.compactions
    }

    /// The current state for readers.
    pub fn view(&self) -> View {
        self.view.clone()
    }

    /// The size in bytes of all records on this member, including compacted ones that have not been removed yet. It can
    /// differ between members.
    pub fn bytes_in_use(&self) -> u64 {
        self.bytes_in_use
    }

    /// The size in bytes of the records that are not compacted. It is the same on all members.
    pub fn retained_bytes(&self) -> u64 {
        self.usage.total.record_bytes
    }

    /// Bytes of compacted records that were removed since this store was created.
    pub fn removed_bytes(&self) -> u64 {
        self.removed_bytes
    }

    /// The sizes of the prefixes that were passed to [`Store::count_prefixes`].
    pub fn prefix_sizes(&self) -> &PrefixSizes {
        &self.usage.prefix_sizes
    }

    /// Sets the prefixes whose sizes are tracked. This reads all records under each newly added prefix.
    ///
    /// # Panics
    /// If the prefixes are not in ascending order.
    pub fn count_prefixes<'a>(&mut self, prefixes: impl Iterator<Item = &'a [u8]>) {
        self.usage.set_prefixes(&self.view, prefixes);
    }

    /// The memory of the uncompacted puts, their keys and the leases, in bytes, without large values. It is the same on all
    /// members.
    pub fn taken_bytes(&self) -> u64 {
        self.usage.total.taken_bytes + footprint::LEASE * self.leases.len() as u64
    }

    /// Like [`Store::taken_bytes`], with the tombstones that there are after all keys have been deleted.
    pub fn peak_bytes(&self) -> u64 {
        self.taken_bytes() + self.usage.total.tombstone_bytes
    }

    /// The approximate size of the uncompacted records without their large values, in bytes.
    pub fn index_record_bytes(&self) -> u64 {
        self.retained_bytes() - self.usage.total.evictable_bytes
    }

    /// See [`View::state_hash`].
    pub fn state_hash(&self) -> u32 {
        self.view.state_hash()
    }

    /// All leases and the keys attached to them.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// Creates a lease. `index` is the log index of the entry that grants it.
    pub fn grant_lease(
        &mut self,
        index: u64,
        request: &LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, LeaseError> {
        let ttl = self.leases.grant(index, request.id, request.ttl)?;
        Ok(LeaseGrantResponse {
            header: header(self.view.revision),
            id: request.id,
            ttl,
            error: String::new(),
        })
    }

    /// Records the remaining time of leases.
    pub fn record_remaining(&mut self, times: &RemainingTimes) {
        self.leases.record_remaining(&times.leases);
    }

    /// Restores the TTLs and other terms of the leases after a checkpoint or snapshot has been decoded, which restores
    /// only their keys.
    ///
    /// # Errors
    /// A description of the problem, if `terms` and the keys do not match.
    pub fn restore_leases(&mut self, terms: &[LeaseTerms]) -> Result<(), &'static str> {
        self.leases.restore_terms(terms)
    }

    /// Adds a record of an index file to everything but the event log. `previous` is the live record that it replaces.
    pub(crate) fn restore_change(&mut self, record: &Record, previous: Option<&Record>) {
        self.leases.move_restored(
            record.key(),
            previous.map_or(0, Record::lease),
            record.lease(),
        );
        self.usage.add(record, previous);
        self.bytes_in_use += record.size();
        self.view.evictions.note(record);
        self.view.keyspace.push(record.clone());
    }

    /// Sets the compact revision without reading any records. [`Store::remove_compacted`] removes the compacted ones
    /// later.
    pub fn compact(&mut self, request: &CompactionRequest) -> Result<CompactionResponse, KvError> {
        if request.revision > self.view.revision {
            return Err(KvError::FutureRevision);
        }
        if request.revision <= self.view.compact_revision {
            return Err(KvError::Compacted);
        }
        assert!(
            request.revision > NEVER_COMPACTED,
            "the compact revision only increases"
        );
        let compaction = Compaction {
            before: self.view.compact_revision,
            revision: request.revision,
        };
        let count = self.compactions.len();
        let kept = &self.compactions[count.saturating_sub(COMPACTIONS_MAX - 1)..];
        self.compactions = kept.iter().copied().chain([compaction]).collect();
        self.view.compact_revision = request.revision;
        self.usage.compact(request.revision);
        Ok(CompactionResponse {
            header: header(self.view.revision),
        })
    }

    /// Saves the state before a command, in O(1).
    pub(crate) fn savepoint(&self) -> Savepoint {
        Savepoint {
            keyspace: self.view.keyspace.clone(),
            bytes_in_use: self.bytes_in_use,
            leases: self.leases.clone(),
        }
    }

    /// Rolls back all changes since the savepoint.
    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        self.view.keyspace = savepoint.keyspace;
        self.bytes_in_use = savepoint.bytes_in_use;
        self.leases = savepoint.leases;
    }

    /// Checks a put against the state.
    pub(crate) fn check_put(&self, request: &PutRequest) -> Result<(), KvError> {
        // [`crate::api::validate`] rejects this too. A record with an empty key would make every checkpoint unreadable, so
        // check again.
        if request.key.is_empty() {
            return Err(KvError::EmptyKey);
        }
        if request.lease != 0 && !self.leases.contains(request.lease) {
            return Err(KvError::LeaseNotFound);
        }
        if request.ignore_value || request.ignore_lease {
            let history = self.view.keyspace.get(&request.key);
            if history.is_none_or(|history| history.newest().is_tombstone()) {
                return Err(KvError::KeyNotFound);
            }
        }
        Ok(())
    }
}

/// The bytes that a lease counts against the backend quota.
pub const LEASE_QUOTA_BYTES: u64 = 64;

impl Default for Store {
    fn default() -> Self {
        Store::new()
    }
}
