//! A temporary file for data whose size somebody else has chosen.

use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use indicatif::BinaryBytes;

use super::progress::check_signals;

/// An unnamed file that takes at most half of the free space. Each step of a restore makes another copy of the data, so
/// more would be of no use, and a member on the same disk keeps running.
pub(crate) struct Scratch {
    file: BufWriter<File>,
    folder: PathBuf,
    bytes: u64,
    bytes_max: u64,
}

impl Scratch {
    pub(crate) fn new(folder: &Path) -> Result<Self> {
        let file = super::temporary_file(folder)
            .with_context(|| format!("cannot write in {}", folder.display()))?;
        // Some file systems report no size.
        let disk = rustix::fs::fstatvfs(&file)
            .ok()
            .filter(|it| it.f_blocks > 0);
        Ok(Self {
            file: BufWriter::with_capacity(256 << 10, file),
            folder: folder.into(),
            bytes: 0,
            bytes_max: disk.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize) / 2),
        })
    }

    /// Fails unless there is space for this many more bytes.
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        match self.bytes.saturating_add(bytes) {
            needed if needed <= self.bytes_max => Ok(()),
            needed => Err(io::Error::other(format!(
                "it has at least {}, which is more than half of the free space in {}; free some space, or use another disk",
                BinaryBytes(needed),
                self.folder.display()
            ))),
        }
    }

    /// Returns the file, positioned at its start.
    pub(crate) fn finish(self) -> io::Result<File> {
        let mut file = self.file.into_inner()?;
        file.rewind().map(|()| file)
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_signals()?;
        self.check_space(bytes.len() as u64)?;
        self.file
            .write(bytes)
            .inspect(|count| self.bytes += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
