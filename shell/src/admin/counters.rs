//! Samples some metrics: the last five minutes for the status of this member, and the last hour for charts.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metastore_proto::metastorepb::{LoadSample, MemberStatus};
use parking_lot::Mutex;
use prometheus::core::Collector;

use crate::member::handle::MemberHandle;
use crate::metrics;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 360;
const STATUS_SAMPLES: usize = 30;

/// Earlier values of some metrics, the newest first.
#[derive(Default)]
pub(crate) struct RecentCounters(Mutex<VecDeque<Counters>>);

#[derive(Clone, Copy, Default)]
struct Counters {
    unix_millis: i64,
    bytes_in_use: u64,
    requests: u64,
    request_seconds: f64,
    syncs: u64,
    sync_seconds: f64,
    leader_changes: u64,
    slow_requests: u64,
    failed_proposals: u64,
    rejected_calls: u64,
    failed_backups: u64,
    lost_access_records: u64,
    lost_log_lines: u64,
}

impl Counters {
    fn read(member: &MemberHandle) -> Self {
        let by_type = metrics::REQUEST_SECONDS.collect();
        let by_type = by_type
            .iter()
            .flat_map(|it| it.get_metric())
            .map(|it| it.get_histogram());
        let by_cause = metrics::SLOW_REQUESTS.collect();
        let by_cause = by_cause.iter().flat_map(|it| it.get_metric());
        Self {
            unix_millis: chrono::Utc::now().timestamp_millis(),
            bytes_in_use: member.published().bytes_in_use,
            requests: by_type.clone().map(|it| it.get_sample_count()).sum(),
            request_seconds: by_type.map(|it| it.get_sample_sum()).sum(),
            syncs: metrics::WAL_WRITE_SECONDS.get_sample_count(),
            // A throttled or frozen disk blocks in the write.
            sync_seconds: metrics::FSYNC_SECONDS.get_sample_sum()
                + metrics::WAL_WRITE_SECONDS.get_sample_sum(),
            leader_changes: metrics::LEADER_CHANGES.get(),
            slow_requests: whole(by_cause.map(|it| it.get_counter().get_value()).sum()),
            failed_proposals: metrics::PROPOSALS_FAILED.get(),
            rejected_calls: metrics::REJECTED_CALLS.get(),
            failed_backups: metrics::BACKUP_FAILURES.get(),
            lost_access_records: metrics::LOST_ACCESS_RECORDS.get(),
            lost_log_lines: metrics::LOST_LOG_LINES.get(),
        }
    }
}

impl RecentCounters {
    /// Samples the metrics until the server stops.
    pub(crate) async fn sample(self: Arc<Self>, member: MemberHandle) {
        loop {
            self.0.lock().push_front(Counters::read(&member));
            self.0.lock().truncate(SAMPLES_MAX);
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// The load between each two samples, and since the last one.
    pub(super) fn history(&self, member: &MemberHandle) -> Vec<LoadSample> {
        let all = Vec::from_iter(
            self.0
                .lock()
                .iter()
                .rev()
                .copied()
                .chain([Counters::read(member)]),
        );
        let mean_micros = |seconds: f64, count: u64| whole(seconds * 1e6) / count.max(1);
        let between = |[before, now]: &[Counters; 2]| LoadSample {
            unix_seconds: now.unix_millis / 1000,
            millis: (now.unix_millis - before.unix_millis).max(1).unsigned_abs(),
            requests: now.requests - before.requests,
            request_micros: mean_micros(
                now.request_seconds - before.request_seconds,
                now.requests - before.requests,
            ),
            sync_micros: mean_micros(
                now.sync_seconds - before.sync_seconds,
                now.syncs - before.syncs,
            ),
            bytes_in_use: now.bytes_in_use,
        };
        all.array_windows().map(between).collect()
    }

    /// A status that has only the fields which count recent events.
    pub(super) fn status(&self, member: &MemberHandle) -> MemberStatus {
        let before = self
            .0
            .lock()
            .iter()
            .take(STATUS_SAMPLES)
            .next_back()
            .copied()
            .unwrap_or_default();
        let now = Counters::read(member);
        let syncs = (now.syncs - before.syncs).max(1);
        MemberStatus {
            sync_micros: whole((now.sync_seconds - before.sync_seconds) * 1e6) / syncs,
            leader_changes: now.leader_changes - before.leader_changes,
            slow_requests: now.slow_requests - before.slow_requests,
            failed_proposals: now.failed_proposals - before.failed_proposals,
            rejected_calls: now.rejected_calls - before.rejected_calls,
            failed_backups: now.failed_backups - before.failed_backups,
            lost_access_records: now.lost_access_records - before.lost_access_records,
            lost_log_lines: now.lost_log_lines - before.lost_log_lines,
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
