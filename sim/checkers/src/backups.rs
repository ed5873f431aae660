//! Checks that a restore reproduces the state that was backed up: keys with their history, leases, users and roles.

use metastore_core::state::StateView;
use metastore_proto::etcdserverpb::RangeRequest;

use super::Failure;
use super::revision_history::RevisionHistory;
use crate::model::{OPEN, RangeResult};

/// The result of a restore.
pub struct Restored {
    /// The state with which a restored member starts.
    pub state: StateView,
    /// The fingerprint from which the id of the new cluster is derived.
    pub fingerprint: String,
    /// The number of leases that keys referred to but the backup lacked, as reported to the operator.
    pub missing_leases: usize,
}

/// Checks that two restores have the same fingerprint exactly when they have the same state. Otherwise, members with
/// different data could form one cluster, or members with the same data could not.
///
/// # Errors
/// Fails if only the fingerprints or only the states are equal.
pub fn check_fingerprints(one: &Restored, other: &Restored) -> Result<(), Failure> {
    let [ours, theirs] = [&one.state, &other.state].map(|it| {
        let revisions = (it.kv.revision(), it.kv.compact_revision());
        (revisions, it.kv.state_hash(), leases(it), permissions(it))
    });
    if (ours == theirs) == (one.fingerprint == other.fingerprint) {
        return Ok(());
    }
    let details = format!(
        "{ours:?} has the fingerprint {}, and {theirs:?} has {}",
        one.fingerprint, other.fingerprint
    );
    Err(Failure::new("backups", details))
}

/// Checks the restore of a backup of `taken` that omitted the leases. The restore must create the leases that have
/// keys, and report their number.
///
/// # Errors
/// Fails if the restore has different leases or reports a different number.
pub fn check_missing_leases(restored: &Restored, taken: &StateView) -> Result<(), Failure> {
    let with_keys = taken.leases.iter().filter(|(_, it)| !it.keys.is_empty());
    let expected: Vec<i64> = with_keys.map(|(id, _)| id).collect();
    let found: Vec<i64> = restored.state.leases.iter().map(|(id, _)| id).collect();
    if found == expected && restored.missing_leases == expected.len() {
        return Ok(());
    }
    let details = format!(
        "keys name the leases {expected:?}, and a restore creates {found:?} and reports {}",
        restored.missing_leases
    );
    Err(Failure::new("backups", details))
}

/// Compares a restored state with the state that was backed up (`taken`), and its keys at recent revisions with the
/// revision history.
///
/// # Errors
/// Fails at the first difference.
pub fn check(
    restored: &StateView,
    taken: &StateView,
    history: &RevisionHistory,
) -> Result<(), Failure> {
    let wrong = |what: String| Err(Failure::new("backups", format!("after a restore {what}")));
    let revisions = |it: &StateView| (it.kv.revision(), it.kv.compact_revision());
    if revisions(restored) != revisions(taken) {
        let (restored, taken) = (revisions(restored), revisions(taken));
        return wrong(format!(
            "revision and compact revision are {restored:?}, not {taken:?}"
        ));
    }
    if leases(restored) != leases(taken) {
        return wrong(format!(
            "the leases are {:?}, not {:?}",
            leases(restored),
            leases(taken)
        ));
    }
    if permissions(restored) != permissions(taken) {
        return wrong(format!(
            "the permissions are {}, not {}",
            permissions(restored),
            permissions(taken)
        ));
    }
    let (newest, compacted) = revisions(restored);
    for revision in compacted.max(history.base()).max(newest - REVISIONS_MAX)..=newest {
        // A member may have applied more than it has published.
        let Some(keys) = history.keys(revision) else {
            break;
        };
        let all = RangeRequest {
            key: OPEN.to_vec(),
            range_end: OPEN.to_vec(),
            revision,
            ..RangeRequest::default()
        };
        let found = restored.kv.range(&all);
        if !found
            .as_ref()
            .is_ok_and(|it| RangeResult::of(&keys, &all).is(it))
        {
            return wrong(format!("revision {revision} is {found:?}"));
        }
    }
    match restored.kv.state_hash() == taken.kv.state_hash() {
        true => Ok(()),
        false => wrong(format!(
            "the history before revision {newest} has another hash"
        )),
    }
}

fn leases(state: &StateView) -> Vec<(i64, i64, i64)> {
    let all = state.leases.iter();
    all.map(|(id, it)| (id, it.ttl_seconds, it.remaining_seconds))
        .collect()
}

fn permissions(state: &StateView) -> String {
    let auth = &state.auth;
    let users: Vec<_> = auth
        .user_names()
        .into_iter()
        .map(|it| (auth.roles_of(&it), it))
        .collect();
    let roles: Vec<_> = auth
        .role_names()
        .into_iter()
        .map(|it| (auth.permissions_of(&it), it))
        .collect();
    format!("{:?}", (auth.is_enabled(), auth.revision(), users, roles))
}

/// Earlier revisions are compared only by the hash: reading each would take longer than the run.
const REVISIONS_MAX: i64 = 30;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metastore_core::api::command::Request;
    use metastore_core::state::State;

    use super::super::revision_history::tests::{shown_by, store_with};
    use super::*;
    use crate::model::Op;

    fn state_after(ops: &[Op]) -> StateView {
        let mut state = State::new();
        let requests = ops.iter().filter_map(Op::request);
        for (index, request) in (0..).zip(requests.map(Request::into)) {
            state.apply(index, &request).expect("a valid request");
        }
        state.view()
    }

    fn restored(value: &str, fingerprint: &str, missing_leases: usize) -> Restored {
        Restored {
            state: state_after(&[Op::put(b"k".to_vec(), value.into())]),
            fingerprint: fingerprint.into(),
            missing_leases,
        }
    }

    #[test]
    fn fingerprints_are_equal_exactly_if_the_states_are() {
        let passes = |value, fingerprint| {
            check_fingerprints(&restored("a", "1", 0), &restored(value, fingerprint, 0)).is_ok()
        };
        assert!(passes("a", "1") && passes("b", "2"));
        assert!(!passes("a", "2") && !passes("b", "1"));
    }

    #[test]
    fn a_wrong_number_of_missing_leases_is_noticed() {
        let taken = restored("a", "", 0).state;
        assert!(check_missing_leases(&restored("a", "", 0), &taken).is_ok());
        assert!(check_missing_leases(&restored("a", "", 1), &taken).is_err());
    }

    #[test]
    fn a_restore_with_other_keys_revisions_or_leases_is_noticed() {
        let mut history = RevisionHistory::default();
        let learnt = history.learn(1, &shown_by(&store_with("a"), 2, 1), Duration::ZERO);
        learnt.expect("an honest store");
        let put = |value: &str| Op::put(b"k".to_vec(), value.into());
        let is_right = |restored: &[Op], taken: &[Op]| {
            check(&state_after(restored), &state_after(taken), &history).is_ok()
        };
        assert!(is_right(&[put("a")], &[put("a")]));
        assert!(!is_right(&[put("b")], &[put("b")]));
        assert!(!is_right(&[], &[put("a")]));
        assert!(!is_right(
            &[put("a")],
            &[
                put("a"),
                Op::Grant {
                    id: 1,
                    ttl_seconds: 5
                }
            ]
        ));
    }
}
