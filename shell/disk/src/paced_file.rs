//! Writes large files in slices, so that the syncs of the log stay fast. Each slice is synced, and may be followed by a
//! pause.
//!
//! Measured on ext4 (virtio disk, two cores that were also compiling, so the numbers are coarse), with 300 MiB written
//! while another thread writes 4 KiB and syncs it. Without slices the slowest fdatasync of the log took 63–170 ms,
//! because it waits until all dirty pages are flushed. With a sync after every 8 MiB the slowest took 28–41 ms and the
//! median 0.9–4 ms; `sync_file_range` was the same. In the only run with little other load, slices of 1 MiB had a
//! median of 0.6 ms. With a pause as long as each slice, the median was 0.28 ms, the 99th percentile 1.4 ms, and the
//! whole file took 0.9 s.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crate::files::Files;

/// A file that is written at some pace.
pub struct PacedFile<'a, F: Files> {
    files: &'a F,
    file: F::File,
    pace: Pace,
    written: u64,
    unsynced: usize,
    slice_began: Instant,
}

/// How a large file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// A sync after each slice, then a pause as long as the slice took.
    SlicesWithPauses,
    /// A sync after each slice, without pauses: somebody waits for the file, and the log is in use.
    Slices,
    /// One sync at the end: somebody waits for the file, and the log is not in use.
    OneSync,
    /// No sync, for `--unsafe-no-fsync`.
    Unsynced,
}

impl<'a, F: Files> PacedFile<'a, F> {
    /// Writes an empty file from its beginning.
    pub fn new(files: &'a F, file: F::File, pace: Pace) -> PacedFile<'a, F> {
        PacedFile {
            files,
            file,
            pace,
            written: 0,
            unsynced: 0,
            slice_began: Instant::now(),
        }
    }

    /// Appends bytes of any length.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        for slice in bytes.chunks(SLICE_BYTES) {
            self.files.write_at(&self.file, slice, self.written)?;
            self.written += slice.len() as u64;
            self.unsynced += slice.len();
            let in_slices = matches!(self.pace, Pace::SlicesWithPauses | Pace::Slices);
            if in_slices && self.unsynced >= SLICE_BYTES {
                self.files.sync(&self.file)?;
                self.unsynced = 0;
                if self.pace == Pace::SlicesWithPauses {
                    thread::sleep(self.slice_began.elapsed().min(PAUSE_MAX));
                }
                self.slice_began = Instant::now();
            }
        }
        Ok(())
    }

    /// Syncs the last slice, and returns the file and its length.
    pub fn finish(self) -> io::Result<(F::File, u64)> {
        if self.pace != Pace::Unsynced {
            self.files.sync(&self.file)?;
        }
        Ok((self.file, self.written))
    }
}

const SLICE_BYTES: usize = 1 << 20;
/// A slow source of chunks must not make the pauses longer.
const PAUSE_MAX: Duration = Duration::from_millis(100);
