//! Latency histograms.

use std::time::Duration;

/// A histogram of durations up to 18 minutes, with a relative error of at most 1/128. Longer ones count as the longest.
pub(crate) struct Histogram {
    ns: hdrhistogram::Histogram<u64>,
    max_ns: u64,
}

impl Histogram {
    pub(crate) fn new() -> Self {
        let ns = hdrhistogram::Histogram::new_with_bounds(1, NS_MAX, SIGNIFICANT_DIGITS);
        Self {
            ns: ns.expect("the bounds are valid"),
            max_ns: 0,
        }
    }

    pub(crate) fn record(&mut self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.ns.saturating_record(ns);
        self.max_ns = self.max_ns.max(ns.min(NS_MAX));
    }

    pub(crate) fn count(&self) -> u64 {
        self.ns.len()
    }

    /// The longest duration, exactly.
    pub(crate) fn max(&self) -> Duration {
        Duration::from_nanos(self.max_ns)
    }

    /// The smallest duration that at least the share `quantile` (0 to 1) of all does not exceed. Zero when empty.
    pub(crate) fn quantile(&self, quantile: f64) -> Duration {
        assert!(
            (0.0..=1.0).contains(&quantile),
            "a quantile is a share of the whole"
        );
        // For 0 the library returns the lower end of a bucket, for everything above it the upper end.
        let ns = self.ns.value_at_quantile(quantile.max(f64::MIN_POSITIVE));
        Duration::from_nanos(ns.min(self.max_ns))
    }
}

const SIGNIFICANT_DIGITS: u8 = 2;
const NS_MAX: u64 = (1 << 40) - 1;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt as _, SeedableRng as _};

    use super::{Histogram, NS_MAX};

    fn exact(sorted: &[u64], quantile: f64) -> u64 {
        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss
        )]
        let rank = (sorted.len() as f64 * quantile).ceil() as usize;
        sorted[rank.max(1) - 1]
    }

    #[test]
    fn quantiles_agree_with_an_exact_sort_within_one_bucket() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(7);
        let mut histogram = Histogram::new();
        // Durations of every magnitude, from nanoseconds to minutes.
        let mut all: Vec<u64> = (0..100_000)
            .map(|_| rng.random::<u64>() >> rng.random_range(24..64))
            .collect();
        for ns in &all {
            histogram.record(Duration::from_nanos(*ns));
        }
        all.sort_unstable();
        for quantile in [0.0, 0.1, 0.5, 0.9, 0.99, 0.999, 1.0] {
            let (measured, truth) = (histogram.quantile(quantile), exact(&all, quantile));
            let measured = u64::try_from(measured.as_nanos()).expect("fits, as all values do");
            assert!(
                measured >= truth,
                "quantile {quantile}: {measured} is below {truth}"
            );
            assert!(
                measured - truth <= truth / 128,
                "quantile {quantile}: {measured} is not near {truth}"
            );
        }
        assert_eq!(histogram.count(), 100_000);
        assert_eq!(u128::from(all[99_999]), histogram.max().as_nanos());
    }

    #[test]
    fn an_empty_histogram_returns_zero() {
        assert_eq!(Histogram::new().quantile(0.99), Duration::ZERO);
    }

    #[test]
    fn durations_beyond_the_range_count_as_the_longest() {
        let mut histogram = Histogram::new();
        histogram.record(Duration::from_secs(100_000));
        assert_eq!(histogram.quantile(0.5), Duration::from_nanos(NS_MAX));
    }
}
