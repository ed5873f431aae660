//! Checks membership changes as clients see them:
//!
//! - An acknowledged change was applied exactly once, before it was acknowledged.
//! - A rejected change was never applied, and there was a reason to reject it.
//! - No change was applied that nobody requested.
//! - A linearizable member list includes everything that was committed before the request.

use std::collections::BTreeSet;

use metastore_core::api::error::MembershipError;
use metastore_core::api::error::RequestError;
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::response::MemberInfo;

use crate::Failure;
use crate::history::{Ending, Record};
use crate::memberships::{Committed, Memberships, Step};
use crate::model::Op;

/// Checks all changes and lists. With `auto_promote_learners`, a promotion needs no request.
///
/// # Errors
/// If a check fails.
pub fn check(
    history: &[Record],
    memberships: &Memberships,
    auto_promote_learners: bool,
) -> Result<(), Failure> {
    let mut made = BTreeSet::new();
    let mut unknown = Vec::new();
    for record in history {
        let ended = record.ended.as_ref();
        match (&record.op, ended.map(|(_, ending)| ending)) {
            (Op::List { serializable }, Some(Ending::Listed(list))) => {
                let floor = if *serializable {
                    None
                } else {
                    known_before(memberships, record)
                };
                listed(memberships, record, list, floor)?;
            }
            (Op::Change(change), Some(Ending::Changed(list))) => {
                let index = acknowledged(memberships, record, change)?;
                listed(memberships, record, list, Some(index))?;
                if !made.insert(index) {
                    return Err(wrong(record, "another one was acknowledged for it, too"));
                }
            }
            (Op::Change(change), Some(Ending::Refused(RequestError::Membership(error)))) => {
                refused(memberships, record, change, *error)?;
            }
            (Op::Change(change), ending) if !ending.is_some_and(Ending::had_no_effect) => {
                unknown.push((record, change));
            }
            _ => {}
        }
    }
    for committed in memberships.committed() {
        let index = committed.configuration.index;
        let is_automatic = auto_promote_learners && matches!(committed.step, Step::Promoted { .. });
        if committed.step == Step::Internal || is_automatic || made.contains(&index) {
            continue;
        }
        let asked = unknown.iter().position(|(record, change)| {
            record.begun.ordinal < committed.shown && matches(change, &committed.step)
        });
        let Some(place) = asked else {
            let details = format!("no request explains {:?}", committed.step);
            return Err(Failure::new("changes", details));
        };
        unknown.swap_remove(place);
    }
    Ok(())
}

/// The committed step that an acknowledged change caused.
fn acknowledged(
    memberships: &Memberships,
    record: &Record,
    change: &MembershipChange,
) -> Result<u64, Failure> {
    let mut within = memberships.committed().filter(|committed| {
        committed.shown > record.begun.ordinal && committed.shown <= end_of(record)
    });
    match within.find(|committed| matches(change, &committed.step)) {
        Some(committed) => Ok(committed.configuration.index),
        None => Err(wrong(record, "it was not in force then")),
    }
}

/// Whether a step is what a change requested.
fn matches(change: &MembershipChange, step: &Step) -> bool {
    match (change, step) {
        (
            MembershipChange::Add {
                id,
                peer_urls,
                learner,
            },
            Step::Added { id: added, peer },
        ) => (id, peer_urls, *learner) == (added, &peer.urls, !peer.added_as_voter),
        (MembershipChange::Remove { id }, Step::Removed { id: removed }) => id == removed,
        (MembershipChange::Update { id, peer_urls }, Step::Updated { id: updated, urls }) => {
            (id, peer_urls) == (updated, urls)
        }
        (MembershipChange::Promote { id }, Step::Promoted { id: promoted }) => id == promoted,
        _ => false,
    }
}

/// The entry of the newest membership that was committed before this request.
fn known_before(memberships: &Memberships, record: &Record) -> Option<u64> {
    let before = |committed: &&Committed| committed.shown < record.begun.ordinal;
    let newest = memberships.committed().take_while(before).last();
    Some(newest.map_or(0, |committed| committed.configuration.index))
}

/// A list is a membership that was committed before the response, and not older than `floor`, if that is given.
fn listed(
    memberships: &Memberships,
    record: &Record,
    list: &[MemberInfo],
    floor: Option<u64>,
) -> Result<(), Failure> {
    // The initial membership needs no commit.
    let known = |committed: &&Committed| {
        committed.shown <= end_of(record) || committed.configuration.index == 0
    };
    let mut fits = memberships
        .committed()
        .take_while(known)
        .filter(|committed| {
            committed.configuration.index >= floor.unwrap_or(0)
                && committed.configuration.is_listed_as(list)
        });
    // A member that knows no membership yet returns an empty list.
    if fits.next().is_some() || floor.is_none() && list.is_empty() {
        return Ok(());
    }
    let why = format!("no membership from entry {floor:?} on that was in force says {list:?}");
    Err(wrong(record, &why))
}

/// An error has a reason in a membership that was committed before the response. It need not be the newest: a leader
/// that is cut off decides by what it knows.
fn refused(
    memberships: &Memberships,
    record: &Record,
    change: &MembershipChange,
    error: MembershipError,
) -> Result<(), Failure> {
    // As in a member list, the initial membership needs no commit.
    let mut known = memberships
        .committed()
        .take_while(|it| it.shown <= end_of(record) || it.configuration.index == 0);
    let is_member =
        |committed: &Committed, id: u64| committed.configuration.members.contains_key(&id);
    let left = |committed: &Committed, id: u64| committed.step == Step::Removed { id };
    let taken = |committed: &Committed, id: u64, urls: &[String]| {
        let mut others = committed
            .configuration
            .members
            .iter()
            .filter(|(other, _)| **other != id);
        others.any(|(_, peer)| urls.iter().any(|url| peer.urls.contains(url)))
    };
    // In a member list a new voter is one from the start.
    let votes = |committed: &Committed, id: u64| {
        let of = &committed.configuration;
        let peer = of.members.get(&id);
        peer.is_some_and(|peer| peer.added_as_voter || of.is_voter(id))
    };
    let voters = |committed: &Committed| {
        let ids = committed.configuration.members.keys();
        ids.filter(|id| votes(committed, **id)).count()
    };
    use MembershipChange::{Add, Promote, Remove, Update};
    let check_error = match (error, change) {
        (MembershipError::IdExists, Add { id, .. }) => known.any(|it| is_member(it, *id)),
        (MembershipError::UrlExists, Add { id, peer_urls, .. } | Update { id, peer_urls }) => {
            known.any(|it| taken(it, *id, peer_urls))
        }
        (MembershipError::NotFound, Add { id, .. }) => known.any(|it| left(it, *id)),
        (MembershipError::NotFound, Remove { id } | Update { id, .. } | Promote { id }) => {
            known.any(|it| !is_member(it, *id))
        }
        (MembershipError::NotLearner, Promote { id }) => known.any(|it| votes(it, *id)),
        (MembershipError::TooManyLearners, Add { learner: true, .. }) => {
            known.any(|it| it.configuration.members.keys().any(|id| !votes(it, *id)))
        }
        // These errors are trusted about lagging, stopped or unreachable members, but not about whether that matters.
        // Whether a member votes already is checked last.
        (MembershipError::NotInSync | MembershipError::NotEnoughStarted, Promote { id }) => {
            known.any(|it| is_member(it, *id))
        }
        (MembershipError::NotEnoughStarted, Add { learner: true, .. }) => false,
        (MembershipError::NotEnoughStarted | MembershipError::Unhealthy, Add { .. }) => {
            known.any(|it| voters(it) > 1)
        }
        // The same holds for a member that does not exist.
        (MembershipError::NotEnoughStarted, Remove { id }) => {
            known.any(|it| votes(it, *id) || !is_member(it, *id))
        }
        (MembershipError::Unhealthy, Remove { id }) => known.any(|it| votes(it, *id)),
        _ => false,
    };
    match check_error {
        true => Ok(()),
        false => Err(wrong(record, "no membership explains the error")),
    }
}

fn end_of(record: &Record) -> u64 {
    record
        .ended
        .as_ref()
        .map_or(u64::MAX, |(ended, _)| ended.ordinal)
}

fn wrong(record: &Record, why: &str) -> Failure {
    Failure::new("changes", format!("{record}\n  {why}"))
}

#[cfg(test)]
mod tests;
