//! Bounds the memory of request headers that are not finished yet. No call exists then, so no other budget counts them, and
//! their sender need not be a user.

use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::frames::Violation;

/// So many bytes are not counted. The limit on connections bounds them.
const FREE_BYTES: usize = 16 << 10;

/// What all connections together may hold beyond that, and for how long each may.
const BYTES_MAX: usize = 16 << 20;
const TIME_MAX: Duration = Duration::from_secs(10);

static HELD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The unfinished headers of one connection.
#[derive(Default)]
pub(super) struct RequestHead {
    /// The bytes of an HTTP/1 head so far. `None` while none is expected.
    pub(super) http1_bytes: Option<usize>,
    /// Its part of [`HELD_BYTES`].
    counted_bytes: usize,
    /// Set while that part is not 0.
    deadline: watch::Sender<Option<Instant>>,
}

impl RequestHead {
    /// Records that the connection now holds so many bytes.
    ///
    /// # Errors
    /// If that is more than before, and all connections together hold too much.
    pub(super) fn hold(&mut self, bytes: usize) -> io::Result<()> {
        let bytes = bytes.saturating_sub(FREE_BYTES);
        let before = std::mem::replace(&mut self.counted_bytes, bytes);
        if (before == 0) != (bytes == 0) {
            let deadline = (bytes > 0).then(|| Instant::now() + TIME_MAX);
            self.deadline.send_replace(deadline);
        }
        if bytes < before {
            HELD_BYTES.fetch_sub(before - bytes, Relaxed);
        } else if bytes > before && HELD_BYTES.fetch_add(bytes - before, Relaxed) > BYTES_MAX {
            return Err(io::Error::new(Violation::KIND, Violation::HeaderBudget));
        }
        Ok(())
    }

    /// Resolves when counted bytes have been held for too long.
    pub(super) fn timed_out(&self) -> impl Future<Output = ()> + use<> {
        let mut deadline = self.deadline.subscribe();
        async move {
            loop {
                let at = *deadline.borrow_and_update();
                let changed = match at {
                    Some(at) => timeout_at(at, deadline.changed()).await,
                    None => Ok(deadline.changed().await),
                };
                if !matches!(changed, Ok(Ok(()))) {
                    return;
                }
            }
        }
    }
}

impl Drop for RequestHead {
    fn drop(&mut self) {
        HELD_BYTES.fetch_sub(self.counted_bytes, Relaxed);
    }
}
