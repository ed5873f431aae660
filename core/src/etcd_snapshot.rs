//! etcd's backend: the bbolt database that is its snapshot and its file `member/snap/db`, as bytes.
//!
//! [`Export`] writes a state as such a database. [`Database`] reads one. etcd orders records by revision and a
//! checkpoint by key, so a restore has two passes, [`FileChain`] and [`Import`]. The caller sorts between them.
//!
//! The sources are bbolt 1.5 (`internal/common`) and etcd 3.5 to 3.7 (`server/storage/schema`).

mod bbolt;
mod database;
mod export;
mod file_chain;
mod import;
mod position_order;
mod schema;

#[cfg(test)]
mod tests;

use std::io;

pub use bbolt::ReadAt;
pub use database::{Contents, Database, Metadata};
pub use export::{Export, LeaseTime};
pub use file_chain::FileChain;
pub use import::{Import, Imported, RevisionCheck};

/// The highest revision that is read. It leaves room for any life of a cluster.
pub const REVISION_MAX: i64 = 1 << 62;

/// The error for bytes that etcd cannot have written. The text says what and where.
fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}
