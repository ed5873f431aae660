//! Reads etcd's database.

use std::collections::BTreeMap;
use std::io;

use metastore_proto::metastorepb::Quotas;
use metastore_proto::mvccpb::KeyValue;
use prost::Message;

use super::bbolt::{ReadAt, Reader};
use super::{REVISION_MAX, invalid, schema};
use crate::api::lease::{LeaseTerms, TTL_SECONDS_MAX};
use crate::auth::{AuthStore, StoredAuth};
use crate::mvcc::record::{Position, PutNumbers, RecordPacker};
use crate::mvcc::{NEVER_COMPACTED, Record, stored};
use crate::state::prefix_quota;

/// Half of what a record can hold.
const VERSION_MAX: i64 = 1 << 47;

/// A database of etcd 3.5, 3.6 or 3.7. Damage is reported as an `InvalidData` error that names the bucket, page and
/// element.
pub struct Database<'a> {
    reader: Reader<'a>,
    bucket: &'static str,
}

/// Which records a database contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Contents {
    /// All records.
    Snapshot,
    /// Only the records written since an earlier database. See [`super::Export::changes`].
    Changes,
}

/// Everything that a restore takes from a database besides the records.
#[derive(Clone)]
pub struct Metadata {
    /// etcd's storage version, such as `3.7.0`. Empty before etcd 3.6.
    pub storage_version: String,
    /// The revision of the last compaction, whether or not it finished. -1 if there was none.
    pub compact_revision: i64,
    /// The leases by id.
    pub leases: BTreeMap<i64, LeaseTerms>,
    /// Users and roles.
    pub auth: AuthStore,
    /// The prefix quotas and rate limits, which only MetaStore writes.
    pub quotas: Quotas,
}

impl<'a> Database<'a> {
    /// Opens a database and reads everything except the records. `source` must not include the SHA-256 trailer of a
    /// snapshot file.
    pub fn open(source: &'a dyn ReadAt, contents: Contents) -> io::Result<(Self, Metadata)> {
        let mut reader = Reader::open(source)?;
        let bucket = match contents {
            Contents::Snapshot => schema::KEY,
            Contents::Changes => schema::KEY_CHANGES,
        };
        let has = |name: &str| reader.buckets().contains(&name.into());
        if contents == Contents::Snapshot && has(schema::KEY_CHANGES) {
            return Err(invalid(
                "it contains only the changes between two backups; restore from the folder that contains it",
            ));
        }
        let needed = [
            schema::META,
            bucket,
            schema::LEASE,
            schema::AUTH,
            schema::USERS,
            schema::ROLES,
        ];
        if let Some(name) = needed.into_iter().find(|it| !has(it)) {
            return Err(invalid(format!(
                "it is not a snapshot of etcd: the bucket {name} is missing"
            )));
        }
        let (storage_version, compact_revision) = read_meta(&mut reader)?;
        let (leases, auth) = (read_leases(&mut reader)?, read_auth(&mut reader)?);
        let quotas = read_quotas(&mut reader)?;
        Ok((
            Self { reader, bucket },
            Metadata {
                storage_version,
                compact_revision,
                leases,
                auth,
                quotas,
            },
        ))
    }

    /// Visits the records in order of position, including those that an unfinished compaction would remove.
    ///
    /// `etcdutl snapshot restore --bump-revision` adds a record without a key, which is not visited. Returns whether
    /// there was such a record, because etcd's HashKV includes it.
    pub fn records(mut self, mut visit: impl FnMut(Record) -> io::Result<()>) -> io::Result<bool> {
        let (mut packer, mut kv, mut is_bumped) =
            (RecordPacker::default(), KeyValue::default(), false);
        self.reader.read(self.bucket, |key, value| {
            let (position @ (revision, _), is_tombstone) = parse_revision(key)?;
            if value.is_empty() && !is_tombstone {
                is_bumped = true;
                return Ok(());
            }
            kv.clear();
            kv.merge(value)?;
            let KeyValue {
                create_revision,
                mod_revision,
                version,
                lease,
                ..
            } = kv;
            let is_put = mod_revision == revision
                && (1..=revision).contains(&create_revision)
                && (1..VERSION_MAX).contains(&version);
            if kv.key.is_empty() || revision < 2 || !(is_put || is_tombstone) {
                return Err(invalid(format!(
                    "the record at revision {revision} is not a valid put or delete"
                )));
            }
            visit(match is_tombstone {
                true => packer.tombstone(&kv.key, position),
                false => packer.put(
                    &kv.key,
                    &kv.value,
                    PutNumbers {
                        position,
                        create_revision,
                        version,
                        lease,
                    },
                ),
            })
        })?;
        for name in self.reader.buckets() {
            self.reader.read(name, |_, _| Ok(()))?;
        }
        Ok(is_bumped)
    }

    /// The hash and the size in bytes that `etcdutl snapshot status` prints. The hash is the CRC-32C of the names, keys
    /// and values of all buckets.
    pub fn hash_and_size(source: &dyn ReadAt) -> io::Result<(u32, u64)> {
        let (mut reader, mut hash) = (Reader::open(source)?, 0);
        for name in reader.buckets() {
            hash = crc32c::crc32c_append(hash, &name);
            reader.read(name, |key, value| {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
                Ok(())
            })?;
        }
        Ok((hash, reader.bytes()))
    }
}

fn parse_revision(bytes: &[u8]) -> io::Result<(Position, bool)> {
    let parsed =
        stored::Key::parse(bytes).filter(|((main, _), _)| (0..=REVISION_MAX).contains(main));
    parsed.ok_or_else(|| invalid("not a revision"))
}

fn read_meta(reader: &mut Reader<'_>) -> io::Result<(String, i64)> {
    let (mut version, mut compact_revision) = (String::new(), NEVER_COMPACTED);
    reader.read(schema::META, |key, value| {
        match key {
            schema::STORAGE_VERSION => {
                version = value.escape_ascii().take(20).map(char::from).collect()
            }
            schema::FINISHED_COMPACTION | schema::SCHEDULED_COMPACTION => {
                let ((revision, _), _) = parse_revision(value)?;
                compact_revision = compact_revision.max(revision);
            }
            _ => {}
        }
        Ok(())
    })?;
    if !["", "3.5.0", "3.6.0", "3.7.0"].contains(&version.as_str()) {
        return Err(invalid(format!(
            "its storage version is {version}, but this release reads 3.5 to 3.7; use a newer release"
        )));
    }
    Ok((version, compact_revision))
}

fn read_leases(reader: &mut Reader<'_>) -> io::Result<BTreeMap<i64, LeaseTerms>> {
    let mut leases = BTreeMap::new();
    reader.read(schema::LEASE, |key, value| {
        let schema::Lease {
            id,
            ttl,
            remaining_ttl,
        } = Message::decode(value)?;
        if id == 0 || key != id.to_be_bytes() || ttl > TTL_SECONDS_MAX {
            return Err(invalid("the lease has an invalid id or TTL"));
        }
        let ttl_seconds = ttl.max(1);
        let remaining_seconds = remaining_ttl.clamp(0, ttl_seconds);
        leases.insert(
            id,
            LeaseTerms {
                id,
                granted_index: 0,
                ttl_seconds,
                remaining_seconds,
                owner: None,
            },
        );
        Ok(())
    })?;
    Ok(leases)
}

fn read_auth(reader: &mut Reader<'_>) -> io::Result<AuthStore> {
    let mut auth = StoredAuth {
        users: read_by_name(reader, schema::USERS)?,
        roles: read_by_name(reader, schema::ROLES)?,
        ..StoredAuth::default()
    };
    reader.read(schema::AUTH, |key, value| {
        match (key, value, value.try_into().map(i64::from_be_bytes)) {
            (schema::AUTH_ENABLED, [flag @ (0 | 1)], _) => auth.enabled = *flag == 1,
            (schema::AUTH_REVISION, _, Ok(revision @ 0..=REVISION_MAX)) => {
                auth.revision = revision.unsigned_abs()
            }
            // Damage must not switch auth off.
            _ => return Err(invalid("not a valid authEnabled or authRevision entry")),
        }
        Ok(())
    })?;
    Ok(AuthStore::from_stored(auth))
}

fn read_quotas(reader: &mut Reader<'_>) -> io::Result<Quotas> {
    let stored = read_by_name(reader, schema::EXTENSIONS)?
        .remove(schema::QUOTAS)
        .unwrap_or_default();
    prefix_quota::changed(&Quotas::default(), &stored)
        .ok_or_else(|| invalid("it has too many quotas"))
}

fn read_by_name<T: Message + Default>(
    reader: &mut Reader<'_>,
    bucket: &str,
) -> io::Result<BTreeMap<String, T>> {
    let mut all = BTreeMap::new();
    reader.read(bucket, |key, value| {
        let name =
            str::from_utf8(key).map_err(|_| invalid("the name is not UTF-8; rename it in etcd"))?;
        all.insert(name.to_owned(), T::decode(value)?);
        Ok(())
    })?;
    Ok(all)
}
