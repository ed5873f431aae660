//! The data directory of a member: its layout, the write-ahead log (WAL), checkpoints, and recovery.
//!
//! Both the server and the simulator run this code, so it accesses the disk only through [`files::Files`]. The threads
//! that call it belong to the server; see `shell/src/disk.rs`.
//!
//! *Invariant:* `metastore_core::storage` defines what the bytes mean. This crate deals only with files, the order of
//! operations on them, and errors that name a path.

#![forbid(unsafe_code)]

pub mod checkpoint_file;
pub mod data_dir;
pub mod directories;
pub mod files;
pub mod paced_file;
pub mod peer_directories;
pub mod recovery;
pub mod segment_files;
pub mod store;
pub mod wal_error;
pub mod wal_file;
pub mod wal_reader;
pub mod wal_recovery;
pub mod wal_writer;
