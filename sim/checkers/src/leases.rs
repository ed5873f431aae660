//! Checks leases. A lease must not expire early or late, all its keys must be deleted in one revision, no key may be
//! attached to it afterwards, and every response about it must be correct.
//!
//! The checks rely on what a client can know: an acknowledged renewal was applied after it was sent. The lease
//! therefore lives for at least its TTL from the time of sending, minus the drift of a fast clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_core::api::error::LeaseError;
use metastore_core::api::error::RequestError;
use metastore_core::api::lease::LeaseStatus;
use metastore_core::api::response::CommandResponse;

use super::Failure;
use super::revision_history::RevisionHistory;
use crate::history::{Ending, Moment, Record};
use crate::model::{KeyChange, Keys, Op};

mod grants;

use grants::{Grant, LeaseHistory, histories, reported_gone};

/// The default maximum clock drift, in parts per million. It is far larger than the drift of quartz clocks, yet small
/// enough to distinguish an early expiry from a fast clock.
pub const CLOCK_RATE_PPM_MAX: u64 = 2000;

/// The expiry of a lease: a revision that deleted all its keys although no client had revoked it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseEnd {
    /// The lease.
    pub id: i64,
    /// The revision that deleted its keys.
    pub revision: i64,
    /// When that revision was first published.
    pub shown_at: Duration,
}

/// Returns the id of the lease whose removal explains `changes`, which must delete all keys of that lease, in order,
/// and nothing else. `before` holds the keys before the changes.
pub fn lease_ended_by(changes: &[KeyChange], before: &Keys) -> Option<i64> {
    let (first, _) = changes.first()?;
    let id = before.get(first)?.lease;
    let expected = Op::Revoke { id }.effect(before, 0).changes;
    (id != 0 && expected == changes).then_some(id)
}

/// Checks all leases in the history. `ends` lists the expiries, and `rate_ppm` is the maximum clock drift in parts per
/// million.
///
/// # Errors
/// Reports the first violation.
pub fn check(
    history: &[Record],
    revision_history: &RevisionHistory,
    ends: &[LeaseEnd],
    rate_ppm: u64,
) -> Result<(), Failure> {
    let histories = histories(history, revision_history, ends, rate_ppm);
    for end in ends {
        let told = format!("revision {} deletes its keys", end.revision);
        let Some(lease) = histories.get(&end.id).filter(|it| !it.grants.is_empty()) else {
            return Err(wrong(end.id, format!("it ended without a request: {told}")));
        };
        // The end cannot belong to an earlier grant if there is none.
        for (place, grant) in lease.grants.iter().enumerate() {
            let first = place == 0 && grant.granted_at.is_none();
            if first || grant.began_before(end.revision) {
                check_not_early(end.id, lease, grant, end.shown_at, &told)?;
            }
        }
    }
    for record in history {
        let Some((ended, ending)) = &record.ended else {
            continue;
        };
        if let Some(id) = reported_gone(&record.op, ending) {
            check_gone(&histories, id, record, *ended)?;
        }
        check_alive(&histories, record, ending)?;
        match (&record.op, ending) {
            (Op::TimeToLive { .. }, Ending::TimeToLive(Some(status))) => {
                check_remaining(&histories, record, (*ended, status), rate_ppm)?;
            }
            (Op::Leases, Ending::Leases { ids, shown }) => {
                check_list(&histories, record, *ended, ids, *shown)?;
            }
            _ => {}
        }
    }
    check_no_keys_after_end(history, revision_history, &histories, ends)
}

/// Checks that leases expire on time in the recovery phase: within their TTL plus an election timeout and a grace
/// period.
///
/// The time counts from the last renewal or from the start of the term in which the lease expired, whichever is later,
/// because a new leader restarts the countdown. `terms` holds the start time of each term. `healed` is the time since
/// which there have been no faults and writes have been served.
///
/// # Errors
/// Fails if a lease expired too late.
pub fn check_late_ends(
    history: &[Record],
    ends: &[LeaseEnd],
    terms: &[Duration],
    healed: Duration,
    rate_ppm: u64,
) -> Result<(), Failure> {
    for end in ends.iter().filter(|end| end.shown_at >= healed) {
        let at = end.shown_at;
        let mut last = healed;
        last = terms.iter().fold(last, |last, began| match *began <= at {
            true => last.max(*began),
            false => last,
        });
        let mut full = 0;
        for record in history.iter().filter(|it| it.begun.time <= at) {
            let ended = record.ended.as_ref();
            match record.op {
                Op::Grant { id, ttl_seconds } if id == end.id => {
                    full = full.max(granted_seconds(ttl_seconds));
                }
                Op::Renew { id } if id == end.id => {}
                _ => continue,
            }
            if ended.is_some_and(|(_, ending)| ending.had_no_effect()) {
                continue;
            }
            // A request without a response may have been applied until its timeout.
            let heard = ended.filter(|(_, ending)| !matches!(ending, Ending::Lost));
            let taken = heard.map_or(record.begun.time + WAIT_MAX, |(ended, _)| ended.time);
            last = last.max(taken.min(at));
        }
        let full = seconds(full);
        let until = last + full + full.mul_f64(rate_ppm as f64 / 1e6) + GRACE;
        if at > until {
            let until = until.as_secs_f64();
            let details = format!("it was over by {until:.3}s: {end:?}");
            return Err(wrong(end.id, details));
        }
    }
    Ok(())
}

/// Checks that no key has a lease at the end of a run, after the clients have stopped renewing.
///
/// # Errors
/// Fails if a key is still attached to a lease.
pub fn all_ended(keys: &Keys) -> Result<(), Failure> {
    match keys.iter().find(|(_, kv)| kv.lease != 0) {
        None => Ok(()),
        Some((key, kv)) => Err(wrong(
            kv.lease,
            format!(
                "no client renews it, and {} is still attached",
                key.escape_ascii()
            ),
        )),
    }
}

/// Returns how long a lease with this TTL is guaranteed to live after the request was sent, if the leader's clock is
/// fast by at most `rate_ppm` parts per million.
pub fn min_lifetime(ttl_seconds: i64, rate_ppm: u64) -> Duration {
    let ttl = seconds(ttl_seconds);
    ttl - ttl.mul_f64(rate_ppm as f64 / 1e6)
}

/// The TTL that is granted for a requested one, in seconds.
fn granted_seconds(asked: i64) -> i64 {
    asked.max(1)
}

fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// Checks that a lease did not disappear early. It was gone by the time `noticed`, so that time must not fall within
/// its guaranteed lifetime.
fn check_not_early(
    id: i64,
    lease: &LeaseHistory<'_>,
    grant: &Grant<'_>,
    noticed: Duration,
    what: &str,
) -> Result<(), Failure> {
    let until = grant.alive_until();
    if noticed >= until || lease.may_be_revoked_by(grant, noticed) {
        return Ok(());
    }
    let (noticed, until) = (noticed.as_secs_f64(), until.as_secs_f64());
    Err(wrong(
        id,
        format!("gone at {noticed:.3}s, though it must live until {until:.3}s: {what}"),
    ))
}

/// A response that says that a lease does not exist must be true for every grant that was acknowledged before the
/// request.
fn check_gone(
    histories: &BTreeMap<i64, LeaseHistory<'_>>,
    id: i64,
    record: &Record,
    ended: Moment,
) -> Result<(), Failure> {
    let Some(lease) = histories.get(&id) else {
        return Ok(());
    };
    let before = lease.grants.iter();
    for grant in before.filter(|grant| grant.granted_before(record.begun)) {
        check_not_early(id, lease, grant, ended.time, &record.to_string())?;
    }
    Ok(())
}

/// Checks a response which says that a lease exists. There must be a grant with that TTL that was not known to be gone
/// before the request, because a linearizable response reflects everything committed earlier.
fn check_alive(
    histories: &BTreeMap<i64, LeaseHistory<'_>>,
    record: &Record,
    ending: &Ending,
) -> Result<(), Failure> {
    let (id, told) = match (&record.op, ending) {
        (Op::Grant { id, ttl_seconds }, Ending::Wrote(CommandResponse::LeaseGranted(answer))) => {
            let granted = granted_seconds(*ttl_seconds);
            return match (answer.id, answer.ttl) == (*id, granted) {
                true => Ok(()),
                false => Err(wrong(
                    *id,
                    format!("granted for {granted}s, and the answer is {answer:?}: {record}"),
                )),
            };
        }
        (Op::Renew { id }, Ending::Renewed { ttl_seconds }) if *ttl_seconds != 0 => {
            (*id, Some(*ttl_seconds))
        }
        (Op::TimeToLive { id }, Ending::TimeToLive(Some(status))) => {
            (*id, Some(status.ttl_seconds))
        }
        (Op::Grant { id, .. }, Ending::Refused(RequestError::Lease(LeaseError::Exists))) => {
            (*id, None)
        }
        (Op::Revoke { .. }, Ending::Refused(RequestError::Lease(LeaseError::NotFound))) => {
            return Ok(());
        }
        (_, Ending::Refused(RequestError::Lease(error))) => {
            return Err(wrong(0, format!("nothing explains {error}: {record}")));
        }
        _ => return Ok(()),
    };
    let grants = histories.get(&id).into_iter();
    let mut ttls = grants
        .flat_map(|lease| lease.grants_during(record))
        .map(|grant| grant.ttl_seconds)
        .peekable();
    if ttls.peek().is_none() {
        let details =
            format!("it exists, though it was never granted or its end was known: {record}");
        return Err(wrong(id, details));
    }
    match told.is_none_or(|told| ttls.any(|ttl| ttl == told)) {
        true => Ok(()),
        false => Err(wrong(
            id,
            format!("it was granted for another TTL: {record}"),
        )),
    }
}

/// Checks the remaining time of a lease. It must be at least what the client can be sure of, and at most the TTL plus
/// the extension that a new leader grants.
fn check_remaining(
    histories: &BTreeMap<i64, LeaseHistory<'_>>,
    record: &Record,
    (ended, status): (Moment, &LeaseStatus),
    rate_ppm: u64,
) -> Result<(), Failure> {
    let Op::TimeToLive { id } = record.op else {
        return Ok(());
    };
    let left = status.remaining_seconds;
    if left < 0 || seconds(left) > seconds(status.ttl_seconds) + ELECTION_TIMEOUT {
        return Err(wrong(id, format!("it cannot have {left}s left: {record}")));
    }
    let grants: Vec<&Grant<'_>> = histories
        .get(&id)
        .into_iter()
        .flat_map(|lease| lease.grants_during(record))
        .collect();
    let [grant] = grants[..] else { return Ok(()) };
    let known = grant
        .alive_until_by(record.begun)
        .saturating_sub(ended.time);
    // The clock may be slow, and the value is rounded down.
    let known = known - known.mul_f64(rate_ppm as f64 / 1e6);
    match seconds(left + 1) > known {
        true => Ok(()),
        false => Err(wrong(
            id,
            format!("{:.3}s must be left: {record}", known.as_secs_f64()),
        )),
    }
}

/// A list has every lease that certainly lives and was granted before the member's revision, and none that had ended by
/// then.
fn check_list(
    histories: &BTreeMap<i64, LeaseHistory<'_>>,
    record: &Record,
    ended: Moment,
    ids: &[i64],
    shown: i64,
) -> Result<(), Failure> {
    let listed: BTreeSet<i64> = ids.iter().copied().collect();
    if listed.len() != ids.len() {
        return Err(wrong(0, format!("a list names one twice: {ids:?}")));
    }
    for id in ids {
        let asked_for = |lease: &&LeaseHistory<'_>| {
            let mut grants = lease.grants.iter();
            grants.any(|grant| grant.asked.begun < ended)
        };
        let lease = histories.get(id).filter(asked_for);
        if lease.is_none_or(|lease| !lease.may_exist_at(shown)) {
            let details = format!("it is not at revision {shown}, and is listed: {record}");
            return Err(wrong(*id, details));
        }
    }
    for (id, lease) in histories.iter().filter(|(id, _)| !listed.contains(id)) {
        let grants = |grant: &&Grant<'_>| {
            grant.began_before(shown)
                && grant.alive_until_by(record.begun) > ended.time
                && !lease.may_be_revoked_by(grant, ended.time)
        };
        if let Some(grant) = lease.grants.iter().find(grants) {
            let until = grant.alive_until_by(record.begun).as_secs_f64();
            let details = format!("it lives until {until:.3}s, and is not listed: {record}");
            return Err(wrong(*id, details));
        }
    }
    Ok(())
}

fn check_no_keys_after_end(
    history: &[Record],
    revision_history: &RevisionHistory,
    histories: &BTreeMap<i64, LeaseHistory<'_>>,
    ends: &[LeaseEnd],
) -> Result<(), Failure> {
    let mut ended: BTreeMap<i64, BTreeSet<i64>> = BTreeMap::new();
    for end in ends {
        ended.entry(end.id).or_default().insert(end.revision);
    }
    for record in history {
        if let (Op::Revoke { id }, Some((_, ending @ Ending::Wrote(_)))) =
            (&record.op, &record.ended)
        {
            let revision = ending.revision().unwrap_or(0);
            ended.entry(*id).or_default().insert(revision);
        }
    }
    for revision in revision_history.known() {
        let changes = revision_history
            .revision(revision)
            .map_or(&[][..], |it| &it.changes);
        for (key, record) in changes {
            let lease = record.as_ref().map_or(0, |kv| kv.lease);
            let before = ended.get(&lease).map(|ends| ends.range(..revision));
            let Some(end) = before.and_then(|mut ends| ends.next_back()) else {
                continue;
            };
            // The id may have been granted again. Without a response nobody knows when.
            let again = histories.get(&lease).is_some_and(|lease| {
                let mut grants = lease.grants.iter();
                grants.any(|grant| match grant.granted_at {
                    Some(granted) => (*end..revision).contains(&granted),
                    None => lease.grants.len() > 1,
                })
            });
            if !again {
                let key = key.escape_ascii();
                let details = format!(
                    "it ended at revision {end}, and {key} is attached to it at {revision}"
                );
                return Err(wrong(lease, details));
            }
        }
    }
    Ok(())
}

fn wrong(id: i64, details: String) -> Failure {
    Failure::new("leases", format!("lease {id}: {details}"))
}

/// What a new leader adds to the remaining time.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Covers an election timeout plus the time to commit and publish an expiry, on slow disks and clocks.
const GRACE: Duration = Duration::from_secs(3);
/// Longer than the request timeout of a member.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests;
