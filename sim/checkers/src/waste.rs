//! Checks that a member uses no more space, log entries and messages than its work requires.
//!
//! Such bugs never cause a wrong response. They show up after weeks, as a full disk or a busy network.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_core::api::key::KeyRange;
use metastore_core::mvcc::View;
use metastore_model::watch::guarantees::{self, NO_WATCH_ID};
use metastore_proto::etcdserverpb::WatchResponse;

use crate::Failure;
use crate::revision_history::RevisionHistory;
use crate::watches::{Notes, is_progress};

/// Checks that a finished compaction at the revision `compacted` has freed every record that is not visible at that
/// revision or a later one.
///
/// # Errors
/// Fails if such a record remains.
pub fn check_compacted(view: &View, compacted: i64) -> Result<(), Failure> {
    for history in view.histories(KeyRange::ALL) {
        let mut records = history.iter();
        let Some(oldest) = records.next().filter(|it| it.mod_revision() < compacted) else {
            continue;
        };
        let is_replaced = records
            .next()
            .is_some_and(|it| it.mod_revision() <= compacted);
        if oldest.is_tombstone() || is_replaced {
            return wrong(format!(
                "the compaction at {compacted} is done, and {} still has a record of revision {}",
                history.key().escape_ascii(),
                oldest.mod_revision()
            ));
        }
    }
    Ok(())
}

/// Checks that a watcher gets at most one periodic progress notification per `interval`, and none in an interval in
/// which it had an event. In the window after a progress request, it may also get one for each new revision. Returns the
/// number of those.
///
/// A client may read a response long after it was created, so the intervals count from the earliest time at which the
/// response can have been created.
///
/// # Errors
/// Fails if a notification arrives too early.
pub fn check_progress(
    (client, member): (u64, u64),
    responses: &[WatchResponse],
    notes: &Notes,
    history: &RevisionHistory,
    interval: Duration,
) -> Result<u64, Failure> {
    let mut in_windows = 0;
    // The watch checker reports a stream that cannot be split.
    let watchers = guarantees::positions_by_watcher(responses).unwrap_or_default();
    for (places, created) in watchers.iter().zip(&notes.creation_times) {
        let (mut earliest, mut notified) = (*created, 0);
        for at in places {
            let (response, time) = (&responses[*at], notes.times[*at]);
            if let Some(kv) = response.events.last().and_then(|it| it.kv.as_ref()) {
                let written = history.revision(kv.mod_revision).map(|it| it.shown_at);
                earliest = earliest.max(written.unwrap_or_default().max(*created) + interval);
            } else if is_progress(response) && response.watch_id != NO_WATCH_ID {
                let revision = response.header.map_or(0, |it| it.revision);
                if notes.in_progress_window.contains(at) && revision > notified {
                    (notified, in_windows) = (revision, in_windows + 1);
                    continue;
                }
                if time < earliest {
                    wrong(format!(
                        "client {client} on m{member}: watcher {} gets periodic progress at {time:.3?}, and none is due before {earliest:.3?}",
                        response.watch_id
                    ))?;
                }
                earliest += interval;
            }
        }
    }
    Ok(in_windows)
}

/// The activity of a cluster during a period without requests, faults or leader changes.
#[derive(Debug, Clone)]
pub struct IdlePeriod {
    /// The length of the period, measured by the fastest clock.
    pub length: Duration,
    /// The leader.
    pub leader: u64,
    /// The voters.
    pub voters: Vec<u64>,
    /// The number of leases. None of them expires during the period.
    pub leases: u64,
    /// The number of entries that were applied.
    pub entries: u64,
    /// The number of messages, by sender and receiver.
    pub messages: BTreeMap<(u64, u64), u64>,
}

/// The intervals of a leader's periodic tasks.
#[derive(Debug, Clone, Copy)]
pub struct Intervals {
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The interval at which the remaining TTL of a lease is written to the log.
    pub lease_record: Duration,
    /// The interval between corruption checks.
    pub comparison: Duration,
}

/// Checks that an idle cluster writes only the remaining TTLs of its leases. Apart from those entries, it may send only
/// heartbeats and the state hashes of voters.
///
/// # Errors
/// Fails if the cluster writes more entries or sends more messages.
pub fn check_idle(idle: &IdlePeriod, intervals: Intervals) -> Result<(), Failure> {
    let (length, leases, entries) = (idle.length, idle.leases, idle.entries);
    let times = |interval: Duration| {
        u64::try_from(length.as_micros() / interval.as_micros() + 1).unwrap_or(u64::MAX)
    };
    // A lease's TTL may be recorded an eighth of the interval early, so that several leases can share an entry.
    let entries_max = leases * times(intervals.lease_record * 7 / 8);
    if entries > entries_max {
        return wrong(format!(
            "with {leases} leases an idle cluster writes {entries} entries in {length:.1?}, and needs {entries_max}"
        ));
    }
    for (&(from, to), &sent) in &idle.messages {
        // A follower answers a check once more if it applies an entry meanwhile.
        let hashes = match idle.voters.contains(&from) {
            true => times(intervals.comparison) * (1 + leases),
            false => 0,
        };
        let appends = match from == idle.leader || to == idle.leader {
            true => times(intervals.heartbeat) + MESSAGES_PER_ENTRY * entries_max,
            false => 0,
        };
        if sent > hashes + appends {
            return wrong(format!(
                "in an idle cluster that m{} leads, m{from} sends m{to} {sent} messages in {length:.1?}, and needs {}",
                idle.leader,
                hashes + appends
            ));
        }
    }
    Ok(())
}

fn wrong(details: String) -> Result<(), Failure> {
    Err(Failure::new("waste", details))
}

/// One message carries the entry, and another announces that it is committed.
const MESSAGES_PER_ENTRY: u64 = 2;

#[cfg(test)]
mod tests {
    use metastore_core::state::State;
    use metastore_proto::mvccpb::{Event, KeyValue};

    use super::*;
    use crate::model::Op;

    #[test]
    fn a_replaced_record_or_a_tombstone_below_a_finished_compaction_is_noticed() {
        let put = |key: &str| Op::put(key.into(), Vec::new());
        let (key, end) = (b"a".to_vec(), Vec::new());
        for second in [put("a"), Op::Delete { key, end }] {
            let (revision, physical) = (4, false);
            let ops = [
                put("a"),
                second,
                put("b"),
                Op::Compact { revision, physical },
            ];
            let mut state = State::new();
            for (index, request) in (0..).zip(ops.iter().filter_map(Op::request)) {
                state.apply(index, &request.into()).expect("it is valid");
            }
            assert!(check_compacted(&state.view().kv, 2).is_ok());
            assert!(check_compacted(&state.view().kv, 4).is_err());
            state.remove_compacted(usize::MAX);
            assert!(check_compacted(&state.view().kv, 4).is_ok());
        }
    }

    #[test]
    fn progress_soon_after_an_event_or_after_other_progress_is_noticed() {
        let progress = WatchResponse::default();
        let created = WatchResponse {
            created: true,
            ..progress.clone()
        };
        let event = WatchResponse {
            events: vec![Event {
                kv: Some(KeyValue::default()),
                ..Event::default()
            }],
            ..progress.clone()
        };
        let passes = |second: &WatchResponse, last: u64| {
            let notes = Notes {
                creation_times: vec![Duration::from_secs(10)],
                times: [10, 10, last].map(Duration::from_secs).into(),
                ..Notes::default()
            };
            let responses = [created.clone(), second.clone(), progress.clone()];
            let (history, interval) = (RevisionHistory::default(), Duration::from_secs(2));
            check_progress((1, 1), &responses, &notes, &history, interval).is_ok()
        };
        assert!(passes(&event, 12) && passes(&progress, 12));
        assert!(!passes(&event, 11) && !passes(&progress, 11));
    }

    #[test]
    fn entries_and_messages_without_a_reason_are_noticed() {
        let passes = |leases, entries, route, sent| {
            let idle = IdlePeriod {
                length: Duration::from_secs(6),
                leader: 1,
                voters: vec![1, 2, 3],
                leases,
                entries,
                messages: [(route, sent)].into(),
            };
            let intervals = Intervals {
                heartbeat: Duration::from_millis(100),
                lease_record: Duration::from_secs(3),
                comparison: Duration::from_secs(5),
            };
            check_idle(&idle, intervals).is_ok()
        };
        assert!(passes(0, 0, (1, 2), 62) && passes(1, 3, (2, 3), 2));
        assert!(!passes(0, 1, (1, 2), 0) && !passes(1, 4, (1, 2), 0));
        assert!(!passes(0, 0, (1, 2), 70) && !passes(0, 0, (2, 3), 3));
        assert!(!passes(0, 0, (4, 2), 1), "a learner has no say");
    }
}
