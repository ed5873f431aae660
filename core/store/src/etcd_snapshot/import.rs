//! Converts etcd's records into a checkpoint. If they pass the checks of both passes, a member can start from the
//! result.

use std::io::{self, Seek, Write};

use prost::Message;
use sha1::{Digest, Sha1};

use super::{Metadata, invalid};
use crate::api::history::Fork;
use crate::api::lease::LeaseTerms;
use crate::mvcc::Record;
use crate::mvcc::record::Position;
use crate::mvcc::view::FIRST_REVISION;
use crate::state::checkpoint::EncodedMetadata;
use crate::state::cluster::{ClusterState, VERSION};
use crate::storage::checkpoint::{self, Writer};

const WITHOUT_HISTORY: &str = "if you have no intact copy, --bump-revision 1 --mark-compacted restores the remaining keys without their history";
const BEFORE_THE_GAP: &str =
    "use the backups of another member, or a --to-revision that earlier files reach";

/// The check of the first pass, which sees the records in order of position. It verifies that no change above the
/// compact revision is missing.
pub struct RevisionCheck {
    compact_revision: i64,
    last: Position,
    advice: &'static str,
}

impl RevisionCheck {
    /// Starts checking a snapshot with this compact revision.
    pub fn new(compact_revision: i64) -> Self {
        Self {
            compact_revision,
            last: (FIRST_REVISION, 0),
            advice: WITHOUT_HISTORY,
        }
    }

    /// Starts checking an incremental file that holds the changes after `revision`.
    pub(super) fn of_changes(revision: i64) -> Self {
        Self {
            advice: BEFORE_THE_GAP,
            ..Self::new(revision)
        }
    }

    /// Checks the next record.
    pub fn push(&mut self, record: &Record) -> io::Result<()> {
        let ((main, sub), last) = (record.position(), self.last);
        let follows = match sub {
            0 => main - 1 == last.0.max(self.compact_revision),
            _ => last == (main, sub - 1),
        };
        if (main, sub) <= last {
            return Err(invalid(format!("revision {main} appears twice")));
        }
        if main > self.compact_revision && !follows {
            return Err(invalid(format!(
                "changes are missing before change {sub} of revision {main}; {}",
                self.advice
            )));
        }
        self.last = (main, sub);
        Ok(())
    }

    /// The revision of the last record, or 1. The store is at the compact revision if that is higher.
    pub fn revision(&self) -> i64 {
        self.last.0
    }
}

/// The second pass, which sees the records in order of key and position. It drops compacted records, checks the history
/// of each key, and writes the checkpoint.
pub struct Import<W> {
    /// The members that the new cluster has left behind, so that it can report them if they serve.
    pub fork: Option<Fork>,
    writer: Writer<W>,
    metadata: Metadata,
    missing_lease_seconds: i64,
    /// The last record. The next one decides whether it is compacted.
    last: Option<Record>,
    imported: Imported,
}

/// A summary of the imported checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// The revision of the store.
    pub revision: i64,
    /// The number of keys that exist at that revision.
    pub keys: u64,
    /// The total number of leases.
    pub leases: usize,
    /// The number of leases that were recreated because a key referred to them but the database lacked them.
    pub missing_leases: usize,
    /// Whether clients need credentials.
    pub is_auth_enabled: bool,
}

impl<W: Write + Seek> Import<W> {
    /// Starts an import. A lease that a key refers to but `metadata` lacks is recreated with a TTL of
    /// `missing_lease_seconds`.
    pub fn new(output: W, metadata: Metadata, missing_lease_seconds: i64) -> io::Result<Self> {
        let imported = Imported {
            revision: metadata.compact_revision.max(FIRST_REVISION),
            is_auth_enabled: metadata.auth.is_enabled(),
            ..Imported::default()
        };
        Ok(Self {
            writer: Writer::new(output)?,
            metadata,
            missing_lease_seconds,
            fork: None,
            last: None,
            imported,
        })
    }

    /// The least memory that a member needs for the records so far, in bytes. Large values do not count.
    pub fn index_bytes(&self) -> u64 {
        self.writer.index_bytes
    }

    /// Takes the next record.
    pub fn push(&mut self, record: Record) -> io::Result<()> {
        if self
            .last
            .as_ref()
            .is_some_and(|it| it.key() != record.key())
        {
            self.end_key()?;
        }
        let (revision, compact) = (record.mod_revision(), self.metadata.compact_revision);
        let is_retained = |it: &Record| {
            it.mod_revision() >= compact || (revision > compact && !it.is_tombstone())
        };
        let checked = match self.last.take().filter(is_retained) {
            Some(previous) => {
                self.writer.push(&previous)?;
                checkpoint::follows(&previous, &record)
            }
            None if revision > compact && record.version() != 1 => {
                Err("a history without its beginning")
            }
            None => Ok(()),
        };
        checked.map_err(|reason| {
            let key = record.key().escape_ascii().to_string();
            invalid(format!(
                "key \"{key:.200}\" at revision {revision}: {reason}; {WITHOUT_HISTORY}"
            ))
        })?;
        self.imported.revision = self.imported.revision.max(revision);
        self.last = Some(record);
        Ok(())
    }

    /// Returns a hash of the imported state, which does not depend on the files it came from. Call this after the last
    /// record.
    pub fn fingerprint(&mut self) -> io::Result<String> {
        self.end_key()?;
        let Metadata {
            compact_revision,
            leases,
            auth,
            ..
        } = &self.metadata;
        let mut hash = Sha1::new_with_prefix(self.writer.checksums());
        hash.update(compact_revision.to_le_bytes());
        hash.update(
            auth.encode()
                .unwrap_or_default()
                .encode_length_delimited_to_vec(),
        );
        leases
            .values()
            .for_each(|it| hash.update(it.encode_length_delimited_to_vec()));
        hash.update(self.metadata.quotas.encode_to_vec());
        Ok(format!("{:x}", hash.finalize()))
    }

    /// Finishes the checkpoint as the initial state of a new cluster. `raft_metadata` has its position in
    /// the log and its members, as the raft adapter encodes them.
    pub fn finish(mut self, raft_metadata: Vec<u8>) -> io::Result<Imported> {
        self.end_key()?;
        let Metadata {
            compact_revision,
            leases,
            auth,
            quotas,
            ..
        } = self.metadata;
        self.imported.leases = leases.len();
        let mut cluster = ClusterState {
            version: VERSION,
            ..ClusterState::default()
        };
        self.fork.into_iter().for_each(|it| cluster.add_fork(it));
        let metadata = EncodedMetadata {
            meta: raft_metadata,
            leases: leases.into_values().collect(),
            auth: auth.encode(),
            quotas: Some(quotas).filter(|it| it.encoded_len() > 0),
            cluster,
            ..EncodedMetadata::default()
        };
        let extra = metadata.encode_to_vec();
        self.writer
            .finish(self.imported.revision, compact_revision, &extra)?;
        Ok(self.imported)
    }

    fn end_key(&mut self) -> io::Result<()> {
        let Some(newest) = self
            .last
            .take()
            .filter(|it| it.is_retained(self.metadata.compact_revision))
        else {
            return Ok(());
        };
        self.imported.keys += u64::from(!newest.is_tombstone());
        let id = newest.lease();
        if id != 0 {
            self.metadata.leases.entry(id).or_insert_with(|| {
                self.imported.missing_leases += 1;
                LeaseTerms {
                    id,
                    ttl_seconds: self.missing_lease_seconds,
                    ..LeaseTerms::default()
                }
            });
        }
        self.writer.push(&newest)
    }
}
