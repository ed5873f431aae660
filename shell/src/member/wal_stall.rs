//! Logs when the WAL stalls and when it recovers.

use metastore_core::state::published::Published;

use crate::metrics;

/// Logs and counts what has changed between two views.
pub(super) fn report(before: &Published, now: &Published) {
    if before.wal_stalled_for == now.wal_stalled_for {
        return;
    }
    metrics::WAL_STALL_SECONDS.set(now.wal_stalled_for.unwrap_or_default().as_secs_f64());
    match (before.wal_stalled_for, now.wal_stalled_for) {
        (None, Some(waited)) => {
            metrics::WAL_STALLS.inc();
            tracing::warn!(
                ?waited,
                "an fsync of the WAL is stalled; check the disk. Requests that would wait for it are rejected, and a \
                 leader transfers leadership if the other members are faster"
            );
        }
        (Some(waited), None) => tracing::info!(?waited, "the WAL is no longer stalled"),
        _ => {}
    }
}
