//! Measures how many calls a connection makes. Only the reader looks at the clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD_MIN: Duration = Duration::from_millis(500);

pub(crate) struct CallRate {
    calls: AtomicU64,
    /// When the count began, and the rate before that.
    period: Mutex<(Instant, u64)>,
}

impl CallRate {
    pub(super) fn new() -> Self {
        Self {
            calls: AtomicU64::new(0),
            period: Mutex::new((Instant::now(), 0)),
        }
    }

    pub(crate) fn count(&self) {
        self.calls.fetch_add(1, Relaxed);
    }

    /// The mean rate since the previous measurement, which is repeated if it is recent.
    pub(crate) fn per_second(&self) -> u64 {
        let mut period = self.period.lock();
        let elapsed = period.0.elapsed();
        if elapsed >= PERIOD_MIN {
            let millis = elapsed.as_millis().try_into().unwrap_or(u64::MAX);
            *period = (Instant::now(), self.calls.swap(0, Relaxed) * 1000 / millis);
        }
        period.1
    }
}
