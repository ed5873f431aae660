//! Reads snapshot files and converts them to checkpoints. `metastore_core::etcd_snapshot` knows their format.

mod compression;
pub(crate) mod conversion;
pub(crate) mod file;
pub(crate) mod keys;
pub(crate) mod progress;
pub(crate) mod scratch;
mod sort;

/// Creates an unnamed file with mode 600. `tempfile::tempfile_in` would leave the mode to the umask.
pub(crate) fn temporary_file(folder: &std::path::Path) -> std::io::Result<std::fs::File> {
    Ok(tempfile::NamedTempFile::new_in(folder)?.into_file())
}
