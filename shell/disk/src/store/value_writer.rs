//! Adds value files to a set of files, and rewrites those with much garbage.

use std::collections::BTreeMap;
use std::sync::Arc;

use metastore_core::mvcc::record::Position;
use metastore_core::mvcc::values::file_set::{FileId, ValueFile};
use metastore_core::mvcc::values::value_table::Location;
use metastore_core::mvcc::{FileSet, Record, View, Wait};
use metastore_core::storage::value_file;

use super::directory::{Directory, Handle, NewFile, VALUES};
use crate::checkpoint_file::{CheckpointError, Pace};
use crate::files::Files;

/// Values are written in pieces of about this many bytes.
const WRITE_BYTES: usize = 256 << 10;
/// Garbage collection reads pieces of about this many bytes.
const READ_BYTES: u32 = 1 << 20;

/// Builds a set of files. After an error it must be dropped, which releases its new files.
pub(super) struct ValueWriter<F: Files> {
    /// Its table lacks the new values until [`ValueWriter::finish`].
    pub(super) set: FileSet,
    /// The total length of the values so far.
    pub(super) written_bytes: u64,
    locations: Vec<Location>,
    current: Option<CurrentFile<F>>,
    file_bytes: u64,
    pace: Pace,
}

struct CurrentFile<F: Files> {
    file: NewFile<F>,
    entries: value_file::Directory,
    value_bytes: u64,
    pending: Vec<u8>,
}

impl<F: Files> ValueWriter<F> {
    pub(super) fn new(set: FileSet, file_bytes: u64, pace: Pace) -> Self {
        Self {
            set,
            written_bytes: 0,
            locations: Vec::new(),
            current: None,
            file_bytes,
            pace,
        }
    }

    /// Writes the values of these records.
    pub(super) fn write(
        &mut self,
        dir: &mut Directory<F>,
        records: &[Record],
    ) -> Result<(), CheckpointError> {
        records
            .iter()
            .try_for_each(|it| self.push(dir, it.position(), it.value()))
    }

    /// Copies the live values of a file, so that the finished set does not need it. A value that cannot be read stays
    /// where it is: the error may pass, and otherwise the scrub has it repaired.
    pub(super) fn evacuate(
        &mut self,
        dir: &mut Directory<F>,
        key: usize,
        view: &View,
    ) -> Result<(), CheckpointError> {
        let ValueFile {
            id,
            file,
            mut live_bytes,
            ..
        } = self.set.value_files[key].clone();
        let read = |bytes: &mut [u8], offset| file.read_at(bytes, offset, Wait::ForDisk);
        let mut entries = match value_file::Directory::read(id, read) {
            Ok(listed) => Vec::from_iter(listed.entries(key)),
            Err(_) => self.entries_in(view, key),
        };
        entries.retain(|(it, _)| self.set.table.get(it.position()) == Some(*it));
        let mut bytes = Vec::new();
        // The kernel does not read ahead across the gaps, so each value on its own would wait for the disk.
        for run in entries.chunk_by(|(a, _), (b, _)| a.offset / READ_BYTES == b.offset / READ_BYTES)
        {
            let (start, (last, _)) = (run[0].0.offset, run[run.len() - 1]);
            bytes.resize((last.offset - start) as usize + last.len as usize, 0);
            let is_read = read(&mut bytes, start.into()).is_ok();
            for (location, checksum) in run {
                let value =
                    &mut bytes[(location.offset - start) as usize..][..location.len as usize];
                if (is_read || read(value, location.offset.into()).is_ok())
                    && crc32c::crc32c(value) == *checksum
                {
                    self.push(dir, location.position(), value)?;
                    live_bytes -= u64::from(location.len);
                }
            }
        }
        self.set.value_files[key].unreadable_bytes = live_bytes;
        Ok(())
    }

    /// Takes the locations and checksums of a file's values from their records.
    fn entries_in(&self, view: &View, key: usize) -> Vec<(Location, u32)> {
        let entries = view.held().filter_map(|record| {
            let location = self.set.table.get(record.position())?;
            (location.file as usize == key)
                .then(|| (location.offset, (location, record.value_checksum())))
        });
        BTreeMap::from_iter(entries).into_values().collect()
    }

    /// Adds a complete file.
    pub(super) fn add(
        &mut self,
        id: FileId,
        file: Arc<Handle<F>>,
        entries: &value_file::Directory,
    ) {
        let value_bytes = entries.value_bytes();
        let key = self.set.value_files.insert(ValueFile {
            id,
            file,
            value_bytes,
            live_bytes: 0,
            unreadable_bytes: 0,
        });
        self.locations
            .extend(entries.entries(key).map(|(location, _)| location));
    }

    /// Makes the contents of all new files durable, but not their names.
    pub(super) fn finish(mut self) -> Result<FileSet, CheckpointError> {
        self.close_file()?;
        self.set.add_locations(self.locations);
        Ok(self.set)
    }

    fn push(
        &mut self,
        dir: &mut Directory<F>,
        position: Position,
        value: &[u8],
    ) -> Result<(), CheckpointError> {
        let current = match &mut self.current {
            Some(current) => current,
            none => none.insert(CurrentFile {
                file: dir.create(VALUES, self.pace)?,
                entries: value_file::Directory::default(),
                value_bytes: 0,
                pending: Vec::new(),
            }),
        };
        current.entries.push(position, value);
        current.pending.extend_from_slice(value);
        current.value_bytes += value.len() as u64;
        self.written_bytes += value.len() as u64;
        if current.value_bytes >= self.file_bytes {
            return self.close_file();
        }
        if current.pending.len() >= WRITE_BYTES {
            current.file.append(&current.pending)?;
            current.pending.clear();
        }
        Ok(())
    }

    fn close_file(&mut self) -> Result<(), CheckpointError> {
        let Some(CurrentFile {
            mut file,
            entries,
            mut pending,
            ..
        }) = self.current.take()
        else {
            return Ok(());
        };
        let end = entries.to_bytes();
        pending.extend_from_slice(&end);
        file.append(&pending)?;
        let (handle, bytes) = file.finish()?;
        handle
            .keep_open()
            .map_err(CheckpointError::of("open", &handle.path))?;
        self.add(
            FileId {
                number: handle.number,
                bytes,
                checksum: crc32c::crc32c(&end),
            },
            handle,
            &entries,
        );
        Ok(())
    }
}
