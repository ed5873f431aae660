//! The threads that write the log and the checkpoints. What they write, and in which order, is decided in `shell/disk/`,
//! which the simulator runs, too.

pub(crate) mod checkpoint_thread;
#[cfg(test)]
pub(crate) mod scheduled_files;
pub(crate) mod segment_thread;
pub(crate) mod wal_thread;
