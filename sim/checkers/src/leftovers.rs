//! Checks that members discard all state about a member once it is removed.
//!
//! Member ids are never reused, so leftover state does no immediate harm. But it grows with every removal, and it can
//! make a member wait for a peer that will never answer.

use metastore_core::api::response::MemberInfo;
use metastore_core::member::Kept;

use crate::Failure;
use crate::memberships::{Configuration, Memberships, Step};

/// Checks the member list of a member whose applied index is `applied`.
///
/// # Errors
/// Fails if the list contains a member whose removal has been applied.
pub fn check_listed(
    memberships: &Memberships,
    applied: u64,
    listed: &[MemberInfo],
) -> Result<(), Failure> {
    let mut committed = memberships.committed();
    let removal = committed.rfind(|it| {
        let is_listed = listed
            .iter()
            .any(|member| it.step == Step::Removed { id: member.id });
        it.configuration.index <= applied && is_listed
    });
    match removal.map(|it| (&it.step, it.configuration.index)) {
        Some((Step::Removed { id }, index)) => wrong(format!(
            "it lists m{id}, whose removal it has applied with entry {index}"
        )),
        _ => Ok(()),
    }
}

/// Checks a member of a quiescent cluster that has applied the newest membership. The member must list exactly those
/// members, with their URLs and roles, and keep no state about any other. A leader must replicate to exactly those
/// members.
///
/// # Errors
/// Fails if anything is left over or missing.
pub fn check_at_rest(
    newest: &Configuration,
    listed: &[MemberInfo],
    kept: &Kept,
) -> Result<(), Failure> {
    let mut entries = kept.entries.iter();
    if let Some((what, id)) = entries.find(|(_, id)| !newest.members.contains_key(id)) {
        return wrong(format!(
            "it keeps {what} of m{id}, and there are only {newest}"
        ));
    }
    if !newest.is_listed_as(listed) {
        return wrong(format!("it lists {listed:?}, and there are {newest}"));
    }
    match &kept.replicated_to {
        Some(ids) if !ids.iter().eq(newest.members.keys()) => {
            wrong(format!("it replicates to {ids:?}, and there are {newest}"))
        }
        _ => Ok(()),
    }
}

fn wrong(details: String) -> Result<(), Failure> {
    Err(Failure::new("leftovers", details))
}

#[cfg(test)]
mod tests {
    use metastore_core::raft::types::Peer;

    use super::*;

    fn info(id: u64, is_learner: bool) -> MemberInfo {
        MemberInfo {
            id,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner,
        }
    }

    #[test]
    fn at_rest_nothing_is_left_of_a_removal_and_nothing_lacks_after_an_addition_or_a_promotion() {
        let peer = Peer {
            urls: Vec::new(),
            added_as_voter: false,
        };
        let newest = Configuration {
            term: 1,
            index: 9,
            voters: vec![[1, 3].into()],
            members: [(1, peer.clone()), (3, peer)].into(),
        };
        let holds = |listed: &[MemberInfo], about: u64, replicated_to: &[u64]| {
            let kept = Kept {
                entries: vec![("a pending call", about)],
                replicated_to: Some(replicated_to.to_vec()),
            };
            check_at_rest(&newest, listed, &kept).is_ok()
        };
        let listed = [info(1, false), info(3, false)];
        assert!(holds(&listed, 3, &[1, 3]));
        assert!(!holds(&listed, 2, &[1, 3]));
        assert!(!holds(&listed, 3, &[1, 2, 3]));
        assert!(!holds(&listed, 3, &[1]));
        assert!(!holds(&listed[..1], 3, &[1, 3]));
        assert!(!holds(&[info(1, false), info(3, true)], 3, &[1, 3]));
    }
}
