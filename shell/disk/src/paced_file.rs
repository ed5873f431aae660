//! Writes large files in slices so that fsyncs of the WAL stay fast. Each slice is fsynced and may be followed by a
//! pause.
//!
//! The design follows a coarse measurement on ext4 (virtio disk, two cores that were also compiling), in which one
//! thread wrote 300 MiB while another repeatedly wrote and fsynced 4 KiB. Without slices, the slowest small fdatasync
//! took 63–170 ms, because it waits until all dirty pages are flushed. With an fsync after every 8 MiB, the slowest
//! took 28–41 ms and the median 0.9–4 ms; `sync_file_range` did no better. In the only run with little other load,
//! slices of 1 MiB gave a median of 0.6 ms. Pausing for as long as each slice took gave a median of 0.28 ms and a 99th
//! percentile of 1.4 ms, and the whole file took 0.9 s.

use std::io;
use std::ops::Deref;
use std::thread;
use std::time::{Duration, Instant};

use crate::files::Files;

/// A file that is written at a given [`Pace`]. `R` is a reference to the file system.
pub struct PacedFile<F: Files, R> {
    files: R,
    file: F::File,
    pace: Pace,
    written: u64,
    unsynced: usize,
    slice_began: Instant,
}

/// How a large file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Fsync after each slice, then pause for as long as the slice took.
    SlicesWithPauses,
    /// Fsync after each slice without pausing. For files that someone is waiting for while the WAL is in use.
    Slices,
    /// Fsync once at the end. For files that someone is waiting for while the WAL is not in use.
    OneSync,
    /// Never fsync. For `--unsafe-no-fsync`.
    Unsynced,
}

impl<F: Files, R: Deref<Target = F>> PacedFile<F, R> {
    /// Starts writing at the beginning of an empty file.
    pub fn new(files: R, file: F::File, pace: Pace) -> Self {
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

    /// Fsyncs the last slice, and returns the file and its size in bytes.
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
