//! Turns what the member thread has done into metrics and log lines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metastore_core::member::Member;
use metastore_core::raft::transfers::TransferEvent;
use metastore_core::state::activity::Activity;

use super::*;
use crate::logging::rate_limit::LogRateLimit;

/// What the metrics of the member thread remember between its steps.
#[derive(Default)]
pub(crate) struct MemberMetrics {
    /// When the current step began, and the applied index and the compact revision then.
    step: Option<(Instant, u64, i64)>,
    compaction_began: Option<Instant>,
    /// When each snapshot transfer began, by peer and direction.
    transfers: BTreeMap<(u64, bool), Instant>,
    log_limit: LogRateLimit,
}

impl MemberMetrics {
    pub(crate) fn begin_step(&mut self, member: &Member) {
        let published = member.published();
        self.step = Some((
            Instant::now(),
            published.applied,
            published.view.compact_revision(),
        ));
    }

    /// Call this before the responses of the step are delivered, so that their calls find it in the timeline.
    pub(crate) fn end_step(&mut self, member: &mut Member) {
        let Some((began, applied, compact_revision)) = self.step.take() else {
            return;
        };
        let ((activity, transfers), took) = (member.take_activity(), began.elapsed());
        let published = member.published();
        MEMBER_BUSY.inc_by(took.as_secs_f64());
        if published.view.compact_revision() != compact_revision {
            self.compaction_began.get_or_insert(began);
        }
        if published.applied > applied {
            timeline::applied(began, began + took);
            count(&activity, published.leader == Some(member.id()));
            self.time_apply(took, published.applied - applied, &activity);
        }
        if activity.operations.compacted_records > 0 {
            COMPACTED_RECORDS.inc_by(activity.operations.compacted_records);
            COMPACTION_PAUSE_MILLIS.observe(took.as_secs_f64() * 1e3);
        }
        transfers
            .into_iter()
            .for_each(|it| self.report_transfer(it));
    }

    pub(crate) fn compacted(&mut self, revision: i64) {
        // A short compaction begins and ends in one step.
        let step = self.step.as_mut().map(|(began, _, known)| {
            *known = revision;
            *began
        });
        let took = self
            .compaction_began
            .take()
            .or(step)
            .map(|it| it.elapsed())
            .unwrap_or_default();
        COMPACTION_MILLIS.observe(took.as_secs_f64() * 1e3);
        LAST_COMPACTION.set(chrono::Utc::now().timestamp());
        tracing::info!(
            compact_revision = revision,
            ?took,
            "finished scheduled compaction"
        );
    }

    /// Takes the time by which a leader with followers has missed its timer.
    pub(crate) fn woke_late(&mut self, by: Duration) {
        if let Some(interval) = HEARTBEAT_INTERVAL.get().filter(|it| by > **it) {
            LATE_HEARTBEATS.inc();
            if self.may_log("heartbeat") {
                tracing::warn!(heartbeat_interval = ?interval, exceeded_duration = ?by,
                    "leader failed to send out heartbeat on time; it is short of CPU time, or was paused");
            }
        }
    }

    fn time_apply(&mut self, took: Duration, entries: u64, Activity { operations, .. }: &Activity) {
        COMMIT_SECONDS.observe(took.as_secs_f64());
        if let Some(limit) = SLOW_APPLY_AFTER.get().filter(|it| took > **it) {
            SLOW_APPLIES.inc();
            if self.may_log("apply") {
                tracing::warn!(?took, expected_duration = ?limit, entries, puts = operations.puts, deletes = operations.deletes,
                    ranges = operations.ranges, "apply request took too long");
            }
        }
    }

    fn report_transfer(
        &mut self,
        TransferEvent {
            peer,
            is_outgoing,
            succeeded,
        }: TransferEvent,
    ) {
        let (running, successes, failures, seconds, action) = match is_outgoing {
            true => (
                &SNAPSHOT_SENDS,
                &SNAPSHOT_SEND_SUCCESSES,
                &SNAPSHOT_SEND_FAILURES,
                &SNAPSHOT_SEND_SECONDS,
                "sending",
            ),
            false => (
                &SNAPSHOT_RECEIVES,
                &SNAPSHOT_RECEIVE_SUCCESSES,
                &SNAPSHOT_RECEIVE_FAILURES,
                &SNAPSHOT_RECEIVE_SECONDS,
                "receiving",
            ),
        };
        let (label @ [remote_peer_id], change) =
            (&id(peer), if succeeded.is_none() { 1 } else { -1 });
        running.with_label_values(label).add(change);
        SNAPSHOT_INSTALLS.add(if is_outgoing { 0 } else { change });
        let took = self
            .transfers
            .remove(&(peer, is_outgoing))
            .map(|it| it.elapsed())
            .unwrap_or_default();
        // Raft tries again and again while a member is down.
        let may_log = self.may_log(&format!("{action} {peer} {succeeded:?}"));
        match succeeded {
            None => {
                self.transfers.insert((peer, is_outgoing), Instant::now());
                if may_log {
                    tracing::info!(remote_peer_id, "{action} database snapshot");
                }
            }
            Some(true) => {
                successes.with_label_values(label).inc();
                seconds.with_label_values(label).observe(took.as_secs_f64());
                tracing::info!(remote_peer_id, ?took, "finished {action} database snapshot");
            }
            Some(false) => {
                failures.with_label_values(label).inc();
                if may_log {
                    tracing::warn!(
                        remote_peer_id,
                        ?took,
                        "stopped {action} database snapshot; the leader tries again if it is still needed"
                    );
                }
            }
        }
    }

    fn may_log(&mut self, what: &str) -> bool {
        self.log_limit.allows(what, Instant::now().into())
    }
}

fn count(activity: &Activity, is_leader: bool) {
    PUTS.inc_by(activity.operations.puts);
    PUT_BYTES.add(activity.operations.put_bytes.cast_signed());
    DELETES.inc_by(activity.operations.deletes);
    RANGES.inc_by(activity.operations.ranges);
    TXNS.inc_by(activity.txns);
    LEASES_REVOKED.inc_by(activity.revoked_leases);
    LEASES_EXPIRED.inc_by(if is_leader {
        activity.expired_leases
    } else {
        0
    });
    for ttl in &activity.granted_ttls {
        LEASES_GRANTED.inc();
        LEASE_TTLS.observe(*ttl as f64);
    }
}
