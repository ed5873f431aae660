//! How much some metrics have grown in about the last five minutes, for the status of this member.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metastore_proto::metastorepb::MemberStatus;
use parking_lot::Mutex;
use prometheus::core::Collector;

use crate::metrics;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 30;

/// Earlier values of some metrics, the newest first.
#[derive(Default)]
pub(crate) struct RecentCounters(Mutex<VecDeque<Counters>>);

#[derive(Clone, Copy, Default)]
struct Counters {
    syncs: u64,
    sync_seconds: f64,
    leader_changes: u64,
    slow_requests: u64,
    failed_proposals: u64,
    failed_backups: u64,
    lost_access_records: u64,
}

impl Counters {
    fn read() -> Self {
        let by_cause = metrics::SLOW_REQUESTS.collect();
        let by_cause = by_cause.iter().flat_map(|it| it.get_metric());
        Self {
            syncs: metrics::FSYNC_SECONDS.get_sample_count(),
            sync_seconds: metrics::FSYNC_SECONDS.get_sample_sum(),
            leader_changes: metrics::LEADER_CHANGES.get(),
            slow_requests: whole(by_cause.map(|it| it.get_counter().get_value()).sum()),
            failed_proposals: metrics::PROPOSALS_FAILED.get(),
            failed_backups: metrics::BACKUP_FAILURES.get(),
            lost_access_records: metrics::LOST_ACCESS_RECORDS.get(),
        }
    }
}

impl RecentCounters {
    /// Samples the metrics until the server stops.
    pub(crate) async fn sample(self: Arc<Self>) {
        loop {
            self.0.lock().push_front(Counters::read());
            self.0.lock().truncate(SAMPLES_MAX);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// A status that has only the fields which count recent events.
    pub(super) fn status(&self) -> MemberStatus {
        let before = self.0.lock().back().copied().unwrap_or_default();
        let now = Counters::read();
        let syncs = (now.syncs - before.syncs).max(1);
        MemberStatus {
            sync_micros: whole((now.sync_seconds - before.sync_seconds) * 1e6) / syncs,
            leader_changes: now.leader_changes - before.leader_changes,
            slow_requests: now.slow_requests - before.slow_requests,
            failed_proposals: now.failed_proposals - before.failed_proposals,
            failed_backups: now.failed_backups - before.failed_backups,
            lost_access_records: now.lost_access_records - before.lost_access_records,
            ..MemberStatus::default()
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the fraction does not matter"
)]
fn whole(number: f64) -> u64 {
    number as u64
}
