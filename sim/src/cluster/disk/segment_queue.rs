//! The work of the server's `wal-segments` thread, which runs here only when the simulator triggers it.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use metastore_disk::segment_files::{Background, SegmentRequest, SegmentWorker, Spare};

use super::files::SimulatedFiles;

/// The queue of segment requests. The WAL and its disk each hold a clone.
#[derive(Clone)]
pub(super) struct SegmentQueue(Arc<Mutex<State>>);

struct State {
    worker: SegmentWorker<SimulatedFiles>,
    requests: VecDeque<SegmentRequest>,
    spare: Option<io::Result<Spare<SimulatedFiles>>>,
    has_waited: bool,
}

impl SegmentQueue {
    pub(super) fn new(worker: SegmentWorker<SimulatedFiles>) -> Self {
        Self(Arc::new(Mutex::new(State {
            worker,
            requests: VecDeque::new(),
            spare: None,
            has_waited: false,
        })))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state().requests.is_empty()
    }

    /// Whether the WAL has waited for a spare segment since the last call.
    pub(super) fn take_has_waited(&self) -> bool {
        std::mem::take(&mut self.state().has_waited)
    }

    /// Executes all requests.
    pub(super) fn work(&self) {
        let state = &mut *self.state();
        for request in state.requests.drain(..) {
            match request {
                SegmentRequest::Prepare(bytes, filling) => {
                    state.spare = Some(state.worker.prepare(bytes, filling, || false))
                }
                SegmentRequest::Remove(paths) => state.worker.remove(paths),
            }
        }
    }

    /// Executes some of the requests and drops the rest. The WAL gets no spare segment from them.
    pub(super) fn interrupt(&self, files: &SimulatedFiles) {
        let ready = self.state().spare.take();
        files.interrupt(|| self.work());
        self.state().spare = ready;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic ends the run")
    }
}

impl Background<SimulatedFiles> for SegmentQueue {
    fn send(&self, request: SegmentRequest) {
        self.state().requests.push_back(request);
    }

    fn take_spare(&self, waits: bool) -> Option<io::Result<Spare<SimulatedFiles>>> {
        if waits {
            self.state().has_waited = true;
            self.work();
        }
        self.state().spare.take()
    }
}
