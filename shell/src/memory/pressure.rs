//! Compares the anonymous memory of this process with its limit.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use metastore_allocator::{process_status, release_free_memory};
use metastore_core::config::MemoryPressure;

/// The limit is one of the whole process.
static LIMIT_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);

/// The memory is checked again before it could have reached the first threshold at this rate.
const GROWTH_BYTES_PER_MS: u64 = 400 << 10;

/// The shortest time between two checks. Holders of old views look as often whether they must end.
pub(crate) const INTERVAL: Duration = Duration::from_millis(50);
const INTERVAL_MAX: Duration = Duration::from_secs(2);

pub(super) fn set_limit(bytes: u64) {
    LIMIT_BYTES.store(bytes, Relaxed);
}

/// Whether more than half of the limit is used, so that there is no room for the waste of huge pages.
pub(crate) fn is_half_used() -> bool {
    used_bytes() > LIMIT_BYTES.load(Relaxed) / 2
}

/// Calls `report` with each change. Runs until the server stops.
pub(crate) async fn monitor(report: impl Fn(MemoryPressure)) {
    let mut reported = MemoryPressure::Low;
    loop {
        let (limit, mut used) = (LIMIT_BYTES.load(Relaxed), used_bytes());
        // Above the first threshold, the tombstones of a full store would hardly fit any more.
        let (high, critical) = (limit / 3 * 2, limit / 5 * 4);
        if used >= high {
            let _ = tokio::task::spawn_blocking(release_free_memory).await;
            used = used_bytes();
        }
        let pressure = match used {
            _ if used >= critical => MemoryPressure::Critical,
            _ if used >= high => MemoryPressure::High,
            _ => MemoryPressure::Low,
        };
        if std::mem::replace(&mut reported, pressure) != pressure {
            report(pressure);
        }
        let pause = Duration::from_millis(high.saturating_sub(used) / GROWTH_BYTES_PER_MS);
        tokio::time::sleep(pause.clamp(INTERVAL, INTERVAL_MAX)).await;
    }
}

/// It is 0 where the system does not say.
fn used_bytes() -> u64 {
    let [kib] = process_status(["RssAnon:"]);
    kib.unwrap_or(0) << 10
}
