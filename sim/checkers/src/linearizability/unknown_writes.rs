//! Checks the revisions that no acknowledged request created. Each must come either from the expiry of a lease or from
//! a request with an unknown outcome. Such a request is applied at most once, and not before it was sent.

use std::collections::BTreeMap;

use metastore_core::api::response::CommandResponse;
use metastore_core::state::concurrency;

use super::{Floors, UNCHECKED_PREFIX};
use crate::Failure;
use crate::history::{Ending, Record};
use crate::leases::{LeaseEnd, lease_ended_by};
use crate::model::{Effect, Keys, Op, changes_in_words};
use crate::revision_history::{Revision, RevisionHistory};

/// Matches each unexplained revision with a different request. Returns the revisions that only the expiry of a lease
/// can explain.
pub(super) fn check_unknown_writes(
    history: &[Record],
    revision_history: &RevisionHistory,
    floors: &Floors,
    writers: &BTreeMap<i64, &Record>,
) -> Result<Vec<LeaseEnd>, Failure> {
    let rewrites: Vec<Record> = history.iter().filter_map(rewrite).collect();
    let mut unknown: Vec<&Record> = history.iter().filter(|it| is_unknown(it)).collect();
    unknown.extend(&rewrites);
    let mut causes = Causes::of(history, unknown.len());
    let (mut open, mut ends) = (Vec::new(), Vec::new());
    for revision in revision_history.known() {
        if writers.contains_key(&revision) {
            continue;
        }
        let before = revision_history.keys(revision - 1);
        let before = before.expect("the history has no gaps");
        let happened = revision_history.revision(revision);
        let happened = happened.expect("it is in the history");
        if happened
            .changes
            .iter()
            .all(|(key, _)| key.starts_with(UNCHECKED_PREFIX))
        {
            continue;
        }
        let explains = |record: &Record| {
            floors.at(record.begun) < revision
                && record.begun.time <= happened.shown_at
                && explains_revision(&record.op, &before, revision, happened)
        };
        let writers = unknown.iter().enumerate();
        let writers = writers.filter(|(_, record)| explains(record));
        let mut possible: Vec<usize> = writers.map(|(place, _)| place).collect();
        if let Some(id) = lease_ended_by(&happened.changes, &before) {
            if possible.is_empty() {
                ends.push(LeaseEnd {
                    id,
                    revision,
                    shown_at: happened.shown_at,
                });
            }
            // A lease ends once, whatever the reason.
            possible.retain(|place| !matches!(unknown[*place].op, Op::Revoke { .. }));
            possible.extend(causes.ends_of(id));
        }
        open.push((revision, possible));
    }
    match match_causes(&open, causes.count) {
        None => Ok(ends),
        Some(revision) => {
            let changes = revision_history.revision(revision).map(|it| &it.changes);
            let details = format!(
                "revision {revision} is {}, and no request explains it",
                changes_in_words(changes.expect("it is in the history"))
            );
            Err(Failure::new("once", details))
        }
    }
}

/// Whether the outcome of a request is unknown.
fn is_unknown(record: &Record) -> bool {
    match &record.ended {
        None => true,
        Some((_, ending)) => ending.revision().is_none() && !ending.had_no_effect(),
    }
}

/// The put that a member makes for a campaign which has found its key, or may have. No response names its revision.
fn rewrite(record: &Record) -> Option<Record> {
    let Op::Campaign {
        name, lease, value, ..
    } = &record.op
    else {
        return None;
    };
    let has_found = match &record.ended {
        Some((_, Ending::Wrote(CommandResponse::Txn(txn)))) => !txn.succeeded,
        _ => is_unknown(record),
    };
    has_found.then(|| Record {
        op: Op::Put {
            key: concurrency::key(name, *lease),
            value: value.clone(),
            lease: *lease,
        },
        ended: None,
        ..*record
    })
}

/// Whether a request does what a revision did.
fn explains_revision(op: &Op, before: &Keys, revision: i64, happened: &Revision) -> bool {
    let mut records = happened.changes.iter().map(|(_, record)| record);
    // Most requests can be told apart by their values.
    let may_be = match op.own_value() {
        Some(own) => records.any(|it| it.as_ref().is_some_and(|kv| kv.value == own)),
        None => records.all(Option::is_none),
    };
    let Effect { changes, .. } = match may_be {
        true => op.effect(before, revision),
        false => return false,
    };
    changes == happened.changes
}

/// The possible causes of revisions, by number: first the unknown requests, then the ends of leases.
struct Causes {
    count: usize,
    granted: BTreeMap<i64, usize>,
    ends: BTreeMap<i64, Vec<usize>>,
}

impl Causes {
    fn of(history: &[Record], unknown: usize) -> Self {
        let mut granted = BTreeMap::new();
        for record in history {
            if let Op::Grant { id, .. } = record.op {
                *granted.entry(id).or_insert(0) += 1;
            }
        }
        Self {
            count: unknown,
            granted,
            ends: BTreeMap::new(),
        }
    }

    /// The possible ends of a lease: one for each grant.
    fn ends_of(&mut self, id: i64) -> &[usize] {
        let (count, granted) = (&mut self.count, &self.granted);
        self.ends.entry(id).or_insert_with(|| {
            let times = granted.get(&id).copied().unwrap_or(1);
            let first = *count;
            *count += times;
            (first..*count).collect()
        })
    }
}

/// Assigns a different cause to each revision, by bipartite matching. Returns the first revision without one.
fn match_causes(open: &[(i64, Vec<usize>)], causes: usize) -> Option<i64> {
    let mut given: Vec<Option<usize>> = vec![None; causes];
    for place in 0..open.len() {
        let mut tried = vec![false; causes];
        if !find_cause(open, place, &mut given, &mut tried) {
            return Some(open[place].0);
        }
    }
    None
}

/// Finds a free cause, or one whose revision can take another, along an augmenting path.
fn find_cause(
    open: &[(i64, Vec<usize>)],
    place: usize,
    given: &mut [Option<usize>],
    tried: &mut [bool],
) -> bool {
    for &cause in &open[place].1 {
        if std::mem::replace(&mut tried[cause], true) {
            continue;
        }
        let free = match given[cause] {
            None => true,
            Some(other) => find_cause(open, other, given, tried),
        };
        if free {
            given[cause] = Some(place);
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::match_causes;

    #[test]
    fn causes_are_reassigned_until_each_revision_has_one() {
        let both = vec![0, 1];
        let open = [(2, both.clone()), (3, vec![0]), (4, vec![1, 2])];
        assert_eq!(match_causes(&open, 3), None);
        let scarce = [(2, both.clone()), (3, vec![0]), (4, both)];
        assert_eq!(match_causes(&scarce, 3), Some(4));
        assert_eq!(match_causes(&[(2, Vec::new())], 0), Some(2));
    }
}
