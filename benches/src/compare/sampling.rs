//! Samples a server's use of resources while a suite works with it.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

/// Runs `work`, and meanwhile calls `sample` on another thread after each `pause`.
pub(super) fn sample_during<T>(
    pause: Duration,
    mut sample: impl FnMut() + Send,
    work: impl FnOnce() -> T,
) -> T {
    thread::scope(|scope| {
        // Dropping the sender ends the sampler, also if `work` panics.
        let (_working, done) = channel::<()>();
        scope.spawn(move || {
            while done.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                sample();
            }
        });
        work()
    })
}
