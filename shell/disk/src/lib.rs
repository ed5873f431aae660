//! The data directory of a member: its layout, the files of the log, checkpoints, and the recovery from them.
//!
//! The server and the simulator both run this code. It reaches the disk through [`files::Files`] only. The threads that
//! write belong to the server, see `shell/src/disk.rs`.
//!
//! *Invariant:* `metastore_core::storage` decides what the bytes mean. Here are only files, the order of their
//! operations, and errors that name a path.

#![forbid(unsafe_code)]

pub mod checkpoint_file;
pub mod data_dir;
pub mod directories;
pub mod files;
pub mod paced_file;
pub mod peer_directories;
pub mod recovery;
pub mod segment_files;
pub mod wal_error;
pub mod wal_file;
pub mod wal_recovery;
pub mod wal_writer;
