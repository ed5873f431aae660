//! Opens a snapshot file, or etcd's `member/snap/db`, for reading.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use metastore_core::etcd_snapshot::ReadAt;
use metastore_disk::directories::is_lock_held;
use metastore_server::tooling::{HASH_BYTES, snapshot_stream::HashCheck};

use super::compression;
use super::keys::RestoreKeys;

const READ_BYTES: usize = 256 << 10;
/// Every page size is a multiple of this. So the length of a file says whether it has a hash.
const SECTOR_BYTES: u64 = 512;

pub(crate) struct SnapshotFile {
    /// The name of the file, for messages.
    pub(crate) name: String,
    file: File,
    bytes: u64,
}

impl SnapshotFile {
    /// Opens a file. See [`SnapshotFile::decode`] for `folder`.
    pub(crate) fn open(path: &Path, folder: &Path, keys: &RestoreKeys) -> Result<Self> {
        let name = path.display().to_string();
        let cannot_open = || format!("cannot open {name}");
        ensure!(
            path.metadata().with_context(cannot_open)?.is_file(),
            "{name} is not a regular file"
        );
        ensure!(
            !metastore_disk::data_dir::etcd::is_marker(path),
            "{name} is MetaStore's placeholder for member/snap/db, and has no data; use a snapshot, or give the whole folder \
             `member` to `metastore snapshot export`"
        );
        let file = File::open(path).with_context(cannot_open)?;
        ensure!(
            !is_lock_held(&file.try_lock_shared()),
            "{name} is in use; stop its etcd, or take a snapshot with `metastore snapshot save`"
        );
        let file = keys.authenticate(file, path, folder);
        Self::decode(file.context(name.clone())?, name, folder, keys)
    }

    /// Takes a file as it was stored. An encrypted or compressed one is unpacked into a temporary file in `folder`.
    pub(crate) fn decode(
        file: File,
        name: String,
        folder: &Path,
        keys: &RestoreKeys,
    ) -> Result<Self> {
        let plain = keys
            .decrypt(file, folder)
            .and_then(|it| compression::unpack(it, folder));
        Self::new(plain.context(name.clone())?, name)
    }

    pub(crate) fn new(file: File, name: String) -> Result<Self> {
        Ok(Self {
            bytes: file.metadata()?.len(),
            file,
            name,
        })
    }

    pub(crate) fn has_hash(&self) -> bool {
        self.bytes % SECTOR_BYTES == HASH_BYTES as u64
    }

    /// Reads the whole file to check its SHA-256.
    pub(crate) fn hash(&self) -> io::Result<HashCheck> {
        let (mut check, mut buffer) = (HashCheck::default(), vec![0; READ_BYTES]);
        for offset in (0..self.bytes).step_by(READ_BYTES) {
            buffer.truncate((self.bytes - offset).try_into().unwrap_or(READ_BYTES));
            self.file.read_exact_at(&mut buffer, offset)?;
            check.push(&buffer);
        }
        Ok(check)
    }
}

impl ReadAt for SnapshotFile {
    fn size(&self) -> u64 {
        self.bytes - self.bytes % SECTOR_BYTES
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }
}
