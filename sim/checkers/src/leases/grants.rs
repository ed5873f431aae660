//! What the clients know about the grants of a lease id. An id can be granted again after its lease has expired or been
//! revoked.
//!
//! Acknowledged grants and published deletions carry revisions, so their order is known. A grant without a response may
//! have been applied at any time after it was sent, or never.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_core::api::error::KvError;
use metastore_core::api::error::LeaseError;
use metastore_core::api::error::RequestError;
use metastore_core::api::response::CommandResponse;

use super::{LeaseEnd, granted_seconds, lease_ended_by, min_lifetime};
use crate::history::{Ending, Moment, Record};
use crate::model::Op;
use crate::revision_history::RevisionHistory;

/// One grant of a lease id, which was applied or may have been.
pub(super) struct Grant<'a> {
    /// The request.
    pub(super) asked: &'a Record,
    /// The newest revision when it was applied. None if that is unknown.
    pub(super) granted_at: Option<i64>,
    /// The TTL.
    pub(super) ttl_seconds: i64,
    /// For each response that shows the lease alive: when it came, and until when the lease then certainly lives.
    lifetimes: Vec<(Moment, Duration)>,
}

/// The proof that a lease is gone.
enum Gone {
    /// A response reported the lease as gone, so it was gone at some time between the request and the response.
    Told { asked: Moment, heard: Moment },
    /// A revision that deleted its keys, and when it was first published.
    Shown { revision: i64, at: Duration },
}

/// Everything that is known about one lease id.
#[derive(Default)]
pub(super) struct LeaseHistory<'a> {
    /// The grants, in the order in which they were requested.
    pub(super) grants: Vec<Grant<'a>>,
    /// The revocations that were applied or may have been.
    revocations: Vec<Revocation<'a>>,
    gone: Vec<Gone>,
}

struct Revocation<'a> {
    record: &'a Record,
    /// The revision in the response.
    revision: Option<i64>,
    /// Whether this revocation made that revision, because the lease had keys.
    deleted_keys: bool,
}

impl Grant<'_> {
    /// The time until which the lease must live, according to all responses.
    pub(super) fn alive_until(&self) -> Duration {
        let promised = self.lifetimes.iter().map(|(_, until)| *until);
        promised.max().unwrap_or_default()
    }

    /// Like [`Grant::alive_until`], but considers only the responses received before `moment`.
    pub(super) fn alive_until_by(&self, moment: Moment) -> Duration {
        let heard = self.lifetimes.iter().filter(|(heard, _)| *heard < moment);
        heard.map(|(_, until)| *until).max().unwrap_or_default()
    }

    /// Whether the grant was acknowledged before a moment.
    pub(super) fn granted_before(&self, moment: Moment) -> bool {
        let ended = self.asked.ended.as_ref();
        self.granted_at.is_some() && ended.is_some_and(|(ended, _)| *ended < moment)
    }

    /// Whether a revision that ends the lease is known to come after the grant.
    pub(super) fn began_before(&self, revision: i64) -> bool {
        self.granted_at.is_some_and(|granted| granted < revision)
    }

    /// Whether a revocation may have ended this grant rather than an earlier one. `ran_out` says whether the earlier
    /// ones may have expired before. Then the revision in the response may be that of such an expiry, if the revoked
    /// lease had no keys.
    fn may_be_ended_by(&self, revocation: &Revocation<'_>, ran_out: bool) -> bool {
        let Some(revision) = revocation.revision else {
            return true;
        };
        if self.granted_before(revocation.record.begun) {
            return true;
        }
        let over = revocation.record.ended.as_ref();
        let was_over = over.is_some_and(|(over, _)| *over < self.asked.begun);
        let before = self.granted_at.is_some_and(|granted| {
            revision < granted || revision == granted && revocation.deleted_keys && !ran_out
        });
        !was_over && !before
    }
}

impl<'a> LeaseHistory<'a> {
    /// Whether a client may have revoked a grant by a time.
    pub(super) fn may_be_revoked_by(&self, grant: &Grant<'_>, by: Duration) -> bool {
        let mut revocations = self.revocations.iter();
        revocations.any(|it| {
            let ran_out = self.may_have_run_out_before(grant, it.record);
            it.record.begun.time <= by && grant.may_be_ended_by(it, ran_out)
        })
    }

    /// Whether all earlier grants may have expired when a request ended.
    fn may_have_run_out_before(&self, grant: &Grant<'_>, record: &Record) -> bool {
        let over = record.ended.as_ref().map(|(ended, _)| ended.time);
        let mut earlier = self.grants.iter();
        earlier.all(|it| {
            it.asked.begun >= grant.asked.begun || over.is_none_or(|over| it.alive_until() <= over)
        })
    }

    /// The grants that may have been alive during a request.
    pub(super) fn grants_during(&self, record: &Record) -> impl Iterator<Item = &Grant<'a>> {
        let places = self.indices_during(record);
        places.map(|place| &self.grants[place])
    }

    fn indices_during(&self, record: &Record) -> impl Iterator<Item = usize> {
        let (begun, ended) = (record.begun, record.ended.as_ref().map(|(ended, _)| *ended));
        let grants = self.grants.iter().enumerate();
        let possible = grants.filter(move |(_, grant)| {
            let asked = grant.asked.begun;
            let later = ended.is_some_and(|ended| ended < asked);
            asked != begun && !later && !self.is_over(grant, begun)
        });
        possible.map(|(place, _)| place)
    }

    /// Whether the end of a grant was known before a moment, or a later grant was acknowledged.
    fn is_over(&self, grant: &Grant<'_>, moment: Moment) -> bool {
        let seen = self.gone.iter().any(|gone| match gone {
            Gone::Told { asked, heard } => *heard < moment && grant.granted_before(*asked),
            Gone::Shown { revision, at } => *at < moment.time && grant.began_before(*revision),
        });
        let mut grants = self.grants.iter();
        seen || grant.granted_at.is_some()
            && grants.any(|it| it.asked.begun > grant.asked.begun && it.granted_before(moment))
    }

    /// Whether a state with this revision may have the lease.
    pub(super) fn may_exist_at(&self, revision: i64) -> bool {
        let over = |grant: &Grant<'_>| {
            self.gone.iter().any(|gone| match gone {
                Gone::Shown { revision: end, .. } => *end <= revision && grant.began_before(*end),
                Gone::Told { .. } => false,
            })
        };
        self.grants.iter().any(|grant| !over(grant))
    }
}

/// Collects what is known about each lease id.
pub(super) fn histories<'a>(
    history: &'a [Record],
    revision_history: &RevisionHistory,
    ends: &[LeaseEnd],
    rate_ppm: u64,
) -> BTreeMap<i64, LeaseHistory<'a>> {
    let mut histories: BTreeMap<i64, LeaseHistory<'_>> = BTreeMap::new();
    for record in history {
        add_grant_or_end(&mut histories, record, history, revision_history, rate_ppm);
    }
    for end in ends {
        if let Some(lease) = histories.get_mut(&end.id) {
            lease.gone.push(Gone::Shown {
                revision: end.revision,
                at: end.shown_at,
            });
        }
    }
    for record in history {
        add_lifetime(&mut histories, record, rate_ppm);
    }
    histories
}

/// Adds the grant, revocation or end in a record.
fn add_grant_or_end<'a>(
    histories: &mut BTreeMap<i64, LeaseHistory<'a>>,
    record: &'a Record,
    history: &[Record],
    revision_history: &RevisionHistory,
    rate_ppm: u64,
) {
    let ended = record.ended.as_ref();
    let happened = !ended.is_some_and(|(_, ending)| ending.had_no_effect());
    match &record.op {
        Op::Grant { id, ttl_seconds } if happened => {
            let grant = granted(record, *ttl_seconds, ended, rate_ppm);
            histories.entry(*id).or_default().grants.push(grant);
        }
        Op::Revoke { id } if happened => {
            let revision = ended.and_then(|(_, ending)| ending.revision());
            let deleted_keys =
                revision.is_some_and(|at| deleted_keys(history, revision_history, *id, at));
            let lease = histories.entry(*id).or_default();
            if let (Some(revision), Some((heard, _)), true) = (revision, ended, deleted_keys) {
                let at = heard.time;
                lease.gone.push(Gone::Shown { revision, at });
            }
            lease.revocations.push(Revocation {
                record,
                revision,
                deleted_keys,
            });
        }
        _ => {}
    }
    if let Some((id, gone)) = gone_by_response(record) {
        histories.entry(id).or_default().gone.push(gone);
    }
}

/// Records how long a response guarantees that its lease lives, if the response can refer to only one grant.
fn add_lifetime(histories: &mut BTreeMap<i64, LeaseHistory<'_>>, record: &Record, rate_ppm: u64) {
    let (Op::Renew { id } | Op::TimeToLive { id }, Some((heard, ending))) =
        (&record.op, &record.ended)
    else {
        return;
    };
    let seconds = match ending {
        Ending::Renewed { ttl_seconds } => *ttl_seconds,
        Ending::TimeToLive(Some(status)) => status.remaining_seconds,
        _ => return,
    };
    let Some(lease) = histories.get_mut(id).filter(|_| seconds > 0) else {
        return;
    };
    let places: Vec<usize> = lease.indices_during(record).collect();
    if let [place] = places[..] {
        let grant = &mut lease.grants[place];
        // A separate check reports responses with a TTL that was never granted.
        let seconds = seconds.min(grant.ttl_seconds);
        let until = record.begun.time + min_lifetime(seconds, rate_ppm);
        grant.lifetimes.push((*heard, until));
    }
}

fn granted<'a>(
    record: &'a Record,
    asked_seconds: i64,
    ended: Option<&(Moment, Ending)>,
    rate_ppm: u64,
) -> Grant<'a> {
    let ttl_seconds = granted_seconds(asked_seconds);
    let until = record.begun.time + min_lifetime(ttl_seconds, rate_ppm);
    let answer = match ended {
        Some((heard, ending @ Ending::Wrote(CommandResponse::LeaseGranted(_)))) => {
            Some((*heard, ending))
        }
        _ => None,
    };
    Grant {
        asked: record,
        granted_at: answer.map(|(_, ending)| ending.revision().unwrap_or(0)),
        ttl_seconds,
        lifetimes: answer.iter().map(|(heard, _)| (*heard, until)).collect(),
    }
}

/// Whether the revocation that was acknowledged at this revision has made it. If a delete with an unknown outcome does the
/// same, such as the cleanup of a lock key, the revocation may have come later and found no keys.
fn deleted_keys(
    history: &[Record],
    revision_history: &RevisionHistory,
    id: i64,
    revision: i64,
) -> bool {
    let before = revision_history.keys(revision - 1).unwrap_or_default();
    let Some(changes) = revision_history.revision(revision).map(|it| &it.changes) else {
        return false;
    };
    let does_the_same = |record: &Record| {
        matches!(
            (&record.op, &record.ended),
            (Op::Delete { .. }, Some((_, Ending::Lost)))
        ) && record.op.effect(&before, revision).changes == *changes
    };
    lease_ended_by(changes, &before) == Some(id) && !history.iter().any(does_the_same)
}

/// The lease that is gone according to this record.
fn gone_by_response(record: &Record) -> Option<(i64, Gone)> {
    let (heard, ending) = record.ended.as_ref()?;
    let id = match ending {
        Ending::Wrote(CommandResponse::LeaseRevoked(_)) => match record.op {
            Op::Revoke { id } => id,
            _ => return None,
        },
        _ => reported_gone(&record.op, ending)?,
    };
    let gone = Gone::Told {
        asked: record.begun,
        heard: *heard,
    };
    Some((id, gone))
}

/// Returns the id of the lease that a response reports as nonexistent.
pub(super) fn reported_gone(op: &Op, ending: &Ending) -> Option<i64> {
    match (op, ending) {
        (Op::Renew { id }, Ending::Renewed { ttl_seconds: 0 })
        | (Op::TimeToLive { id }, Ending::TimeToLive(None))
        | (Op::Revoke { id }, Ending::Refused(RequestError::Lease(LeaseError::NotFound))) => {
            Some(*id)
        }
        (
            Op::Put { lease, .. } | Op::Campaign { lease, .. },
            Ending::Refused(RequestError::Kv(KvError::LeaseNotFound)),
        ) => Some(*lease),
        _ => None,
    }
}
