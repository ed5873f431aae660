//! The immutable files of one checkpoint, through which the readers of a view get the values that are not in memory.
//!
//! The caller supplies the files, as it supplies the writer of a snapshot. A member only passes
//! them on and never reads one: it asks for values with an output. A file is deleted when no set refers to it, so a view
//! stays readable for as long as it exists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use slab::Slab;

use super::batch::{places, unloaded};
use super::value_table::{Location, ValueTable};
use crate::mvcc::record::Record;

/// Adjacent values are read together up to this many bytes.
const READ_BYTES_MAX: u64 = 256 << 10;

/// A file of the store. It is displayed as its path.
pub trait StoreFile: Send + Sync + fmt::Debug + fmt::Display {
    /// Fills `bytes` from `offset`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if `wait` is [`Wait::Never`] and the disk would be needed, or the system's error.
    fn read_at(&self, bytes: &mut [u8], offset: u64, wait: Wait) -> io::Result<()>;

    /// Tells the owner of the file that one of its values cannot be read.
    fn report(&self, damage: &Damage);

    /// Whether any damage has been reported.
    fn is_damaged(&self) -> bool;

    /// Checks all that a start needs of the file: its name, its length, and everything in it but values. It waits for the disk.
    ///
    /// # Errors
    /// What is wrong. The file is broken from then on.
    fn verify(&self, id: FileId) -> io::Result<()>;

    /// Whether [`StoreFile::verify`] has failed.
    fn is_broken(&self) -> bool;
}

/// Whether a read may block its thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The read succeeds only if the page cache has the bytes.
    Never,
    /// The read waits for the disk.
    ForDisk,
}

/// Why a value was not read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueError {
    /// The read must be repeated with [`Wait::ForDisk`].
    WouldBlock,
    /// The file cannot be read, or has other bytes than were written.
    Damaged(Box<Damage>),
}

/// A value that this member has lost. The text names the file and the revision, but not the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The evicted record.
    pub record: Record,
    /// The file, the offset and what is wrong there.
    pub cause: String,
}

/// What identifies the contents of a file.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FileId {
    /// The number in the name of the file. Later files have higher numbers.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The length of the file.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The CRC-32C of everything in the file but its values, which have their own.
    #[prost(fixed32, tag = "3")]
    pub checksum: u32,
}

/// A file with records whose large values are evicted.
#[derive(Clone, Debug)]
pub struct IndexFile {
    /// The identity of the file.
    pub id: FileId,
    /// Keeps the file from being deleted.
    pub file: Arc<dyn StoreFile>,
    /// The revision of the store when the file was written.
    pub revision: i64,
    /// The compact revision at that time.
    pub compact_revision: i64,
}

/// A file with values.
#[derive(Clone, Debug)]
pub struct ValueFile {
    /// The identity of the file.
    pub id: FileId,
    /// Reads the file, and keeps it from being deleted.
    pub file: Arc<dyn StoreFile>,
    /// The total length of its values.
    pub value_bytes: u64,
    /// The total length of those that the table refers to.
    pub live_bytes: u64,
    /// The live bytes that garbage collection could not read. It tries again when `live_bytes` has changed.
    pub unreadable_bytes: u64,
}

/// The files of a checkpoint.
#[derive(Clone, Debug, Default)]
pub struct FileSet {
    /// The files have the values of all retained records up to this revision, except those that stay inline.
    pub revision: i64,
    /// The length up to which a value stays in its record, in bytes.
    pub inline_bytes: usize,
    /// Whether the next checkpoint has work to do even if the state does not change.
    pub is_unfinished: bool,
    /// A file with all records of an earlier state, followed by files with the revisions since.
    pub index_files: Vec<IndexFile>,
    /// The files that the table refers to.
    pub value_files: Slab<ValueFile>,
    /// Where each value is.
    pub table: ValueTable,
}

impl FileSet {
    /// Reads the values of `records`, and passes each to `visit` with its index once it has matched its checksum.
    ///
    /// # Errors
    /// Stops at the first value that cannot be read.
    pub fn read(
        &self,
        records: &[Record],
        wait: Wait,
        mut visit: impl FnMut(usize, &[u8]),
    ) -> Result<(), ValueError> {
        let locate = |(index, record): (usize, &Record)| match self.table.get(record.position()) {
            Some(location) => Ok((location, index)),
            None => Err(Damage::error(record, "no file has it".into())),
        };
        let mut located = records
            .iter()
            .enumerate()
            .map(locate)
            .collect::<Result<Vec<_>, _>>()?;
        located.sort_unstable_by_key(|(it, _)| (it.file, it.offset));
        let is_joined = |(a, _): &(Location, usize), (b, _): &(Location, usize)| {
            (a.file, a.end()) == (b.file, b.offset.into())
                && a.end() / READ_BYTES_MAX == b.end() / READ_BYTES_MAX
        };
        let mut buffer = Vec::new();
        for run in located.chunk_by(is_joined) {
            self.read_run(run, records, wait, &mut buffer, &mut visit)?;
        }
        Ok(())
    }

    fn read_run(
        &self,
        run: &[(Location, usize)],
        records: &[Record],
        wait: Wait,
        buffer: &mut Vec<u8>,
        visit: &mut impl FnMut(usize, &[u8]),
    ) -> Result<(), ValueError> {
        let (first, _) = run[0];
        let file = &self.value_files[first.file as usize].file;
        let damaged = |(location, index): (Location, usize), what: &dyn fmt::Display| {
            let cause = format!("{file}, offset {}: {what}", location.offset);
            let damage = Damage {
                record: records[index].evicted(),
                cause,
            };
            file.report(&damage);
            ValueError::Damaged(damage.into())
        };
        buffer.resize(run.iter().map(|(it, _)| it.len as usize).sum(), 0);
        match (file.read_at(buffer, first.offset.into(), wait), run) {
            (Ok(()), _) => {}
            (Err(_), _) if wait == Wait::Never => return Err(ValueError::WouldBlock),
            (Err(error), [only]) => return Err(damaged(*only, &error)),
            // The error does not say which of the values it concerns.
            (Err(_), _) => {
                return run
                    .chunks(1)
                    .try_for_each(|it| self.read_run(it, records, wait, buffer, visit));
            }
        }
        for &(location, index) in run {
            let value =
                &buffer[(location.offset - first.offset) as usize..][..location.len as usize];
            let record = &records[index];
            if (value.len(), crc32c::crc32c(value)) != (record.value_len(), record.value_checksum())
            {
                return Err(damaged((location, index), &"the checksum does not match"));
            }
            visit(index, value);
        }
        Ok(())
    }

    /// Replaces the evicted records with ones that have their values.
    ///
    /// # Errors
    /// Stops at the first value that cannot be read. Others may have been loaded.
    pub fn load(&self, records: &mut [Record], wait: Wait) -> Result<(), ValueError> {
        let mut places = Vec::from_iter(places(records));
        let evicted = Vec::from_iter(places.iter().map(|it| Record::clone(it)));
        self.read(&evicted, wait, |index, value| {
            *places[index] = evicted[index].with_value(value)
        })
    }

    /// Like [`FileSet::load`] with [`Wait::ForDisk`], but goes on after damaged values, whose records stay evicted.
    pub fn load_intact(&self, records: &mut [Record]) {
        if self.load(records, Wait::ForDisk).is_err() {
            records
                .chunks_mut(1)
                .for_each(|it| drop(self.load(it, Wait::ForDisk)));
        }
    }

    /// A set that reads only these records, and so keeps no other file from being deleted.
    pub(crate) fn only_for<'a>(&self, records: impl Iterator<Item = &'a Record>) -> Self {
        let (mut set, mut keys) = (Self::default(), BTreeMap::new());
        let locations = unloaded(records)
            .filter_map(|it| self.table.get(it.position()))
            .map(|it| {
                let add = || {
                    set.value_files
                        .insert(self.value_files[it.file as usize].clone())
                };
                let file = u32::try_from(*keys.entry(it.file).or_insert_with(add))
                    .expect("no more files than before");
                Location { file, ..it }
            });
        let locations = locations.collect();
        set.table.insert(locations, |_| {});
        set
    }

    /// Whether these files have every value that `records` lack.
    pub fn has_values_of<'a>(&self, records: impl IntoIterator<Item = &'a Record>) -> bool {
        unloaded(records).all(|it| self.table.get(it.position()).is_some())
    }

    /// Verifies all files, and describes the broken ones.
    pub fn verify(&self) -> Vec<String> {
        self.verify_if(|_| true)
    }

    /// Like [`FileSet::verify`], for some of the files.
    pub fn verify_if(&self, is_wanted: impl Fn(&dyn StoreFile) -> bool) -> Vec<String> {
        let values = self.value_files.iter().map(|(_, it)| (it.id, &it.file));
        let all = self
            .index_files
            .iter()
            .map(|it| (it.id, &it.file))
            .chain(values);
        all.filter(|(_, file)| is_wanted(&***file))
            .filter_map(|(id, file)| Some(format!("{file}: {}", file.verify(id).err()?)))
            .collect()
    }

    /// Whether a reader has found damage in any of the files.
    pub fn has_known_damage(&self) -> bool {
        self.value_files.iter().any(|(_, it)| it.file.is_damaged())
    }

    /// Whether [`StoreFile::verify`] has failed for a value file.
    pub fn has_broken_value_file(&self) -> bool {
        self.value_files.iter().any(|(_, it)| it.file.is_broken())
    }

    /// Adds the locations in new value files, which replace earlier ones of the same records.
    pub fn add_locations(&mut self, locations: Vec<Location>) {
        let files = &mut self.value_files;
        for location in &locations {
            files[location.file as usize].live_bytes += u64::from(location.len);
        }
        self.table.insert(locations, |it| {
            files[it.file as usize].live_bytes -= u64::from(it.len)
        });
        files.retain(|_, it| it.live_bytes > 0);
    }

    /// Forgets the values of all records but `held`, and the files that have no others.
    ///
    /// `held` must include the compacted records that are not removed yet, because watchers and backups may still read them.
    pub fn retain_values_of<'a>(&mut self, held: impl Iterator<Item = &'a Record>) {
        let files = &mut self.value_files;
        if !files.is_empty() {
            let positions = held.map(Record::position);
            self.table.retain(positions, |it| {
                files[it.file as usize].live_bytes -= u64::from(it.len)
            });
            files.retain(|_, it| it.live_bytes > 0);
        }
    }

    /// The total length of the index files.
    pub fn index_bytes(&self) -> u64 {
        self.index_files.iter().map(|it| it.id.bytes).sum()
    }

    /// The total length of all files.
    pub fn bytes(&self) -> u64 {
        self.index_bytes()
            + self
                .value_files
                .iter()
                .map(|(_, it)| it.id.bytes)
                .sum::<u64>()
    }
}

impl Damage {
    fn error(record: &Record, cause: String) -> ValueError {
        ValueError::Damaged(Box::new(Self {
            record: record.evicted(),
            cause,
        }))
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a value of revision {} is damaged: {}",
            self.record.mod_revision(),
            self.cause
        )
    }
}

impl fmt::Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WouldBlock => f.write_str("a value is not in the page cache"),
            Self::Damaged(damage) => damage.fmt(f),
        }
    }
}

impl std::error::Error for ValueError {}
