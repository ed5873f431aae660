//! Manages WAL segment files: names them, prepares a spare segment in advance, and removes old ones.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::files::Files;
use crate::paced_file::{Pace, PacedFile};
use crate::wal_error::WalError;
use crate::wal_file::WalOptions;

/// Runs the work of a [`SegmentWorker`] concurrently with WAL writes, in the order of the requests.
pub trait Background<F: Files>: Send {
    /// Requests work.
    fn send(&self, request: SegmentRequest);
    /// Takes the result of the last [`SegmentRequest::Prepare`], waiting for it if `waits` is set. Returns `None` if it
    /// is still not ready.
    fn take_spare(&self, waits: bool) -> Option<io::Result<Spare<F>>>;
}

/// A request to a [`SegmentWorker`].
#[derive(Debug)]
pub enum SegmentRequest {
    /// See [`SegmentWorker::prepare`].
    Prepare(u64, Filling),
    /// See [`SegmentWorker::remove`].
    Remove(Vec<PathBuf>),
}

/// How a spare gets its zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filling {
    /// They are written, which makes the fsync of a small batch several times faster.
    Written,
    /// The file is sparse. With large batches, writing every byte twice costs more than the faster fsyncs save.
    Sparse,
}

/// A zero-filled file that is ready to become the next segment.
pub struct Spare<F: Files> {
    pub(crate) file: F::File,
    pub(crate) bytes: u64,
    pub(crate) filling: Filling,
}

/// Prepares spares and removes old segments.
pub struct SegmentWorker<F: Files> {
    files: Arc<F>,
    dir: PathBuf,
    sync: bool,
    /// Segments to remove, oldest first.
    obsolete: VecDeque<PathBuf>,
}

impl<F: Files> SegmentWorker<F> {
    /// Prepares a spare of `bytes`, with pauses because the WAL is in use. Gives up as soon as `is_stopping` returns true.
    pub fn prepare(
        &self,
        bytes: u64,
        filling: Filling,
        is_stopping: impl Fn() -> bool,
    ) -> io::Result<Spare<F>> {
        if filling == Filling::Written {
            return self.fill(bytes, Pace::SlicesWithPauses, is_stopping);
        }
        let file = self.files.open(&self.dir.join(SPARE_NAME), true)?;
        // The length becomes durable with the head of the segment, before the file gets its name.
        self.files.write_at(&file, &[0], bytes - 1)?;
        Ok(Spare {
            file,
            bytes,
            filling,
        })
    }

    /// Removes segments, oldest first. Each removal is made durable before the next begins, because a gap in the WAL is
    /// an error at recovery. A segment that cannot be removed therefore blocks all later ones, and is retried by the
    /// next call.
    pub fn remove(&mut self, paths: Vec<PathBuf>) {
        self.obsolete.extend(paths);
        while let Some(path) = self.obsolete.front() {
            // A missing file was removed by an attempt that failed afterwards.
            let removed = match self.files.remove(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => self.files.sync_dir(&self.dir),
            };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, waiting = self.obsolete.len(),
                    "cannot remove a WAL segment; will retry when the next segment is removed");
                return;
            }
            self.obsolete.pop_front();
        }
    }

    /// The zeros are really written: in a range that is only allocated, the first fdatasync after each write would
    /// change the metadata of the file, which costs another journal commit.
    fn fill(&self, bytes: u64, pace: Pace, is_stopping: impl Fn() -> bool) -> io::Result<Spare<F>> {
        let pace = if self.sync { pace } else { Pace::Unsynced };
        let path = self.dir.join(SPARE_NAME);
        let filled = self.files.open(&path, true).and_then(|file| {
            let mut paced = PacedFile::new(&*self.files, file, pace);
            let mut left = bytes;
            while left > 0 {
                if is_stopping() {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                let step = left.min(ZEROS.len() as u64);
                paced.append(
                    &ZEROS[..usize::try_from(step).expect("no more than the zeros there are")],
                )?;
                left -= step;
            }
            paced.finish()
        });
        match filled {
            Ok((file, bytes)) => Ok(Spare {
                file,
                bytes,
                filling: Filling::Written,
            }),
            Err(error) => {
                // This frees the space. The error to return is the first one.
                let _ = self.files.remove(&path);
                Err(error)
            }
        }
    }
}

/// Provides a WAL with spare segments and removes its old ones, either in the background or on demand.
pub(crate) struct SegmentFiles<F: Files> {
    worker: SegmentWorker<F>,
    background: Option<Box<dyn Background<F>>>,
    /// The size of the first spare, and of each one that somebody waits for.
    bytes_min: u64,
}

impl<F: Files> SegmentFiles<F> {
    pub(crate) fn new(files: Arc<F>, dir: PathBuf, options: WalOptions) -> Self {
        let worker = SegmentWorker {
            files,
            dir,
            sync: options.sync,
            obsolete: VecDeque::new(),
        };
        Self {
            worker,
            background: None,
            bytes_min: options.spare_bytes(0),
        }
    }

    /// Moves the work to the background, starting with the preparation of a spare.
    pub(crate) fn start_background<B: Background<F> + 'static>(
        &mut self,
        start: impl FnOnce(SegmentWorker<F>) -> io::Result<B>,
    ) -> io::Result<()> {
        let worker = SegmentWorker {
            files: Arc::clone(&self.worker.files),
            dir: self.worker.dir.clone(),
            obsolete: std::mem::take(&mut self.worker.obsolete),
            ..self.worker
        };
        self.background = Some(Box::new(start(worker)?));
        self.next(self.bytes_min, Filling::Written);
        Ok(())
    }

    /// Prepares a spare of the smallest size on this thread.
    pub(crate) fn prepare_now(&self) -> io::Result<Spare<F>> {
        self.worker.fill(self.bytes_min, Pace::OneSync, || false)
    }

    /// Takes the spare if it is ready, or waits for it if `must` is set. Call `next` once the spare has been renamed.
    pub(crate) fn take(&self, must: bool) -> io::Result<Option<Spare<F>>> {
        match self.background.as_ref().map(|it| it.take_spare(must)) {
            Some(Some(Ok(spare))) => Ok(Some(spare)),
            // It may have failed long ago because the disk was full, so it is tried again.
            Some(Some(Err(_))) | None => self.prepare_now().map(Some),
            Some(None) if !must => Ok(None),
            Some(None) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "no spare segment was prepared in time",
            )),
        }
    }

    /// Lets the WAL stay in its segment if a rotation has found the spare or its directory gone. An exit would end what may be
    /// the last copy of the data, and the member notices the loss by itself.
    pub(crate) fn tolerate(&self, error: WalError) -> Result<(), WalError> {
        match &error {
            WalError::Io {
                action: WalError::PREPARE | WalError::NAME,
                source,
                ..
            } if source.kind() == io::ErrorKind::NotFound => {
                self.next(self.bytes_min, Filling::Sparse);
                Ok(())
            }
            _ => Err(error),
        }
    }

    /// Starts preparing the next spare.
    pub(crate) fn next(&self, bytes: u64, filling: Filling) {
        if let Some(background) = &self.background {
            background.send(SegmentRequest::Prepare(bytes, filling));
        }
    }

    /// Removes segments, oldest first.
    pub(crate) fn remove(&mut self, paths: Vec<PathBuf>) {
        match &self.background {
            Some(background) => background.send(SegmentRequest::Remove(paths)),
            None => self.worker.remove(paths),
        }
    }
}

/// The path of a segment. File names sort in the order of the segment numbers.
pub(crate) fn segment_path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:016x}.{EXTENSION}"))
}

/// The numbers of the segments in the directory, ascending. Files with other names are ignored.
pub(crate) fn list_segments(files: &impl Files, dir: &Path) -> io::Result<Vec<u64>> {
    let mut segments = Vec::new();
    for path in files.list(dir)? {
        let Some(stem) = path
            .file_name()
            .and_then(|name| name.to_str())
            .and_then(|name| name.strip_suffix(EXTENSION)?.strip_suffix('.'))
        else {
            continue;
        };
        match u64::from_str_radix(stem, 16) {
            Ok(segment) if stem.len() == 16 => segments.push(segment),
            _ => {}
        }
    }
    segments.sort_unstable();
    Ok(segments)
}

/// Removes a spare left by an earlier process.
pub(crate) fn remove_spare<F: Files>(files: &F, dir: &Path) -> io::Result<()> {
    match files.remove(&dir.join(SPARE_NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

const EXTENSION: &str = "wal";
pub(crate) const SPARE_NAME: &str = "spare.tmp";
pub(crate) static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
