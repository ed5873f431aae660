//! View: the whole state at one revision, for readers on any thread.

use std::sync::Arc;

use metastore_proto::mvccpb::KeyValue;

use super::event_log::EventLog;
use super::history::History;
use super::keyspace::Keyspace;
use super::record::Record;
use super::values::Evictions;
use super::values::file_set::FileSet;
use super::work::Work;
use crate::api::error::KvError;
use crate::api::key::KeyRange;

/// An immutable state. Creating and cloning one is O(1). It never sees later writes or compactions.
///
/// A view keeps replaced records alive. Dropping the last view of a state frees them immediately, on the dropping
/// thread.
#[derive(Clone, Debug)]
pub struct View {
    /// The history of every key.
    pub keyspace: Keyspace,
    pub(crate) log: EventLog,
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
    /// Has the value of every evicted record.
    pub files: Arc<FileSet>,
    pub(crate) evictions: Evictions,
    /// Counts the changes of where values are. An older view keeps memory or files that this one has released.
    pub moves: u64,
    /// A running total of the bytes that the store has let go of, and that older views may still hold.
    pub released_bytes: u64,
}

impl View {
    pub(crate) fn empty() -> Self {
        View {
            keyspace: Keyspace::new(),
            log: EventLog::starting_at(FIRST_REVISION + 1),
            revision: FIRST_REVISION,
            compact_revision: NEVER_COMPACTED,
            files: Arc::default(),
            evictions: Evictions::default(),
            moves: 0,
            released_bytes: 0,
        }
    }

    /// The revision of the last change. 1 if there was none.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The oldest readable revision. -1 if the store was never compacted.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// The memory of the records that this member had released before this view, in bytes. An older view keeps at most
    /// the difference alive, plus the nodes of the tree that writes have copied since.
    pub fn released_bytes(&self) -> u64 {
        self.released_bytes
    }

    /// The files that have the values of the evicted records.
    pub fn files(&self) -> &Arc<FileSet> {
        &self.files
    }

    /// False if all values are in memory.
    #[inline]
    pub fn may_lack_values(&self) -> bool {
        self.evictions.any()
    }

    /// A record of this view as an API message. It may wait for the disk.
    ///
    /// # Errors
    /// [`KvError::Unreadable`] if its value is damaged.
    pub fn key_value(&self, record: &Record) -> Result<KeyValue, KvError> {
        Ok(Work::unbounded().load(&self.files, record)?.to_key_value())
    }

    /// The number of keys that exist now.
    pub fn key_count(&self) -> usize {
        self.keyspace.count(KeyRange::ALL, self.revision)
    }

    /// The records of one key on this member, with compacted ones that are not removed yet.
    pub fn history(&self, key: &[u8]) -> Option<&History> {
        self.keyspace.get(key)
    }

    /// The histories of all keys in `range`, in key order. They include compacted records that have not been removed
    /// yet.
    pub fn histories<'a>(&'a self, range: KeyRange<'a>) -> impl Iterator<Item = &'a History> {
        self.keyspace.histories(range)
    }

    /// The records that a revision wrote. Empty if there is no such revision, or background compaction has removed it.
    pub fn records(&self, revision: i64) -> &[Record] {
        self.log.records(revision)
    }

    /// Replaces a retained record with an equal one.
    pub(super) fn replace(&mut self, record: Record) {
        self.moves += 1;
        self.keyspace
            .edit(record.key(), |it| (true, it.replace(record.clone())));
        self.log.replace(record);
    }

    /// The revision at which a request for `revision` is read.
    pub fn readable(&self, revision: i64) -> Result<i64, KvError> {
        match revision {
            ..=0 => Ok(self.revision),
            _ if revision > self.revision => Err(KvError::FutureRevision),
            _ if revision < self.compact_revision => Err(KvError::Compacted),
            _ => Ok(revision),
        }
    }
}

/// The revision of an empty store.
pub(crate) const FIRST_REVISION: i64 = 1;
/// The compact revision of a store that was never compacted.
pub(crate) const NEVER_COMPACTED: i64 = -1;
