//! Reads and writes etcd's snapshot files, which consist of a bbolt database followed by its SHA-256. The core defines
//! the contents.

pub(crate) mod conversion;
pub(crate) mod file;
pub(crate) mod progress;
mod sort;
pub(crate) mod stream;

/// A metadata key that makes `Maintenance.Snapshot` export leases with their full TTL. etcd ignores it.
pub(crate) const FULL_TTL: &str = "metastore-full-ttl";

const HASH_BYTES: usize = 32;

/// Creates an unnamed file with mode 600. `tempfile::tempfile_in` would leave the mode to the umask.
pub(crate) fn temporary_file(folder: &std::path::Path) -> std::io::Result<std::fs::File> {
    Ok(tempfile::NamedTempFile::new_in(folder)?.into_file())
}
