//! Tells operators when the log is stalled, and when it is synced again.

use metastore_core::state::published::Published;

use crate::metrics;

/// Logs and counts what has changed between two views.
pub(super) fn report(before: &Published, now: &Published) {
    if before.log_stalled_for == now.log_stalled_for {
        return;
    }
    metrics::WAL_STALL_SECONDS.set(now.log_stalled_for.unwrap_or_default().as_secs_f64());
    match (before.log_stalled_for, now.log_stalled_for) {
        (None, Some(waited)) => {
            metrics::WAL_STALLS.inc();
            tracing::warn!(
                ?waited,
                "the disk does not sync the log; a leader hands over if the others are faster, and requests that would \
                 wait for the disk are refused"
            );
        }
        (Some(waited), None) => tracing::info!(?waited, "the disk syncs the log again"),
        _ => {}
    }
}
