//! The names of etcd's buckets and keys, and the encoding of its leases.

pub(super) const AUTH: &str = "auth";
pub(super) const ROLES: &str = "authRoles";
pub(super) const USERS: &str = "authUsers";
pub(super) const KEY: &str = "key";
pub(super) const LEASE: &str = "lease";
pub(super) const META: &str = "meta";
/// A bucket that etcd does not have. It replaces [`KEY`] in an incremental file, so that no tool mistakes the file for
/// a complete snapshot.
pub(super) const KEY_CHANGES: &str = "keyChanges";
/// A bucket that etcd does not have and ignores, and the key of the quotas in it.
pub(super) const EXTENSIONS: &str = "metastore";
pub(super) const QUOTAS: &str = "quotas";

// In the bucket `auth`.
pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";

// In the bucket `meta`.
pub(super) const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
pub(super) const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
pub(super) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// `leasepb.Lease`. Times are in seconds.
#[derive(prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl: i64,
    /// 0 means the full TTL.
    #[prost(int64, tag = "3")]
    pub(super) remaining_ttl: i64,
}
