//! Checks locks and elections. A lock never has two owners at once, clients acquire it in the order of their keys'
//! create revisions, and an owner's writes carry that revision as a fencing token.
//!
//! Ownership is defined by what a client knows. It was told that its key is the oldest, and its lease lives for one TTL
//! after it sent the grant or the last acknowledged renewal. The client owns the lock for as long as both hold,
//! regardless of what has happened to its key.
//!
//! A member deletes the key of a call that its client has abandoned. It must never delete the key of an owner.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use metastore_core::api::key::prefix_end;
use metastore_core::api::response::CommandResponse;
use metastore_core::state::concurrency::{LockKey, QueuePosition};

use super::Failure;
use super::leases::min_lifetime;
use super::revision_history::RevisionHistory;
use crate::history::{Ending, Moment, Record};
use crate::model::{Key, Keys, Op, at_or_after};

/// The prefix of lock keys and of lock names.
pub const PREFIX: &[u8] = b"c/";

/// The prefix of the keys that lock owners write.
pub const MARKS: &[u8] = b"c/mark/";

/// The position of a key in a lock's queue, as a member reported it.
#[derive(Debug, Clone)]
pub struct PositionReport {
    /// The client that created the key.
    pub client: u64,
    /// The key.
    pub claim: LockKey,
    /// The revision of the view that was read.
    pub at: i64,
    /// The position.
    pub position: QueuePosition,
}

/// A period during which a client considered itself the owner of a lock.
#[derive(Debug, Clone)]
pub struct Ownership {
    /// The client.
    pub client: u64,
    /// The client's key in the lock's queue.
    pub claim: LockKey,
    /// When the client learned that it owned the lock.
    pub since: Moment,
    /// When the client released the lock or learned that it had lost it. `None` if neither happened.
    pub until: Option<Duration>,
}

/// Returns the value that an owner writes: the create revision of its key as a fencing token, followed by the unique
/// text `own`.
pub fn mark(claim: &LockKey, own: &[u8]) -> Vec<u8> {
    [claim.revision.to_string().as_bytes(), b" ", own].concat()
}

/// Checks all reported positions and all periods of ownership. `rate_ppm` is the maximum clock drift in parts per
/// million. Returns how often a lock changed owners.
pub fn check(
    history: &[Record],
    revision_history: &RevisionHistory,
    position_reports: &[PositionReport],
    ownerships: &[Ownership],
    rate_ppm: u64,
) -> Result<u64, Failure> {
    position_reports
        .iter()
        .try_for_each(|report| check_position(revision_history, report))?;
    check_fencing(revision_history)?;
    let periods = periods(history, ownerships, rate_ppm);
    let mut changes = 0;
    for periods in periods.values() {
        periods
            .iter()
            .try_for_each(|period| check_key_stays(revision_history, period))?;
        for (before, after) in periods.iter().zip(&periods[1..]) {
            check_order(before, after)?;
            changes += u64::from(before.claim != after.claim);
        }
    }
    Ok(changes)
}

/// Checks that the key of an abandoned call is gone. Call it when its member has had time to delete the key, and the
/// lease cannot have expired yet.
///
/// # Errors
/// If the newest revision still has the key.
pub fn check_deleted(revision_history: &RevisionHistory, claim: &LockKey) -> Result<(), Failure> {
    let keys = revision_history.keys(revision_history.last());
    match position(&keys.unwrap_or_default(), claim) {
        QueuePosition::Lost => Ok(()),
        _ => Err(wrong(format!(
            "the call that created {} in revision {} was abandoned, and the key is not deleted",
            claim.key.escape_ascii(),
            claim.revision
        ))),
    }
}

/// An owner keeps its key until it releases the lock or its lease may have expired.
fn check_key_stays(
    revision_history: &RevisionHistory,
    period: &OwnedPeriod<'_>,
) -> Result<(), Failure> {
    let OwnedPeriod {
        claim, client, to, ..
    } = period;
    let later = (claim.revision..).map_while(|at| Some((at, revision_history.revision(at)?)));
    let mut owned = later.take_while(|(_, revision)| revision.shown_at < *to);
    match owned.find(|(_, revision)| !revision.keys.contains_key(claim.key.as_slice())) {
        None => Ok(()),
        Some((at, _)) => Err(wrong(format!(
            "revision {at} deletes {}, and client {client} owns that lock until {:.3}s",
            claim.key.escape_ascii(),
            to.as_secs_f64()
        ))),
    }
}

/// A reported position follows from the records of its revision, which is never older than the key.
fn check_position(
    revision_history: &RevisionHistory,
    report: &PositionReport,
) -> Result<(), Failure> {
    let PositionReport { claim, at, .. } = report;
    if *at < claim.revision {
        return Err(wrong(format!(
            "{report:?} was answered from before its creation"
        )));
    }
    let keys = revision_history.keys(*at);
    let keys = keys.ok_or_else(|| wrong(format!("{report:?}, and there is no such revision")))?;
    let expected = position(&keys, claim);
    match report.position == expected {
        true => Ok(()),
        false => Err(wrong(format!("{report:?} should be {expected:?}"))),
    }
}

/// The position according to the model.
fn position(keys: &Keys, claim: &LockKey) -> QueuePosition {
    let own = keys.get(claim.key.as_slice()).map(|kv| kv.create_revision);
    if own != Some(claim.revision) {
        return QueuePosition::Lost;
    }
    let end = prefix_end(&claim.prefix);
    let all = at_or_after(keys, &claim.prefix).take_while(|(key, _)| ***key < *end);
    let older = all.filter(|(_, kv)| kv.create_revision < claim.revision);
    let next = older.max_by_key(|(_, kv)| kv.create_revision);
    next.map_or(QueuePosition::Owner, |(key, _)| {
        QueuePosition::WaitingFor(key.to_vec())
    })
}

/// Fencing tokens never decrease: no owner writes after a later one.
fn check_fencing(revision_history: &RevisionHistory) -> Result<(), Failure> {
    let mut newest: BTreeMap<Key, i64> = BTreeMap::new();
    for revision in revision_history.known() {
        let changes = revision_history
            .revision(revision)
            .map_or(&[][..], |it| &it.changes);
        for (key, record) in changes {
            let Some(record) = record.as_ref().filter(|_| key.starts_with(MARKS)) else {
                continue;
            };
            let text = std::str::from_utf8(&record.value).unwrap_or_default();
            let fence = text.split(' ').next().and_then(|word| word.parse().ok());
            let fence = fence.ok_or_else(|| wrong(format!("{text:?} is no value of an owner")))?;
            let before = newest.insert(Rc::clone(key), fence).unwrap_or(0);
            if fence < before {
                let key = key.escape_ascii();
                return Err(wrong(format!(
                    "the owner by revision {fence} wrote {key} at revision {revision}, after the one by revision {before}"
                )));
            }
        }
    }
    Ok(())
}

/// A period in which a client knew that it owned a lock.
struct OwnedPeriod<'a> {
    claim: &'a LockKey,
    client: u64,
    from: Duration,
    to: Duration,
}

/// These periods by lock, in order.
fn periods<'a>(
    history: &[Record],
    ownerships: &'a [Ownership],
    rate_ppm: u64,
) -> BTreeMap<&'a [u8], Vec<OwnedPeriod<'a>>> {
    let lifetimes = lifetimes(history, rate_ppm);
    let mut periods: BTreeMap<&[u8], Vec<OwnedPeriod<'_>>> = BTreeMap::new();
    for ownership in ownerships {
        let until = ownership.until.unwrap_or(Duration::MAX);
        let known = lifetimes
            .get(&ownership.claim.lease)
            .map_or(&[][..], Vec::as_slice);
        for (heard, alive_until) in known {
            let (from, to) = (
                (*heard).max(ownership.since.time),
                (*alive_until).min(until),
            );
            if from < to {
                periods
                    .entry(&ownership.claim.prefix)
                    .or_default()
                    .push(OwnedPeriod {
                        claim: &ownership.claim,
                        client: ownership.client,
                        from,
                        to,
                    });
            }
        }
    }
    for periods in periods.values_mut() {
        periods.sort_by_key(|span| (span.from, span.claim.revision));
    }
    periods
}

/// For each lease, in order: when a response showed it alive, and until when it then certainly lives.
fn lifetimes(history: &[Record], rate_ppm: u64) -> BTreeMap<i64, Vec<(Duration, Duration)>> {
    let mut lifetimes: BTreeMap<i64, Vec<(Duration, Duration)>> = BTreeMap::new();
    let mut granted = BTreeMap::new();
    for record in history {
        let Some((ended, ending)) = &record.ended else {
            continue;
        };
        let (id, ttl_seconds) = match (&record.op, ending) {
            (Op::Grant { id, ttl_seconds }, Ending::Wrote(CommandResponse::LeaseGranted(_))) => {
                granted.insert(*id, *ttl_seconds);
                (*id, *ttl_seconds)
            }
            (Op::Renew { id }, Ending::Renewed { ttl_seconds }) if *ttl_seconds > 0 => {
                (*id, granted.get(id).copied().unwrap_or(*ttl_seconds))
            }
            _ => continue,
        };
        let until = record.begun.time + min_lifetime(ttl_seconds, rate_ppm);
        lifetimes.entry(id).or_default().push((ended.time, until));
    }
    lifetimes
}

/// The next owner starts after the last one has ended, and its key is newer.
fn check_order(before: &OwnedPeriod<'_>, after: &OwnedPeriod<'_>) -> Result<(), Failure> {
    if before.claim == after.claim {
        return Ok(());
    }
    let name = before.claim.prefix.escape_ascii();
    let told = |span: &OwnedPeriod<'_>| {
        format!(
            "client {} by revision {} from {:.3}s to {:.3}s",
            span.client,
            span.claim.revision,
            span.from.as_secs_f64(),
            span.to.as_secs_f64()
        )
    };
    if after.from < before.to {
        let details = format!(
            "{name} had two owners: {} and {}",
            told(before),
            told(after)
        );
        return Err(wrong(details));
    }
    if after.claim.revision <= before.claim.revision {
        let details = format!(
            "{name} changed hands in the wrong order: {} before {}",
            told(before),
            told(after)
        );
        return Err(wrong(details));
    }
    Ok(())
}

fn wrong(details: String) -> Failure {
    Failure::new("locks", details)
}

#[cfg(test)]
mod tests;
