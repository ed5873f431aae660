//! The status of members.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use metastore_proto::etcdserverpb::AlarmType;
use metastore_proto::metastorepb::{MemberStatus, OverviewRequest};
use metastore_proto::peer::admin_request::Query;
use prometheus::core::Collector;
use tonic::Status;

use super::{lock, members};
use crate::grpc::Context;
use crate::metrics;

/// A member with more entries to apply is behind.
pub(super) const LAG_MAX: u64 = 1000;

/// "Recent" is about the last five minutes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 30;

/// Earlier values of some metrics, the newest first.
#[derive(Default)]
pub(super) struct RecentCounters(Mutex<VecDeque<Counters>>);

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

/// Runs until the server stops.
pub(super) async fn sample_counters(context: Context) {
    loop {
        let counters = Counters::read();
        {
            let mut samples = lock(&context.admin.counters.0);
            samples.push_front(counters);
            samples.truncate(SAMPLES_MAX);
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// What only this member knows of itself.
pub(super) fn of_this(context: &Context) -> MemberStatus {
    let before = lock(&context.admin.counters.0).back().copied();
    let (before, now) = (before.unwrap_or_default(), Counters::read());
    let (published, connections) = (context.published(), context.admin.clients.list());
    let streams = connections.iter().map(|it| it.shutdown.movable_streams());
    let syncs = (now.syncs - before.syncs).max(1);
    MemberStatus {
        version: env!("CARGO_PKG_VERSION").into(),
        leader: published.leader.unwrap_or(0),
        term: published.term,
        committed: published.committed,
        applied: published.applied,
        bytes_in_use: published.bytes_in_use,
        quota_bytes: context.quota_in_force().try_into().unwrap_or(0),
        connections: connections.len() as u64,
        streams: streams.sum::<usize>() as u64,
        watchers: metrics::WATCHERS.get().unsigned_abs(),
        slow_watchers: metrics::SLOW_WATCHERS.get().unsigned_abs(),
        is_draining: context.admin.clients.drain().is_some(),
        is_disk_stalled: published.log_stalled_for.is_some(),
        is_corrupt: context
            .alarms()
            .iter()
            .any(|it| (it.member_id, it.alarm()) == (context.ids.member_id, AlarmType::Corrupt)),
        sync_micros: whole((now.sync_seconds - before.sync_seconds) * 1e6) / syncs,
        leader_changes: now.leader_changes - before.leader_changes,
        slow_requests: now.slow_requests - before.slow_requests,
        failed_proposals: now.failed_proposals - before.failed_proposals,
        failed_backups: now.failed_backups - before.failed_backups,
        lost_access_records: now.lost_access_records - before.lost_access_records,
        ..MemberStatus::default()
    }
}

/// The status of every member, by name.
pub(super) async fn of_all(context: &Context) -> Result<Vec<MemberStatus>, Status> {
    // A member is compared with a commit index from before its answer, or a busy one would always seem behind.
    let committed_before = context.published().committed;
    let answers = members::ask(context, |_| Some(Query::Status(OverviewRequest {}))).await?;
    let statuses = answers.into_iter().map(|(member, answer)| {
        let known = match answer.map(|it| it.status.unwrap_or_default()) {
            Ok(status) => MemberStatus {
                lag: committed_before.saturating_sub(status.applied),
                ..status
            },
            Err(error) => MemberStatus {
                error,
                ..MemberStatus::default()
            },
        };
        MemberStatus {
            id: member.id,
            name: members::name(member.id, &member.name),
            client_urls: member.client_urls,
            is_learner: member.is_learner,
            ..known
        }
    });
    let mut statuses: Vec<_> = statuses.collect();
    let committed = statuses.iter().map(|it| it.committed).max().unwrap_or(0);
    if let Some(own) = statuses
        .iter_mut()
        .find(|it| it.id == context.ids.member_id)
    {
        own.lag = committed.saturating_sub(context.published().applied);
    }
    Ok(statuses)
}

/// Whether a member takes part in a quorum now. One of an older release has answered, so it is taken to.
pub(super) fn is_working_voter(member: &MemberStatus) -> bool {
    let is_working = match member.error.as_str() {
        "" => {
            member.leader != 0
                && member.lag <= LAG_MAX
                && !member.is_disk_stalled
                && !member.is_corrupt
        }
        error => error == members::OLDER_RELEASE,
    };
    is_working && !member.is_learner
}

/// The voters that a majority needs.
pub(super) fn quorum(members: &[MemberStatus]) -> usize {
    members.iter().filter(|it| !it.is_learner).count() / 2 + 1
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the fraction does not matter"
)]
fn whole(number: f64) -> u64 {
    number as u64
}
