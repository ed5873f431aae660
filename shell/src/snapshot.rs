//! Reads and writes etcd's snapshot files, which consist of a bbolt database followed by its SHA-256. The core defines
//! the contents.

pub mod stream;

pub(crate) use metastore_client::FULL_TTL;

/// The length of the SHA-256 at the end of a snapshot file.
pub const HASH_BYTES: usize = 32;
