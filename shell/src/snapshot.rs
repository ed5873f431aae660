//! Snapshot files: etcd's database, followed by its SHA-256. `metastore_core::backend` decides what the bytes mean.

pub mod stream;

pub(crate) use metastore_client::FULL_TTL;

/// The length of the SHA-256 at the end of a snapshot file.
pub const HASH_BYTES: usize = 32;
