//! Starts low-priority threads, which yield the CPU to the threads that serve clients, and threads for work
//! that may hang.

use std::io;
use std::time::Duration;

use crate::sync::thread::{self, JoinHandle};

/// What a background thread adds to the niceness of the process. It gets about a tenth of the processor time of a
/// thread that serves clients, and all of a processor that has nothing else to do.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Starts a background thread with this name.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().name(name.into()).spawn(move || {
        // On Linux this affects the calling thread only.
        #[cfg(target_os = "linux")]
        if let Err(error) = rustix::process::nice(NICENESS) {
            tracing::debug!(%error, "cannot lower the priority of a background thread");
        }
        work()
    })
}

/// How long a start waits for something that the member can do without.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an exit waits for a log.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Does work that may hang on a thread of its own. Returns `None` if it has not ended in time; it then goes on.
pub(crate) fn within<T: Send + 'static>(
    time: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().name("optional".into());
    thread.spawn(move || drop(sender.send(work()))).ok()?;
    result.recv_timeout(time).ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::{NICENESS, spawn};

    #[test]
    fn a_background_thread_has_a_lower_priority_than_the_thread_that_starts_it() {
        let niceness = || rustix::process::nice(0).expect("the niceness can be read");
        let before = niceness();
        let background = spawn("nice", niceness).expect("a thread");
        let background = background.join().expect("no panic");
        assert_eq!(background, (before + NICENESS).min(19));
        assert_eq!(niceness(), before);
    }
}
