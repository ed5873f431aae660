//! Snapshot files: etcd's database, followed by its SHA-256. `metastore_core::etcd_snapshot` decides what the bytes mean.

pub(crate) mod conversion;
pub(crate) mod file;
pub(crate) mod progress;
mod sort;
pub(crate) mod stream;

/// With this metadata, a call of `Maintenance.Snapshot` gets leases with their full TTL. etcd ignores it.
pub(crate) const FULL_TTL: &str = "metastore-full-ttl";

const HASH_BYTES: usize = 32;

/// A file without a name, with mode 600. `tempfile::tempfile_in` would leave the mode to the umask.
pub(crate) fn temporary_file(folder: &std::path::Path) -> std::io::Result<std::fs::File> {
    Ok(tempfile::NamedTempFile::new_in(folder)?.into_file())
}
