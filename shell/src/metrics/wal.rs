//! Records the batches that are written to the WAL, and summarizes them when the server stops.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use metastore_disk::wal_file::WrittenBatch;
use prometheus::core::Metric;

use super::{FSYNC_SECONDS, WAL_BATCH_RECORDS, WAL_BYTES};

/// A histogram does not keep its largest sample.
static FSYNC_MICROS_MAX: AtomicU64 = AtomicU64::new(0);

/// Adds a batch to the WAL metrics.
pub(crate) fn record_wal_batch(batch: WrittenBatch) {
    WAL_BATCH_RECORDS.observe(batch.records.into());
    WAL_BYTES.add(batch.bytes as i64);
    super::WAL_WRITE_SECONDS.observe(batch.write.as_secs_f64());
    if let Some(took) = batch.fsync {
        FSYNC_SECONDS.observe(took.as_secs_f64());
        FSYNC_MICROS_MAX.fetch_max(took.as_micros().try_into().unwrap_or(u64::MAX), Relaxed);
    }
}

/// Logs how much was written and how long the fsyncs took, which tells a slow disk from a slow server after the fact.
/// The maximum is exact. The quantiles are upper bounds, taken from the buckets of the histogram.
#[expect(
    clippy::cast_possible_truncation,
    reason = "the values are whole numbers far below 2^53"
)]
pub(crate) fn log_wal_summary() {
    let (metric, max) = (FSYNC_SECONDS.metric(), FSYNC_MICROS_MAX.load(Relaxed));
    let fsyncs = metric.get_histogram();
    let quantile = |per_mille: u64| {
        let rank = (fsyncs.get_sample_count() * per_mille).div_ceil(1000);
        let mut buckets = fsyncs.get_bucket().iter();
        let bucket = buckets.find(|it| it.cumulative_count() >= rank);
        bucket.map_or(max, |it| max.min((it.upper_bound() * 1e6).round() as u64))
    };
    tracing::info!(
        batches = WAL_BATCH_RECORDS.get_sample_count(),
        records = WAL_BATCH_RECORDS.get_sample_sum() as u64,
        bytes = WAL_BYTES.get(),
        sync_p50_us = quantile(500),
        sync_p99_us = quantile(990),
        sync_p999_us = quantile(999),
        sync_max_us = max,
        "closed the WAL"
    );
}
