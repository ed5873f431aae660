//! Formats on disk, as functions on bytes. The shell accesses the files.

pub mod checkpoint;
pub mod codec;
pub mod directories;
pub mod plan;
pub mod value_file;
pub mod wal;
