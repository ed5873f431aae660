//! Everything that touches the disk: the data directory, the files and the thread of the log, and checkpoints.
//!
//! *Invariant:* `metastore_core::wal` decides what the bytes of the log mean. Here are only files, the order of their
//! operations, and errors that name a path.

pub mod checkpoint_file;
pub(crate) mod checkpoint_thread;
pub mod data_dir;
pub(crate) mod directories;
pub mod files;
pub mod log_stats;
pub mod log_thread;
pub(crate) mod paced_file;
pub(crate) mod recovery;
mod segment_files;
pub mod wal_error;
pub mod wal_file;
pub(crate) mod wal_recovery;
