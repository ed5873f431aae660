//! Checks rejections for lack of space. A request may be rejected only if it needs space, the store has a quota, and
//! clients have written enough to reach that quota.

use std::time::Duration;

use super::Failure;
use super::revision_history::RevisionHistory;
use crate::history::{Ending, Record};
use crate::model::Op;

/// Checks every rejection for lack of space. `quota_bytes` is the smallest quota of any member, or `None` if there is
/// no quota.
///
/// # Errors
/// Fails if a rejection was not justified.
pub fn check(
    history: &[Record],
    revision_history: &RevisionHistory,
    quota_bytes: Option<u64>,
) -> Result<(), Failure> {
    let written = written(revision_history);
    let granted = granted(history);
    for record in history {
        let Some((ended, Ending::NoSpace)) = &record.ended else {
            continue;
        };
        let Some(quota_bytes) = quota_bytes else {
            return Err(wrong(record, "the store has no quota"));
        };
        let quota_cost = record.op.quota_cost();
        if quota_cost == 0 {
            return Err(wrong(record, "it adds nothing"));
        }
        let shown = written.partition_point(|(shown_at, _)| *shown_at <= ended.time);
        let leases = granted.partition_point(|begun| *begun <= ended.time);
        let most =
            shown.checked_sub(1).map_or(0, |last| written[last].1) + LEASE_BYTES * leases as u64;
        // Another request may have raised the alarm, but only if the store was nearly full.
        let has_room = most + quota_cost < quota_bytes && most < quota_bytes - quota_bytes / 10;
        // Forgotten revisions may still take space.
        if revision_history.base() == 1 && has_room {
            let why = format!(
                "it needs {quota_cost} bytes, all that was ever written takes {most}, and there are {quota_bytes}"
            );
            return Err(wrong(record, &why));
        }
    }
    Ok(())
}

/// When each revision was published, and the most bytes that all revisions up to it can take.
fn written(revision_history: &RevisionHistory) -> Vec<(Duration, u64)> {
    let mut bytes = 0;
    let revisions = revision_history
        .known()
        .filter_map(|it| revision_history.revision(it))
        .map(|revision| {
            for (key, record) in &revision.changes {
                let value = record.as_ref().map_or(0, |kv| kv.value.len());
                bytes += RECORD_BYTES_MAX + (key.len() + value) as u64;
            }
            (revision.shown_at, bytes)
        });
    revisions.collect()
}

/// When each grant was requested that may have been applied, in order.
fn granted(history: &[Record]) -> Vec<Duration> {
    let grants = history
        .iter()
        .filter(|record| matches!(record.op, Op::Grant { .. }));
    let mut begun: Vec<Duration> = grants.map(|record| record.begun.time).collect();
    begun.sort_unstable();
    begun
}

fn wrong(record: &Record, why: &str) -> Failure {
    Failure::new("quota", format!("{record}\n  {why}"))
}

/// A generous limit for the bytes of a record beside its key and value.
const RECORD_BYTES_MAX: u64 = 64;

/// The bytes of a lease.
const LEASE_BYTES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::super::revision_history::tests::{shown_by, store_with};
    use super::*;
    use crate::history::Moment;

    fn verdict(op: Op, quota_bytes: Option<u64>) -> Result<(), &'static str> {
        let mut revision_history = RevisionHistory::default();
        let shown = shown_by(&store_with(&"v".repeat(1000)), 2, 1);
        let learnt = revision_history.learn(1, &shown, Duration::from_millis(5));
        learnt.expect("an honest store");
        let moment = |ordinal| Moment {
            ordinal,
            time: Duration::from_millis(ordinal),
        };
        let refused = Record {
            client: 1,
            op,
            begun: moment(6),
            ended: Some((moment(7), Ending::NoSpace)),
        };
        let early = Record {
            ended: Some((moment(4), Ending::NoSpace)),
            ..refused.clone()
        };
        let checked = check(&[refused], &revision_history, quota_bytes);
        let when_empty = check(&[early], &revision_history, quota_bytes);
        assert!(when_empty.is_err(), "nothing was written by then");
        checked.map_err(|failure| failure.checker)
    }

    #[test]
    fn a_store_is_full_only_after_enough_writes() {
        let put = || Op::put(b"k".to_vec(), b"v".to_vec());
        assert_eq!(verdict(put(), Some(1200)), Ok(()));
        assert_eq!(verdict(put(), Some(1400)), Err("quota"));
        assert_eq!(verdict(put(), None), Err("quota"));
    }

    #[test]
    fn leases_take_space_from_their_request_on() {
        let moment = |millis| Moment {
            ordinal: millis,
            time: Duration::from_millis(millis),
        };
        let grant = |begun| Record {
            client: 1,
            op: Op::Grant {
                id: 1,
                ttl_seconds: 1,
            },
            begun: moment(begun),
            ended: None,
        };
        let refused = Record {
            client: 2,
            op: Op::put(b"k".to_vec(), b"v".to_vec()),
            begun: moment(6),
            ended: Some((moment(7), Ending::NoSpace)),
        };
        let quota = Some(refused.op.quota_cost() + 2 * LEASE_BYTES);
        let checked = |grants: [Record; 2]| {
            let history: Vec<Record> = grants.into_iter().chain([refused.clone()]).collect();
            check(&history, &RevisionHistory::default(), quota).is_ok()
        };
        assert!(checked([grant(3), grant(7)]));
        assert!(!checked([grant(3), grant(8)]));
    }

    #[test]
    fn a_request_without_new_data_always_finds_space() {
        let delete = Op::Delete {
            key: b"k".to_vec(),
            end: Vec::new(),
        };
        assert_eq!(verdict(delete, Some(1)), Err("quota"));
        let grant = Op::Grant {
            id: 1,
            ttl_seconds: 1,
        };
        assert_eq!(verdict(grant, Some(1000)), Ok(()));
    }
}
