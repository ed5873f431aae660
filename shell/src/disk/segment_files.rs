//! The files of the log's segments: their names, the spare that is prepared in advance, and the removal of old ones.

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::files::Files;
use super::paced_file::{Pace, PacedFile};
use crate::background;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use crate::sync::thread::JoinHandle;

/// Prepares spare segments and removes old ones, in the background or on demand.
pub(super) struct SegmentFiles<F: Files> {
    files: Arc<F>,
    dir: PathBuf,
    segment_bytes: u64,
    sync: bool,
    background: Option<SegmentThread<F>>,
    /// The segments to remove if there is no background thread.
    removal: Removal,
}

/// A prepared file. It is full of zeros, and has the name of the spare.
pub(super) struct Spare<F: Files> {
    pub(super) file: F::File,
    pub(super) bytes: u64,
}

struct SegmentThread<F: Files> {
    /// `None` only while it is being dropped.
    requests: Option<Sender<SegmentRequest>>,
    spares: Receiver<io::Result<Spare<F>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

enum SegmentRequest {
    Prepare,
    Remove(Vec<PathBuf>),
}

impl<F: Files> SegmentFiles<F> {
    pub(super) fn new(
        files: Arc<F>,
        dir: PathBuf,
        segment_bytes: u64,
        sync: bool,
    ) -> SegmentFiles<F> {
        SegmentFiles {
            files,
            dir,
            segment_bytes,
            sync,
            background: None,
            removal: Removal::default(),
        }
    }

    /// Starts the background thread, which prepares a spare first. Call it after the files of the log are opened.
    pub(super) fn prepare_ahead(&mut self) -> io::Result<()> {
        let (requests, received) = channel();
        let (prepared, spares) = channel();
        let (files, dir, bytes) = (
            Arc::clone(&self.files),
            self.dir.clone(),
            self.segment_bytes,
        );
        let pace = if self.sync {
            Pace::SlicesWithPauses
        } else {
            Pace::Unsynced
        };
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        let thread = background::spawn("wal-segments", move || {
            let mut removal = Removal::default();
            for request in received {
                match request {
                    SegmentRequest::Prepare => {
                        // An error means that the log is closed.
                        let _ = prepared.send(prepare(&*files, &dir, bytes, pace, &stopping));
                    }
                    SegmentRequest::Remove(paths) => removal.remove(&*files, &dir, paths),
                }
            }
        })?;
        self.background = Some(SegmentThread {
            requests: Some(requests),
            spares,
            stop,
            thread: Some(thread),
        });
        self.next();
        Ok(())
    }

    /// Prepares a spare of `bytes` on this thread.
    pub(super) fn prepare_now(&self, bytes: u64) -> io::Result<Spare<F>> {
        let pace = if self.sync {
            Pace::OneSync
        } else {
            Pace::Unsynced
        };
        prepare(
            &*self.files,
            &self.dir,
            bytes,
            pace,
            &AtomicBool::new(false),
        )
    }

    /// Takes the spare if it is ready, or waits for it if `must` is set. Call `next` after it has its own name.
    pub(super) fn take(&self, must: bool) -> io::Result<Option<Spare<F>>> {
        let Some(background) = &self.background else {
            return self.prepare_now(self.segment_bytes).map(Some);
        };
        let timeout = if must { SPARE_TIMEOUT } else { Duration::ZERO };
        match background.spares.recv_timeout(timeout) {
            Ok(Ok(spare)) => Ok(Some(spare)),
            // It may have failed long ago because the disk was full, so it is tried again.
            Ok(Err(_)) => self.prepare_now(self.segment_bytes).map(Some),
            Err(RecvTimeoutError::Timeout) if !must => Ok(None),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "no spare segment was prepared in time",
            )),
        }
    }

    /// The last spare is in use, so the next one is prepared.
    pub(super) fn next(&self) {
        if let Some(background) = &self.background {
            background.send(SegmentRequest::Prepare);
        }
    }

    /// Removes segments, oldest first.
    pub(super) fn remove(&mut self, paths: Vec<PathBuf>) {
        match &self.background {
            Some(background) => background.send(SegmentRequest::Remove(paths)),
            None => self.removal.remove(&*self.files, &self.dir, paths),
        }
    }
}

impl<F: Files> SegmentThread<F> {
    fn send(&self, request: SegmentRequest) {
        let requests = self.requests.as_ref().expect("only drop takes the sender");
        // If the thread has ended, the next `take` returns an error.
        let _ = requests.send(request);
    }
}

impl<F: Files> Drop for SegmentThread<F> {
    /// Waits for the thread, so that it does not write to the directory when this process opens the log again.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A panic is printed already, and another one here would hide it.
            let _ = thread.join();
        }
    }
}

/// The path of a segment. The names sort like the numbers.
pub(super) fn segment_path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:016x}.{EXTENSION}"))
}

/// The numbers of the segments in the directory, ascending. Files with other names are ignored.
pub(super) fn list_segments(dir: &Path) -> io::Result<Vec<u64>> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let Some(stem) = name
            .to_str()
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

/// Removes a spare of an earlier process.
pub(super) fn remove_spare<F: Files>(files: &F, dir: &Path) -> io::Result<()> {
    match files.remove(&dir.join(SPARE_NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Prepares a spare. The zeros are really written: in a range that is only allocated, the first fdatasync after each
/// write would change the metadata of the file, which costs another journal commit.
fn prepare<F: Files>(
    files: &F,
    dir: &Path,
    bytes: u64,
    pace: Pace,
    stop: &AtomicBool,
) -> io::Result<Spare<F>> {
    let path = dir.join(SPARE_NAME);
    let filled = files.open(&path, true).and_then(|file| {
        let mut paced = PacedFile::new(files, file, pace);
        let mut left = bytes;
        while left > 0 {
            if stop.load(Ordering::Relaxed) {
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
        Ok((file, bytes)) => Ok(Spare { file, bytes }),
        Err(error) => {
            // This frees the space. The error to return is the first one.
            let _ = files.remove(&path);
            Err(error)
        }
    }
}

/// Segments to remove, oldest first. Each removal is durable before the next one begins, because a log with a missing
/// segment in the middle is an error. So a segment that cannot be removed blocks all that follow. It is tried again
/// with the next segments.
#[derive(Default)]
struct Removal {
    waiting: VecDeque<PathBuf>,
}

impl Removal {
    fn remove<F: Files>(&mut self, files: &F, dir: &Path, paths: Vec<PathBuf>) {
        self.waiting.extend(paths);
        while let Some(path) = self.waiting.front() {
            // A missing file was removed by an attempt that failed afterwards.
            let removed = match files.remove(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => files.sync_dir(dir),
            };
            if let Err(error) = removed {
                tracing::warn!(path = %path.display(), %error, waiting = self.waiting.len(),
                    "cannot remove a log segment; it is tried again with the next");
                return;
            }
            self.waiting.pop_front();
        }
    }
}

const EXTENSION: &str = "wal";
pub(super) const SPARE_NAME: &str = "spare.tmp";
/// A spare is written with pauses, so a slow disk may take seconds. A disk that takes minutes has stopped.
const SPARE_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
