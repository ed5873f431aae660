//! Reads and writes etcd's bbolt database, the format of both its snapshots and its `member/snap/db` file.
//!
//! [`Export`] writes a state as such a database, and [`Database`] reads one. etcd orders records by revision, while a
//! checkpoint orders them by key, so a restore takes two passes: [`FileChain`] and then [`Import`]. The caller sorts
//! the records in between.
//!
//! The format follows bbolt 1.5 (`internal/common`) and etcd 3.5 to 3.7 (`server/storage/schema`).

mod bbolt;
mod database;
mod export;
mod file_chain;
mod import;
mod position_order;
mod raft_metadata;
mod schema;

#[cfg(test)]
mod tests;

use std::io;

pub use bbolt::ReadAt;
pub use database::{Contents, Database, Metadata};
pub use export::{Export, LeaseTime};
pub use file_chain::FileChain;
pub use import::{Import, Imported, RevisionCheck};
pub use raft_metadata::{RaftMetadata, Release};

/// The highest revision that is accepted from a file. It leaves enough headroom for the lifetime of any cluster.
pub const REVISION_MAX: i64 = 1 << 62;

/// The error for bytes that etcd cannot have written. The text says what and where.
pub(crate) fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}
