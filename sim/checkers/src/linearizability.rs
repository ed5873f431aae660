//! Checks linearizability and the contents of responses by comparing every response with the revision history.
//!
//! The history gives the order of all writes, so no search is needed. Each response carries a revision, which must not
//! be older than that of any request that completed before this request started. The response must also match the model
//! at that revision.

use std::collections::BTreeMap;

use metastore_core::api::response::CommandResponse;
use metastore_proto::etcdserverpb::response_op::Response;
use metastore_proto::etcdserverpb::{RangeResponse, TxnResponse};

use super::Failure;
use super::leases::LeaseEnd;
use super::revision_history::RevisionHistory;
use crate::history::{Ending, Moment, Record};
use crate::model::{Keys, Op, RangeResult, changes_in_words};

mod compactions;
mod errors;
mod unknown_writes;

use compactions::Compactions;

/// Revisions that change only keys with this prefix need no request in the history. The simulator's general workload
/// writes these keys, and is checked against the committed log instead.
pub const UNCHECKED_PREFIX: &[u8] = b"~";

/// Checks the whole client history. Returns the revisions that only the expiry of a lease can explain.
pub fn check_history(
    history: &[Record],
    revision_history: &RevisionHistory,
) -> Result<Vec<LeaseEnd>, Failure> {
    let floors = Floors::of(history, revision_history.base());
    let compactions = Compactions::of(history);
    let mut writers = BTreeMap::new();
    // The response to a revocation does not say whether it changed anything. So revocations come last, and get the
    // revisions that are left.
    let is_revocation = |record: &&Record| matches!(record.op, Op::Revoke { .. });
    let others = history.iter().filter(|record| !is_revocation(record));
    for record in others.chain(history.iter().filter(is_revocation)) {
        let Some((ended, ending)) = &record.ended else {
            continue;
        };
        let floor = floors.at(record.begun);
        if let Some(error) = ending.refused_by_state() {
            errors::check_error(&compactions, record, *ended, error, floor, revision_history)?;
        }
        let Some(revision) = ending.revision() else {
            continue;
        };
        if revision > revision_history.last() {
            return Err(wrong(
                "durable",
                record,
                "its revision is not in the history",
            ));
        }
        let serializable = record.op.is_serializable();
        if revision < floor && !serializable {
            let why = format!("an operation that had ended before saw revision {floor}");
            return Err(wrong("linearizable", record, &why));
        }
        if serializable && revision < revision_history.base() {
            // A member that has not caught up may return revisions that were forgotten.
            continue;
        }
        let free = revision > floor && !writers.contains_key(&revision);
        let changed = check_response(&compactions, record, ending, revision_history, free)?;
        if changed {
            if revision == floor {
                return Err(wrong(
                    "linearizable",
                    record,
                    "its revision was known before it began",
                ));
            }
            if let Some(other) = writers.insert(revision, record) {
                let why = format!("its revision is also that of {other}");
                return Err(wrong("revisions", record, &why));
            }
        }
    }
    unknown_writes::check_unknown_writes(history, revision_history, &floors, &writers)
}

/// For each event, the newest revision in any earlier response.
pub(crate) struct Floors(BTreeMap<u64, i64>);

impl Floors {
    /// Builds the floors of a history that starts at the revision `base`.
    pub(crate) fn of(history: &[Record], base: i64) -> Self {
        let mut ends = BTreeMap::new();
        for (ended, ending) in history.iter().filter_map(|record| record.ended.as_ref()) {
            ends.extend(ending.revision().map(|revision| (ended.ordinal, revision)));
        }
        let mut newest = base;
        for revision in ends.values_mut() {
            newest = newest.max(*revision);
            *revision = newest;
        }
        ends.insert(0, base);
        Self(ends)
    }

    /// The newest revision that was known at a moment.
    pub(crate) fn at(&self, moment: Moment) -> i64 {
        let before = self.0.range(..moment.ordinal).next_back();
        before.map_or(1, |(_, revision)| *revision)
    }
}

/// Compares a response with the model. Returns whether the request made its revision. `free` says whether that is
/// possible: no other request made it, and it was not known before.
fn check_response(
    compactions: &Compactions<'_>,
    record: &Record,
    ending: &Ending,
    revision_history: &RevisionHistory,
    free: bool,
) -> Result<bool, Failure> {
    let revision = ending.revision().expect("an answer names its revision");
    let keys = |at| {
        revision_history
            .keys(at)
            .ok_or_else(|| wrong("revisions", record, "no such revision"))
    };
    let (claims, deleted, succeeded) = match ending {
        Ending::Read(Ok(response)) => {
            check_read(compactions, record, response, revision, revision_history)?;
            return Ok(false);
        }
        Ending::ReadTxnDone(Ok(response)) => {
            let seen = (revision, &keys(revision)?);
            check_read_txn(compactions, record, response, seen, revision_history)?;
            return Ok(false);
        }
        Ending::Wrote(CommandResponse::Compact { .. }) => {
            compactions.acknowledged(record, revision, revision_history)?;
            return Ok(false);
        }
        Ending::Wrote(CommandResponse::LeaseGranted(_)) => return Ok(false),
        Ending::Wrote(outcome) => written(record, outcome, revision, revision_history, free)?,
        _ => return Err(wrong("answers", record, "an answer of another kind")),
    };
    let before = if claims { revision - 1 } else { revision };
    let found = keys(before)?;
    let expected = record.op.effect(&found, revision);
    if (expected.deleted, expected.succeeded) != (deleted, succeeded) {
        let why = format!(
            "the model deletes {} and succeeds: {}",
            expected.deleted, expected.succeeded
        );
        return Err(wrong("answers", record, &why));
    }
    let happened = revision_history
        .revision(revision)
        .map(|it| it.changes.as_slice());
    let happened = if claims { happened.unwrap_or(&[]) } else { &[] };
    if expected.changes != happened {
        let happened = changes_in_words(happened);
        let why = format!("revision {revision} is {happened}, which is not what it asked for");
        return Err(wrong("durable", record, &why));
    }
    if let Ending::Wrote(CommandResponse::Txn(response)) = ending {
        check_txn_responses(
            compactions,
            record,
            response,
            (before, &found),
            revision_history,
        )?;
    }
    Ok(claims)
}

/// What the response to a write says: whether the write made its revision, how many keys it deleted, and whether the
/// guards of a transaction held.
fn written(
    record: &Record,
    outcome: &CommandResponse,
    revision: i64,
    revision_history: &RevisionHistory,
    free: bool,
) -> Result<(bool, i64, bool), Failure> {
    Ok(match outcome {
        CommandResponse::LeaseRevoked(_) => {
            let deleted = match free {
                true => revoked(record, revision, revision_history),
                false => 0,
            };
            (deleted > 0, deleted, false)
        }
        CommandResponse::Put(_) => (true, 0, false),
        CommandResponse::DeleteRange(response) => (response.deleted > 0, response.deleted, false),
        CommandResponse::Txn(response) => {
            let deleted = response.responses.iter().map(|op| match &op.response {
                Some(Response::ResponseDeleteRange(response)) => response.deleted,
                _ => 0,
            });
            (response.succeeded, deleted.sum(), response.succeeded)
        }
        _ => return Err(wrong("answers", record, "an answer of another kind")),
    })
}

/// How many keys a revocation deleted in a revision, if it made it. Only the history can tell.
fn revoked(record: &Record, revision: i64, revision_history: &RevisionHistory) -> i64 {
    let before = revision_history.keys(revision - 1).unwrap_or_default();
    let expected = record.op.effect(&before, revision);
    let happened = revision_history.revision(revision);
    match happened.is_some_and(|it| it.changes == expected.changes) {
        true => expected.deleted,
        false => 0,
    }
}

/// All reads of a read-only transaction belong to the revision in its response.
fn check_read_txn(
    compactions: &Compactions<'_>,
    record: &Record,
    response: &TxnResponse,
    (revision, keys): (i64, &Keys),
    revision_history: &RevisionHistory,
) -> Result<(), Failure> {
    if response.succeeded != record.op.effect(keys, revision).succeeded {
        let why = format!("its guards should hold: {}", !response.succeeded);
        return Err(wrong("answers", record, &why));
    }
    check_txn_responses(
        compactions,
        record,
        response,
        (revision, keys),
        revision_history,
    )
}

/// Checks the responses of a transaction's operations, which found these keys at a revision.
fn check_txn_responses(
    compactions: &Compactions<'_>,
    record: &Record,
    response: &TxnResponse,
    (found, keys): (i64, &Keys),
    revision_history: &RevisionHistory,
) -> Result<(), Failure> {
    let at = record.op.reads_at();
    let past = |at| {
        if at > found {
            None
        } else {
            revision_history.keys(at)
        }
    };
    let expected = record.op.responses(keys, found, past);
    let expected = expected.ok_or_else(|| wrong("answers", record, "no such revision"))?;
    if response.responses != expected {
        let answers = &response.responses;
        let why = format!("at revision {found} it should answer {expected:?} and not {answers:?}");
        return Err(wrong("answers", record, &why));
    }
    match at > 0 && response.succeeded {
        true => compactions.check_not_compacted(record, at),
        false => Ok(()),
    }
}

fn check_read(
    compactions: &Compactions<'_>,
    record: &Record,
    response: &RangeResponse,
    seen: i64,
    revision_history: &RevisionHistory,
) -> Result<(), Failure> {
    let asked_for = record.op.reads_at();
    let at = if asked_for > 0 { asked_for } else { seen };
    let keys = revision_history.keys(at).filter(|_| at <= seen);
    let keys = keys.ok_or_else(|| wrong("answers", record, "no such revision"))?;
    let Some(request) = record.op.range() else {
        return Err(wrong("answers", record, "a write answered as a read"));
    };
    let expected = RangeResult::of(&keys, &request);
    if !expected.is(response) {
        let why = format!("{response:?} at revision {at} should be {expected:?}");
        return Err(wrong("answers", record, &why));
    }
    compactions.check_not_compacted(record, at)
}

/// Whether this is a linearizable read of one key at the newest revision.
pub(crate) fn is_single_key_read(op: &Op) -> bool {
    matches!(op, Op::Read { end, revision: 0, serializable: false, .. } if end.is_empty())
}

fn wrong(checker: &'static str, record: &Record, why: &str) -> Failure {
    Failure::new(checker, format!("{record}\n  {why}"))
}

#[cfg(test)]
mod tests;
