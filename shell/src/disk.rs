//! The threads that write the WAL and the checkpoints. What they write, and in which order, is decided by the crate in
//! `shell/disk/`, which the simulator also runs.

pub(crate) mod checkpoint_thread;
pub(crate) mod read_threads;
#[cfg(test)]
pub(crate) mod scheduled_files;
pub(crate) mod segment_thread;
pub(crate) mod troubles;
pub(crate) mod wal_thread;
