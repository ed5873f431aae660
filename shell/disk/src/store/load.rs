//! Loads a checkpoint of either format within the memory of this member.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use metastore_core::mvcc::values::file_set::{FileId, IndexFile, StoreFile};
use metastore_core::mvcc::{Store, Wait};
use metastore_core::raft::RESTORED_INDEX;
use metastore_core::storage::checkpoint::manifest::Manifest;
use metastore_core::storage::checkpoint::{DecodeError, Decoder};
use metastore_core::storage::value_file;

use super::StoreFiles;
use super::directory::{Handle, INDEX, VALUES};
use super::value_writer::ValueWriter;
use crate::checkpoint_file::{CheckpointFile, CheckpointReader, Pace};
use crate::files::{Files, read_whole};
use crate::recovery::RecoveryError;

/// The store of a checkpoint, and its encoded metadata.
type Loaded = Result<(Store, Vec<u8>), RecoveryError>;

impl<F: Files> StoreFiles<F> {
    /// Whether the checkpoint is a single file that should be loaded with [`StoreFiles::convert`]. That is one from a restore
    /// that exceeds the budget for values, or any that might not fit into memory.
    pub fn needs_conversion(&self, file: &CheckpointFile) -> Result<bool, RecoveryError> {
        let is_restored =
            file.index == RESTORED_INDEX && file.bytes > self.options.values.budget_bytes;
        Ok(
            (is_restored || file.bytes > self.options.index_bytes_max / 3)
                && !self.is_manifest(file)?,
        )
    }

    /// Loads a checkpoint without changing the directory. Values in value files are loaded if all of them fit the budget.
    pub fn load(&mut self, file: &CheckpointFile) -> Loaded {
        match self.is_manifest(file)? {
            true => self.load_manifest(file),
            false => self.decode(
                &file.path,
                file.bytes,
                Decoder::new(),
                file.bytes,
                |_, _, _| Ok(()),
            ),
        }
    }

    /// Like [`StoreFiles::load`], but the large values of a single file are only verified, and cannot be read afterwards.
    pub fn verify(&mut self, file: &CheckpointFile) -> Loaded {
        if self.is_manifest(file)? {
            return self.load_manifest(file);
        }
        let mut decoder = Decoder::new();
        decoder.limit_values(self.options.values.inline_bytes, 0);
        self.decode(
            &file.path,
            file.bytes,
            decoder,
            file.bytes,
            |_, decoder, _| {
                decoder.take_overflow();
                Ok(())
            },
        )
    }

    /// Loads a single file, and copies its large values to value files. The file stays valid until the member has written
    /// its next checkpoint, so a crash only repeats the work.
    pub fn convert(&mut self, file: &CheckpointFile) -> Loaded {
        tracing::info!(file = %file.path.display(), bytes = file.bytes, "copying the values of the checkpoint to value files");
        self.remove_unused();
        let (mut decoder, mut writer) = (Decoder::new(), self.empty_writer(Pace::OneSync));
        decoder.limit_values(self.options.values.inline_bytes, 0);
        let copy = |this: &mut Self, decoder: &mut Decoder, _: &[u8]| {
            Ok(writer.write(&mut this.dir, &decoder.take_overflow())?)
        };
        let loaded = self.decode(&file.path, file.bytes, decoder, file.bytes, copy);
        let converted = loaded.and_then(|(mut store, metadata)| {
            let mut set = writer.finish()?;
            set.is_unfinished = true;
            store.set_files(set.into());
            Ok((store, metadata))
        });
        self.remove_unused();
        converted
    }

    fn is_manifest(&self, file: &CheckpointFile) -> Result<bool, RecoveryError> {
        let (header, mut first) = (Manifest::header(), Vec::new());
        let reader = self.dir.shared.files.read(&file.path);
        reader
            .and_then(|it| it.take(header.len() as u64).read_to_end(&mut first))
            .map_err(unreadable(&file.path))?;
        Ok(first == header)
    }

    fn load_manifest(&mut self, file: &CheckpointFile) -> Loaded {
        let bytes =
            read_whole(&*self.dir.shared.files, &file.path).map_err(unreadable(&file.path))?;
        let manifest = Manifest::from_bytes(&bytes).map_err(damaged(&file.path))?;
        let mut writer = self.empty_writer(Pace::OneSync);
        let mut store = self.load_index(&manifest.index_files, &mut writer)?;
        for id in manifest.value_files {
            let handle = self.existing(id, VALUES)?;
            let read = |bytes: &mut [u8], offset| handle.read_at(bytes, offset, Wait::ForDisk);
            let entries = handle
                .keep_open()
                .and_then(|()| value_file::Directory::read(id, read));
            let entries = entries.map_err(unreadable(&handle.path))?;
            writer.add(id, handle, &entries);
        }
        // The manifest needs all files that it names, even those that have only garbage by now.
        let named = Arc::new(writer.set.clone());
        let (mut set, view) = (writer.finish()?, store.view());
        (set.revision, set.inline_bytes) = (store.revision(), manifest.inline_bytes as usize);
        set.retain_values_of(view.held());
        if !set.has_values_of(view.held()) {
            return Err(damaged(&file.path)(DecodeError::Malformed {
                offset: 0,
                reason: "a value is in none of its files",
            }));
        }
        drop(view);
        // The next checkpoint removes an older one that a snapshot has left.
        set.is_unfinished = self.checkpoints.list()?.len() > 1
            || set.value_files.len() < named.value_files.len()
            || !self.options.values.plan().victims(&set).is_empty();
        self.manifests.push((file.index, named));
        let value_bytes: u64 = set.value_files.iter().map(|(_, it)| it.live_bytes).sum();
        store.set_files(set.into());
        if (1..=self.options.values.budget_bytes).contains(&value_bytes) {
            store.load_all();
        }
        Ok((store, manifest.metadata))
    }

    fn load_index(
        &mut self,
        ids: &[FileId],
        writer: &mut ValueWriter<F>,
    ) -> Result<Store, RecoveryError> {
        let mut store: Option<Store> = None;
        for (at, &id) in ids.iter().enumerate() {
            let (file, mut checksum) = (self.existing(id, INDEX)?, 0);
            let left = ids[at..]
                .iter()
                .fold(0, |sum, it| it.bytes.saturating_add(sum));
            let add = |_: &mut Self, _: &mut Decoder, chunk: &[u8]| {
                checksum = crc32c::crc32c_append(checksum, chunk);
                Ok(())
            };
            let (next, _) = self.decode(
                &file.path,
                id.bytes,
                Decoder::index(store.take()),
                left,
                add,
            )?;
            if checksum != id.checksum {
                return Err(unreadable(&file.path)(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "it is not the file that the checkpoint names",
                )));
            }
            let (revision, compact_revision) = (next.revision(), next.compact_revision());
            writer.set.index_files.push(IndexFile {
                id,
                file,
                revision,
                compact_revision,
            });
            store = Some(next);
        }
        Ok(store.expect("a manifest has an index file"))
    }

    /// The handle of a file that has the expected length.
    fn existing(&mut self, id: FileId, extension: &str) -> Result<Arc<Handle<F>>, RecoveryError> {
        let handle = self.dir.handle(id.number, extension);
        match self
            .dir
            .shared
            .files
            .metadata(&handle.path)
            .map_err(unreadable(&handle.path))?
            .bytes
        {
            bytes if bytes == id.bytes => Ok(handle),
            bytes => Err(unreadable(&handle.path)(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("it has {bytes} bytes instead of {}", id.bytes),
            ))),
        }
    }

    /// Feeds a file to a decoder, and calls `after_chunk` for each piece. `left` is the length of this file and the later ones.
    fn decode(
        &mut self,
        path: &Path,
        bytes: u64,
        mut decoder: Decoder,
        left: u64,
        mut after_chunk: impl FnMut(&mut Self, &mut Decoder, &[u8]) -> Result<(), RecoveryError>,
    ) -> Loaded {
        let (available, used, mut read) = (self.options.index_bytes_max, decoder.index_bytes(), 0);
        for chunk in CheckpointReader::open(&*self.dir.shared.files, path, bytes)? {
            let chunk = chunk.map_err(unreadable(path))?;
            decoder.push(&chunk).map_err(damaged(path))?;
            after_chunk(self, &mut decoder, &chunk)?;
            read += chunk.len() as u128;
            if decoder.index_bytes() > available {
                let needed = u128::from(used)
                    + u128::from(decoder.index_bytes().saturating_sub(used)) * u128::from(left)
                        / read;
                let needed = u64::try_from(needed).unwrap_or(u64::MAX);
                return Err(RecoveryError::IndexTooLarge {
                    path: self.dir.path.clone(),
                    needed,
                    available,
                });
            }
        }
        decoder.finish().map_err(damaged(path))
    }
}

fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> RecoveryError {
    move |source| RecoveryError::Unreadable {
        path: path.to_owned(),
        source,
    }
}

fn damaged(path: &Path) -> impl FnOnce(DecodeError) -> RecoveryError {
    move |source| RecoveryError::Damaged {
        path: path.to_owned(),
        source,
    }
}
