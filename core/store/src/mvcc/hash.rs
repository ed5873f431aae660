//! Hashes that members compare to detect diverging states.

use metastore_proto::etcdserverpb::HashKvResponse;

use super::encoding::Sink;
use super::{Record, View, header, stored};
use crate::api::error::KvError;
use crate::api::key::KeyRange;

/// A compaction: the compact revisions before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// The compact revision before it. -1 for the first compaction.
    pub before: i64,
    /// The compact revision after it.
    pub revision: i64,
}

impl Compaction {
    /// The hash of the key history up to the new compact revision, as it was before this compaction. Members store the
    /// hash so that they can compare it after that history is gone.
    ///
    /// `view` must be taken after the compaction and before its background removal. Otherwise records above the
    /// previous compact revision may be missing.
    pub fn hash(self, view: &View) -> HashKvResponse {
        assert!(
            self.revision <= view.compact_revision,
            "the view includes the compaction"
        );
        view.hash_between(self.before, self.revision)
    }
}

impl View {
    /// A copy of this view with `compaction` undone, so that ranges can still read the revisions that it compacted. As
    /// with [`Compaction::hash`], the view must be taken after the compaction and before its background removal.
    #[must_use]
    pub fn without_compaction(&self, compaction: Compaction) -> Self {
        assert!(
            compaction.revision <= self.compact_revision,
            "the view includes the compaction"
        );
        Self {
            compact_revision: compaction.before,
            ..self.clone()
        }
    }

    /// The hash of the key history up to `revision`. 0 means the newest revision. A negative revision gives the hash of
    /// an empty history, as in etcd.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, KvError> {
        match revision {
            0 => Ok(self.hash_between(self.compact_revision, self.revision)),
            _ if revision > self.revision => Err(KvError::FutureRevision),
            _ if (1..self.compact_revision).contains(&revision) => Err(KvError::Compacted),
            _ => Ok(self.hash_between(self.compact_revision, revision)),
        }
    }

    /// CRC-32C over the bytes `key`, then over every record in order of position. A record adds its binary position
    /// (with a `t` appended for a delete) and its value as a message. At or below the compact revision, only the newest
    /// value of each key as of `revision` counts. So the hash does not depend on the progress of background compaction.
    fn hash_between(&self, compact_revision: i64, revision: i64) -> HashKvResponse {
        let mut records: Vec<&Record> = Vec::new();
        for history in self.keyspace.histories(KeyRange::ALL) {
            let old = history
                .live_at(revision)
                .filter(|record| record.mod_revision() <= compact_revision);
            records.extend(old);
            let recent = history
                .iter()
                .skip_while(|record| record.mod_revision() <= compact_revision);
            records.extend(recent.take_while(|record| record.mod_revision() <= revision));
        }
        records.sort_unstable_by_key(|record| record.position());
        let mut hasher = Hasher {
            crc: crc32c::crc32c(b"key"),
            pending: Vec::new(),
        };
        for record in records {
            hasher.pending.extend_from_slice(&stored::Key::of(record));
            stored::encode_value(record, &mut hasher);
            hasher.flush();
        }
        HashKvResponse {
            header: header(self.revision),
            hash: hasher.crc,
            compact_revision,
            hash_revision: revision,
        }
    }

    /// A hash of [`View::records`].
    pub fn revision_hash(&self, revision: i64) -> u32 {
        self.records(revision)
            .iter()
            .fold(0, |hash, record| record.append_to_crc(hash))
    }

    /// A hash of the whole logical state: the revision, the compact revision and every retained record.
    pub fn state_hash(&self) -> u32 {
        let hash = crc32c::crc32c(&self.revision.to_le_bytes());
        let hash = crc32c::crc32c_append(hash, &self.compact_revision.to_le_bytes());
        self.retained().fold(hash, |hash, record| {
            let len = record.loaded_len() as u64;
            record.append_to_crc(crc32c::crc32c_append(hash, &len.to_le_bytes()))
        })
    }
}

/// Hashes encoded records. An evicted value counts by its checksum, so no file is read.
struct Hasher {
    crc: u32,
    pending: Vec<u8>,
}

impl Hasher {
    fn flush(&mut self) {
        self.crc = crc32c::crc32c_append(self.crc, &self.pending);
        self.pending.clear();
    }
}

impl Sink for Hasher {
    fn bytes(&mut self) -> &mut Vec<u8> {
        &mut self.pending
    }

    fn append_value(&mut self, record: &Record) {
        self.flush();
        self.crc = record.append_value_to_crc(self.crc);
    }
}

#[cfg(test)]
mod tests;
