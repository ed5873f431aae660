//! What one connection holds, and where its calls wait for their turn.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};
use std::sync::{Arc, LazyLock};

use tokio::sync::Semaphore;

use super::budget::{Budgets, LoadLimits, Share};

/// The cost of the writes of one connection that are proposed or wait to be sent, in bytes. Others wait for their turn.
/// So the log never has a long queue from one connection, and nothing is executed for a client that does not read.
pub(super) const WRITE_WINDOW_BYTES: u32 = 1 << 20;

/// The most work of the reads in each class, in looks at keys. A read waits only for reads of its own class.
pub(crate) const READ_CLASSES: [u64; 4] = [1 << 15, 1 << 18, 1 << 21, u64::MAX];

/// A connection is closed if it reads no waiting response for so many request timeouts.
const STALL_TIMEOUTS: u32 = 4;

/// The reads of one class that run at a time. More would only take the processors from each other.
pub(crate) fn parallel_reads() -> usize {
    static PROCESSORS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    (*PROCESSORS / 2).max(2)
}

/// One connection's part of the budgets.
pub(crate) struct ConnectionLoad {
    pub(super) limits: LoadLimits,
    pub(super) calls: Share,
    pub(super) streams: Share,
    pub(super) request_bytes: Share,
    pub(super) response_bytes: Share,
    pub(super) write_window: Arc<Semaphore>,
    /// Long reads of each class that run or wait to be sent.
    pub(super) long_reads: [Arc<Semaphore>; READ_CLASSES.len()],
    /// Responses to unary calls that are not written completely.
    pub(super) unsent: AtomicUsize,
    /// How often a piece of those was written.
    pub(super) progress: AtomicU64,
    /// Pieces of any response since [`ConnectionLoad::take_written`].
    pub(super) written: AtomicU32,
}

impl ConnectionLoad {
    pub(crate) fn new(budgets: &Budgets) -> Arc<Self> {
        Arc::new(Self {
            limits: budgets.limits,
            calls: Share::of(&budgets.calls),
            streams: Share::of(&budgets.streams),
            request_bytes: Share::of(&budgets.request_bytes),
            response_bytes: Share::of(&budgets.response_bytes),
            write_window: Arc::new(Semaphore::new(WRITE_WINDOW_BYTES as usize)),
            long_reads: READ_CLASSES.map(|_| Arc::new(Semaphore::new(parallel_reads()))),
            unsent: AtomicUsize::new(0),
            progress: AtomicU64::new(0),
            written: AtomicU32::new(0),
        })
    }

    /// How many pieces of responses were written since the last call.
    pub(crate) fn take_written(&self) -> u32 {
        self.written.swap(0, Relaxed)
    }

    /// Returns when the client has stopped reading responses to unary calls. They would keep their part of the budgets,
    /// and records that were compacted, for as long as the connection lives. Streams may pause without a limit.
    pub(crate) async fn stalled(&self) {
        let (mut before, mut timeouts) = (None, 0);
        while timeouts < STALL_TIMEOUTS {
            tokio::time::sleep(self.limits.request_timeout).await;
            let now = (self.unsent.load(Relaxed) > 0).then(|| self.progress.load(Relaxed));
            timeouts = match now.is_some() && now == before {
                true => timeouts + 1,
                false => 0,
            };
            before = now;
        }
    }
}
