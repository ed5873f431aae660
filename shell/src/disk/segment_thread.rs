//! The thread that prepares the next WAL segment and removes old ones.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use metastore_disk::files::Files;
use metastore_disk::segment_files::{Background, SegmentRequest, SegmentWorker, Spare};

use crate::background;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::mpsc::{Receiver, Sender, channel};
use crate::sync::thread::JoinHandle;

/// A spare is written with pauses, so a slow disk may take seconds. A disk that takes minutes has stopped.
const SPARE_TIMEOUT: Duration = Duration::from_secs(120);

/// The running thread.
pub(crate) struct SegmentThread<F: Files> {
    /// `None` only while it is being dropped.
    requests: Option<Sender<SegmentRequest>>,
    spares: Receiver<io::Result<Spare<F>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<F: Files> SegmentThread<F> {
    pub(crate) fn spawn(mut worker: SegmentWorker<F>) -> io::Result<Self> {
        let (requests, received) = channel();
        let (prepared, spares) = channel();
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        let thread = background::spawn("wal-segments", move || {
            for request in received {
                match request {
                    SegmentRequest::Prepare(bytes, filling) => {
                        // An error means that the WAL is closed.
                        let _ = prepared.send(
                            worker.prepare(bytes, filling, || stopping.load(Ordering::Relaxed)),
                        );
                    }
                    SegmentRequest::Remove(paths) => worker.remove(paths),
                }
            }
        })?;
        Ok(Self {
            requests: Some(requests),
            spares,
            stop,
            thread: Some(thread),
        })
    }
}

impl<F: Files> Background<F> for SegmentThread<F> {
    fn send(&self, request: SegmentRequest) {
        let requests = self.requests.as_ref().expect("only drop takes the sender");
        // If the thread has ended, the WAL fails when it needs the next spare.
        let _ = requests.send(request);
    }

    fn take_spare(&self, waits: bool) -> Option<io::Result<Spare<F>>> {
        let timeout = if waits { SPARE_TIMEOUT } else { Duration::ZERO };
        self.spares.recv_timeout(timeout).ok()
    }
}

impl<F: Files> Drop for SegmentThread<F> {
    /// Waits for the thread, so that it does not write to the directory when this process opens the WAL again.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // A panic is printed already, and another one here would hide it.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::storage::wal::{Record, WalIdentity};
    use metastore_disk::files::RealFiles;
    use metastore_disk::wal_file::{Wal, WalOptions};

    use super::*;

    #[test]
    fn a_wal_gets_its_segments_from_the_thread_and_gives_them_back() {
        let (dir, files) = (tempfile::tempdir().unwrap(), Arc::new(RealFiles));
        let identity = WalIdentity {
            cluster_id: 7,
            member_id: 9,
            wal_id: 11,
        };
        let options = WalOptions {
            segment_bytes: 2048,
            ..WalOptions::default()
        };
        let mut wal = Wal::create(Arc::clone(&files), dir.path(), identity, options).unwrap();
        wal.start_background(SegmentThread::spawn).unwrap();
        for index in 0..40 {
            let payload = vec![1; 1000];
            wal.push(Record::Entry { index, payload }).unwrap();
            wal.commit().unwrap();
        }
        let all = wal.segment_count();
        wal.drop_covered(30);
        let left = wal.segment_count();
        assert!(all > 3 && left < all, "{left} of {all}");
        wal.close().unwrap();
        let (wal, contents) = Wal::open(files, dir.path(), identity, Some(30), options).unwrap();
        assert_eq!(contents.replayed.entries.len(), 9);
        assert!((left..=left + 2).contains(&wal.segment_count()));
        assert!(!dir.path().join("0000000000000001.wal").exists());
    }
}
