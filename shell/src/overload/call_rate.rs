//! Measures how many calls a connection makes. Only the reader looks at the clock.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD_MIN: Duration = Duration::from_millis(500);

pub(crate) struct CallRate {
    calls: AtomicU64,
    /// When the count began, and the rate before that.
    period: Mutex<(Instant, Option<u64>)>,
}

impl CallRate {
    pub(super) fn new() -> Self {
        Self {
            calls: AtomicU64::new(0),
            period: Mutex::new((Instant::now(), None)),
        }
    }

    pub(crate) fn count(&self) {
        self.calls.fetch_add(1, Relaxed);
    }

    /// The mean rate since the previous measurement, which is repeated if it is recent. A connection that is younger than
    /// `PERIOD_MIN` reports its calls so far, divided by that period.
    pub(crate) fn per_second(&self) -> u64 {
        let mut period = self.period.lock();
        let elapsed = period.0.elapsed();
        let millis = elapsed.max(PERIOD_MIN).as_millis();
        let rate = |calls: u64| calls * 1000 / millis.try_into().unwrap_or(u64::MAX);
        if elapsed >= PERIOD_MIN {
            *period = (Instant::now(), Some(rate(self.calls.swap(0, Relaxed))));
        }
        period.1.unwrap_or_else(|| rate(self.calls.load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::CallRate;

    #[test]
    fn a_new_connection_that_is_busy_does_not_look_idle() {
        let rate = CallRate::new();
        (0..300).for_each(|_| rate.count());
        assert!((1..=600).contains(&rate.per_second()));
    }
}
