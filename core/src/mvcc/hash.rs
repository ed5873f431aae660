//! Hashes that members compare to detect different states.

use metastore_proto::etcdserverpb::HashKvResponse;
use metastore_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::{Record, Store, View, header};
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
    /// The hash of the key history up to the new compact revision, as it was before the compaction. Members keep it and
    /// compare it later, when that history is gone.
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
        let hash = records
            .iter()
            .fold(crc32c::crc32c(b"key"), |hash, record| append(hash, record));
        HashKvResponse {
            header: header(self.revision),
            hash,
            compact_revision,
            hash_revision: revision,
        }
    }

    /// A hash of the whole logical state: the revision, the compact revision and every retained record.
    pub fn state_hash(&self) -> u32 {
        let hash = crc32c::crc32c(&self.revision.to_le_bytes());
        let hash = crc32c::crc32c_append(hash, &self.compact_revision.to_le_bytes());
        self.retained().fold(hash, |hash, record| {
            let bytes = record.as_bytes();
            let hash = crc32c::crc32c_append(hash, &(bytes.len() as u64).to_le_bytes());
            crc32c::crc32c_append(hash, bytes)
        })
    }
}

impl Store {
    /// See [`View::state_hash`].
    pub fn state_hash(&self) -> u32 {
        self.view.state_hash()
    }
}

fn append(hash: u32, record: &Record) -> u32 {
    let (main, sub) = record.position();
    let mut position = Vec::with_capacity(18);
    position.extend_from_slice(&main.to_be_bytes());
    position.push(b'_');
    position.extend_from_slice(&i64::from(sub).to_be_bytes());
    let message = if record.is_tombstone() {
        position.push(b't');
        KeyValue {
            key: record.key().to_vec(),
            ..KeyValue::default()
        }
    } else {
        record.to_key_value()
    };
    crc32c::crc32c_append(
        crc32c::crc32c_append(hash, &position),
        &message.encode_to_vec(),
    )
}

#[cfg(test)]
mod tests;
