//! Runs expensive cryptography in the background, one job at a time and on less than half a processor.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::background;
use crate::overload::Overloaded;

/// Callers that may wait for their turn.
const WAITING_MAX: usize = 256;
/// A job and the pause after it take this many times the processor time of the job.
const TIME_FACTOR: f64 = 2.1;

pub(super) struct Worker {
    name: &'static str,
    waiting: Semaphore,
    turn: Arc<Mutex<()>>,
}

impl Worker {
    pub(super) fn new(name: &'static str) -> Self {
        Self {
            name,
            waiting: Semaphore::new(WAITING_MAX),
            turn: Arc::default(),
        }
    }

    /// Runs a job after those that came before. A caller that leaves before its turn costs nothing.
    ///
    /// # Errors
    /// If too many wait, or the job has not begun at the deadline.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Overloaded> {
        let _waiting = self.waiting.try_acquire().map_err(|_| Overloaded)?;
        let turn = timeout_at(deadline, Arc::clone(&self.turn).lock_owned())
            .await
            .map_err(|_| Overloaded)?;
        let (done, result) = oneshot::channel();
        let spawned = background::spawn(self.name, move || {
            let began = Instant::now();
            // The caller may have left.
            let _ = done.send(job());
            let used =
                Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
            thread::sleep(used.mul_f64(TIME_FACTOR).saturating_sub(began.elapsed()));
            drop(turn);
        });
        spawned.map_err(|_| Overloaded)?;
        result.await.map_err(|_| Overloaded)
    }
}
