//! The clock of a member's process. Each process has a different start time, and its clock runs slightly fast or slow.

use std::cell::Cell;
use std::time::Duration;

use crate::runner::rng::Rng;

/// The clock of one process. The member receives its time from this clock, and expresses its timeouts in it.
#[derive(Debug)]
pub(crate) struct Clock {
    offset_nanos: i128,
    /// The drift in parts per million. Positive if the clock runs fast.
    rate_ppm: i128,
    /// Since when it is stopped, and for how long it was stopped before.
    stands_since: Cell<Option<Duration>>,
    stood: Cell<Duration>,
}

impl Clock {
    /// Creates the clock of a new process, with a drift of at most `rate_ppm_max` parts per million.
    pub(crate) fn draw(rng: &mut Rng, rate_ppm_max: u64) -> Self {
        let most = [0, rate_ppm_max / 20, rate_ppm_max][rng.index(3)];
        Self {
            offset_nanos: i128::from(rng.between(0, 3_600_000_000_000)),
            rate_ppm: i128::from(rng.between(0, 2 * most)) - i128::from(most),
            stands_since: Cell::new(None),
            stood: Cell::new(Duration::ZERO),
        }
    }

    /// Stops the clock.
    pub(crate) fn suspend(&self, world: Duration) {
        let since = self.stands_since.get().unwrap_or(world);
        self.stands_since.set(Some(since));
    }

    /// Restarts the clock from the reading at which it stopped.
    pub(crate) fn resume(&self, world: Duration) {
        if let Some(since) = self.stands_since.take() {
            self.stood
                .set(self.stood.get() + world.saturating_sub(since));
        }
    }

    /// The clock's reading at the virtual time `world`.
    pub(crate) fn at(&self, world: Duration) -> Duration {
        let world = self.stands_since.get().unwrap_or(world).min(world);
        self.shown(world.saturating_sub(self.stood.get()))
    }

    fn shown(&self, run: Duration) -> Duration {
        let run = i128::try_from(run.as_nanos()).unwrap_or(0);
        from_nanos(self.offset_nanos + run + run * self.rate_ppm / MILLION)
    }

    /// The virtual time at which the clock reads at least `shown`, unless it is stopped before then.
    pub(crate) fn when(&self, shown: Duration) -> Duration {
        let shown_nanos = i128::try_from(shown.as_nanos()).unwrap_or(0);
        let left = (shown_nanos - self.offset_nanos).max(0);
        let mut run = from_nanos(left * MILLION / (MILLION + self.rate_ppm));
        while self.shown(run) < shown {
            run += Duration::from_nanos(1);
        }
        run + self.stood.get()
    }
}

fn from_nanos(nanos: i128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

const MILLION: i128 = 1_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_timeout_fires_before_the_clock_shows_its_time() {
        let mut rng = Rng::new(1, "clocks");
        for _ in 0..1000 {
            let clock = Clock::draw(&mut rng, 100_000);
            let world = Duration::from_nanos(rng.between(0, 1 << 40));
            let timeout = clock.at(world) + Duration::from_nanos(rng.between(0, 1 << 33));
            let fires_at = clock.when(timeout);
            assert!(
                clock.at(fires_at) >= timeout && fires_at >= world,
                "{clock:?}"
            );
            let early = fires_at.saturating_sub(Duration::from_nanos(2));
            assert!(clock.at(early) < timeout || early < world, "{clock:?}");
        }
    }

    #[test]
    fn a_suspended_clock_resumes_where_it_stopped() {
        let mut rng = Rng::new(2, "clocks");
        let clock = Clock::draw(&mut rng, 2000);
        let second = Duration::from_secs;
        let before = clock.at(second(10));
        clock.suspend(second(10));
        assert_eq!(clock.at(second(14)), before);
        clock.resume(second(15));
        assert_eq!(clock.at(second(15)), before);
        let timeout = before + Duration::from_millis(500);
        let fires_at = clock.when(timeout);
        assert!(
            clock.at(fires_at) >= timeout && fires_at > second(15),
            "{clock:?}"
        );
        assert!(fires_at < second(16), "{clock:?}");
    }
}
