//! A ring of numbered files of records. When the newest is full, the oldest is removed.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use metastore_disk::directories;
use metastore_disk::files::FILE_MODE;

use super::record::{RECORD_BYTES, Record};

const FILES: usize = 8;

/// Another layout of records needs another one.
const EXTENSION: &str = ".v1";

const READ_BYTES: usize = 1024 * RECORD_BYTES;

pub(super) struct Ring {
    dir: PathBuf,
    name: String,
    /// Whole records.
    file_bytes_max: usize,
    /// Ascending, and never empty.
    numbers: VecDeque<u64>,
    /// The newest file and its length. `None` after an error, which may have torn a record.
    open: Option<(File, usize)>,
}

impl Ring {
    /// Opens the ring and continues after the existing files. Together the files take at most `bytes_max` bytes, which
    /// must be enough for 8 records.
    pub(super) fn open(dir: &Path, name: String, bytes_max: u64) -> io::Result<Self> {
        directories::make(dir)?;
        let mut numbers = Vec::new();
        for entry in fs::read_dir(dir)? {
            let file = entry?.file_name();
            let number = || {
                file.to_str()?
                    .strip_prefix(&name)?
                    .strip_prefix('-')?
                    .strip_suffix(EXTENSION)
            };
            numbers.extend(number().and_then(|it| it.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        numbers.extend(numbers.is_empty().then_some(1));
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut ring = Self {
            dir: dir.into(),
            name,
            file_bytes_max: bytes_max / FILES / RECORD_BYTES * RECORD_BYTES,
            numbers: numbers.into(),
            open: None,
        };
        ring.open = Some(ring.open_newest()?);
        Ok(ring)
    }

    /// Appends whole records.
    pub(super) fn append(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() {
            let open = self.open.take();
            let (mut file, length) = open.map_or_else(|| self.open_newest(), Ok)?;
            let room = self.file_bytes_max.saturating_sub(length);
            let (now, later) = records.split_at(room.min(records.len()));
            file.write_all(now)?;
            records = later;
            match later.is_empty() {
                true => self.open = Some((file, length + now.len())),
                false => self.rotate()?,
            }
        }
        Ok(())
    }

    /// Opens all files, newest first. An open file stays readable after the ring has removed it.
    pub(super) fn open_all(&self) -> io::Result<Vec<File>> {
        let opened = self
            .numbers
            .iter()
            .rev()
            .map(|it| File::open(self.path(*it)));
        opened
            .filter(|it| !it.as_ref().is_err_and(is_missing))
            .collect()
    }

    /// The file and its length, after a torn record was cut off.
    fn open_newest(&self) -> io::Result<(File, usize)> {
        let mut options = OpenOptions::new();
        options.append(true).create(true).mode(FILE_MODE);
        let file = options.open(self.path(self.newest()))?;
        let (length, torn) = lengths(&file)?;
        if torn > 0 {
            file.set_len(length as u64)?;
        }
        Ok((file, length))
    }

    fn rotate(&mut self) -> io::Result<()> {
        let next = self.newest() + 1;
        while self.numbers.len() >= FILES {
            match fs::remove_file(self.path(self.numbers[0])) {
                Err(error) if !is_missing(&error) => return Err(error),
                _ => self.numbers.pop_front(),
            };
        }
        self.numbers.push_back(next);
        Ok(())
    }

    fn newest(&self) -> u64 {
        *self.numbers.back().expect("there is one at least")
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir
            .join(format!("{}-{number:08}{EXTENSION}", self.name))
    }
}

/// Visits the records of [`Ring::open_all`], the newest first, for as long as `visit` returns true.
pub(super) fn read_backwards(
    files: &[File],
    mut visit: impl FnMut(&Record) -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    for file in files {
        let (mut end, _) = lengths(file)?;
        while end > 0 {
            let piece = &mut buffer[..READ_BYTES.min(end)];
            end -= piece.len();
            file.read_exact_at(piece, end as u64)?;
            let records = piece.as_chunks().0.iter().rev();
            if !records.filter_map(Record::from_bytes).all(|it| visit(&it)) {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The bytes of all whole records of a file, and those after them.
fn lengths(file: &File) -> io::Result<(usize, usize)> {
    let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    Ok((length - length % RECORD_BYTES, length % RECORD_BYTES))
}

fn is_missing(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}
