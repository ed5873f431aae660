//! Runs expensive cryptography on another thread, one job at a time and using less than half a CPU.
//!
//! Other clients are protected by a pause after each job. The thread keeps the normal priority because a client is
//! waiting for it: at a lower priority, logins would time out on a busy machine.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::overload::Overloaded;

/// Callers that may wait for their turn.
const WAITING_MAX: usize = 256;
/// A job and the pause after it take this many times the CPU time of the job.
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

    /// Runs a job after all earlier ones. The job is skipped if its caller has gone before it starts.
    ///
    /// # Errors
    /// Fails if too many jobs are waiting, or if the job has not started by the deadline.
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
        let spawned = thread::Builder::new()
            .name(self.name.into())
            .spawn(move || {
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_has_the_priority_of_the_threads_that_serve_clients() {
        let niceness = || rustix::process::nice(0).expect("the niceness can be read");
        let deadline = Instant::now() + Duration::from_secs(60);
        let of_job = Worker::new("test").run(deadline, niceness).await;
        assert_eq!(of_job, Ok(niceness()));
    }
}
