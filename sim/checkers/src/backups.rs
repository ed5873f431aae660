//! A restore gives the state that the backup was taken of: keys with their history, leases, users and roles.

use metastore_core::state::StateView;
use metastore_proto::etcdserverpb::RangeRequest;

use super::Failure;
use super::revision_history::RevisionHistory;
use crate::model::{OPEN, RangeResult};

/// Compares a restored state with the state of the member, and its keys at each revision with the revision history.
///
/// # Errors
/// If anything differs.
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
    if rights(restored) != rights(taken) {
        return wrong(format!(
            "the rights are {}, not {}",
            rights(restored),
            rights(taken)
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

fn rights(state: &StateView) -> String {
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
