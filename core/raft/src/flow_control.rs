//! Flow control that follows the delay and the bandwidth of a link.

use std::time::Duration;

/// The minimum covers between one and two times this many samples.
const PERIOD_SAMPLES: u32 = 50;

/// Below this round trip, latency comes from disks and processors, and a larger window would only make queues longer.
pub const DISTANT: Duration = Duration::from_millis(4);

/// Estimates the round-trip time of a link. Both estimates are zero before the first sample.
#[derive(Debug, Clone, Copy, Default)]
pub struct RoundTrip {
    /// The minimum of the previous and of the current period.
    minima: [Option<Duration>; 2],
    samples: u32,
    high: Duration,
}

impl RoundTrip {
    /// Adds a measurement.
    pub fn add(&mut self, sample: Duration) {
        self.samples = (self.samples + 1) % PERIOD_SAMPLES;
        self.minima = match self.minima {
            [_, current] if self.samples == 0 => [current, Some(sample)],
            [previous, current] => [previous, Some(current.map_or(sample, |it| it.min(sample)))],
        };
        self.high = sample.max((self.high * 7 + sample) / 8);
    }

    /// The round trip without queues.
    pub fn min(&self) -> Duration {
        self.minima.into_iter().flatten().min().unwrap_or_default()
    }

    /// The round trip with the current queues, for timeouts. It rises at once and falls gradually.
    pub fn high(&self) -> Duration {
        self.high
    }
}

/// How much may be in flight, in any unit. It is based on delay, like TCP Vegas: it doubles in each round trip in which it is
/// used and no queue builds up, and halves in each one with a queue.
#[derive(Debug, Clone, Copy)]
pub struct Window {
    size: usize,
    min: usize,
    max: usize,
}

impl Window {
    /// A window that begins at `min`, which must suit a local network.
    pub fn new(min: usize, max: usize) -> Self {
        Self {
            size: min,
            min,
            max,
        }
    }

    /// The current limit.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Raises the limit to `size`, as far as the maximum allows.
    pub(super) fn grow_to(&mut self, size: usize) {
        self.size = size.clamp(self.size, self.max);
    }

    /// Records that `amount` was acknowledged after `latency`, of which the distance explains `round_trip`. `in_flight`
    /// includes `amount`.
    pub fn acknowledge(
        &mut self,
        amount: usize,
        in_flight: usize,
        latency: Duration,
        round_trip: Duration,
    ) {
        if round_trip < DISTANT || latency > 2 * round_trip {
            self.size = self.size.saturating_sub(amount.div_ceil(2)).max(self.min);
        } else if 4 * in_flight >= self.size {
            self.size = (self.size + amount).min(self.max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The window after many round trips of a link that carries `capacity` in each, for a sender that has `demand`.
    fn settled(round_trip_ms: u64, capacity: usize, demand: usize) -> usize {
        let (mut window, round_trip) =
            (Window::new(10, 1000), Duration::from_millis(round_trip_ms));
        for _ in 0..10_000 {
            let in_flight = window.size().min(demand);
            let queued = u32::try_from(in_flight.div_ceil(capacity)).expect("it is small");
            window.acknowledge(1, in_flight, round_trip * queued, round_trip);
        }
        window.size()
    }

    #[test]
    fn a_window_grows_only_with_distance_bandwidth_and_demand() {
        assert_eq!(settled(80, 5000, 5000), 1000);
        assert!((100..=201).contains(&settled(80, 100, 5000)));
        assert_eq!(
            [
                settled(1, 5000, 5000),
                settled(80, 2, 5000),
                settled(80, 5000, 2)
            ],
            [10; 3]
        );
    }

    #[test]
    fn the_estimates_follow_a_link_that_becomes_slower() {
        let (mut estimate, [fast, slow]) =
            (RoundTrip::default(), [1, 80].map(Duration::from_millis));
        estimate.add(fast);
        estimate.add(slow);
        assert_eq!((estimate.min(), estimate.high()), (fast, slow));
        (0..2 * PERIOD_SAMPLES).for_each(|_| estimate.add(slow));
        assert_eq!(estimate.min(), slow);
    }
}
