//! Counters of the log, for metrics and for the line that the server logs when it stops.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metastore_disk::wal_file::LogObserver;

use crate::metrics;

/// Counters that the log thread writes, and other threads read.
#[derive(Debug, Default)]
pub struct LogStats {
    batches: AtomicU64,
    records: AtomicU64,
    bytes: AtomicU64,
    sync: Histogram,
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Histogram {
    /// One more than the bounds: the last one counts durations above all of them.
    counts: [AtomicU64; BUCKET_BOUNDS_MICROS.len() + 1],
    sum_nanos: AtomicU64,
    max_nanos: AtomicU64,
}

impl LogStats {
    /// Written batches. Each has one write and one sync at most.
    pub fn batches(&self) -> u64 {
        self.batches.load(Ordering::Relaxed)
    }

    /// Written records.
    pub fn records(&self) -> u64 {
        self.records.load(Ordering::Relaxed)
    }

    /// Written bytes, with framing and padding, without the zeros of prepared segments.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The durations of the syncs.
    pub fn sync(&self) -> &Histogram {
        &self.sync
    }
}

impl LogObserver for LogStats {
    fn batch_written(&self, records: u32, bytes: usize, sync: Option<Duration>) {
        metrics::BATCH_RECORDS.observe(records.into());
        metrics::LOG_BYTES.add(bytes as i64);
        self.batches.fetch_add(1, Ordering::Relaxed);
        self.records
            .fetch_add(u64::from(records), Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Some(took) = sync {
            metrics::SYNC_SECONDS.observe(took.as_secs_f64());
            self.sync.observe(took);
        }
    }
}

impl Histogram {
    /// The number of durations at or below each of [`BUCKET_BOUNDS_MICROS`], then the number of all.
    pub fn cumulative(&self) -> [u64; BUCKET_BOUNDS_MICROS.len() + 1] {
        let mut sum = 0;
        std::array::from_fn(|bucket| {
            sum += self.counts[bucket].load(Ordering::Relaxed);
            sum
        })
    }

    /// The sum of all durations.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.sum_nanos.load(Ordering::Relaxed))
    }

    /// The longest duration, exactly; zero if there is none.
    pub fn max(&self) -> Duration {
        Duration::from_nanos(self.max_nanos.load(Ordering::Relaxed))
    }

    /// An upper bound of the quantile `per_mille` / 1000: the bound of a bucket, or the longest duration if that is
    /// less. Zero if there is no duration.
    pub fn quantile_bound(&self, per_mille: u32) -> Duration {
        assert!(per_mille <= 1000, "a part is no more than the whole");
        let cumulative = self.cumulative();
        let all = u128::from(cumulative[BUCKET_BOUNDS_MICROS.len()]);
        let wanted = (all * u128::from(per_mille)).div_ceil(1000);
        let bucket = cumulative.partition_point(|&count| u128::from(count) < wanted);
        BUCKET_BOUNDS_MICROS
            .get(bucket)
            .map_or(self.max(), |&bound| {
                Duration::from_micros(bound).min(self.max())
            })
    }

    fn observe(&self, took: Duration) {
        let bucket =
            BUCKET_BOUNDS_MICROS.partition_point(|&bound| Duration::from_micros(bound) < took);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
        self.max_nanos.fetch_max(nanos, Ordering::Relaxed);
    }
}

/// The bounds from a millisecond on are those of etcd's disk metrics, so that its alert rules work. A good disk is
/// faster, so there are three more bounds below them.
pub const BUCKET_BOUNDS_MICROS: [u64; 17] = [
    125, 250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000,
    1_024_000, 2_048_000, 4_096_000, 8_192_000,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_counts_in_the_first_bucket_whose_bound_it_does_not_exceed() {
        let histogram = Histogram::default();
        for micros in [125, 126, 9_000_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let cumulative = histogram.cumulative();
        assert_eq!(cumulative[..3], [1, 2, 2]);
        assert_eq!(cumulative[16..], [2, 3]);
        assert_eq!(histogram.sum(), Duration::from_micros(9_000_251));
    }
    #[test]
    fn a_quantile_is_bounded_by_its_bucket_and_by_the_longest_duration() {
        let histogram = Histogram::default();
        assert_eq!(histogram.quantile_bound(999), Duration::ZERO);
        for _ in 0..998 {
            histogram.observe(Duration::from_micros(200));
        }
        histogram.observe(Duration::from_micros(5_000));
        histogram.observe(Duration::from_micros(9_000_000));
        assert_eq!(histogram.quantile_bound(500), Duration::from_micros(250));
        assert_eq!(histogram.quantile_bound(998), Duration::from_micros(250));
        assert_eq!(histogram.quantile_bound(999), Duration::from_micros(8_000));
        assert_eq!(histogram.quantile_bound(1000), Duration::from_secs(9));
        assert_eq!(histogram.max(), Duration::from_secs(9));
    }

    #[test]
    fn no_quantile_exceeds_the_longest_duration() {
        let histogram = Histogram::default();
        histogram.observe(Duration::from_micros(300));
        assert_eq!(histogram.quantile_bound(990), Duration::from_micros(300));
    }
}
