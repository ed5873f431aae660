//! Tests that violate each property of memberships once.

use super::*;

/// A membership at an index, all in one term, with uniform or joint voters. All others are learners.
pub(crate) fn configuration(index: u64, voters: &[&[u64]], members: &[u64]) -> Configuration {
    let peer = |id: &u64| Peer {
        urls: vec![format!("http://m{id}")],
        added_as_voter: false,
    };
    Configuration {
        term: 1,
        index,
        voters: voters
            .iter()
            .map(|set| set.iter().copied().collect())
            .collect(),
        members: members.iter().map(|id| (*id, peer(id))).collect(),
    }
}

fn observation<'a>(id: u64, stored: &'a StoredMembership) -> Observation<'a> {
    Observation {
        id,
        term: 1,
        leads: false,
        applied_index: 1,
        applied: stored,
        newest: stored,
        ordinal: 1,
    }
}

/// Committed memberships, one after the other.
pub(crate) fn committed(steps: Vec<Configuration>) -> Result<Memberships, Failure> {
    let nothing = StoredMembership::default();
    let mut memberships = Memberships::default();
    for (ordinal, configuration) in (10..).step_by(10).zip(steps) {
        let observation = Observation {
            ordinal,
            ..observation(1, &nothing)
        };
        memberships.committed_by(configuration, &observation)?;
    }
    Ok(memberships)
}

fn objects(steps: Vec<Configuration>) -> bool {
    committed(steps).is_err_and(|failure| failure.checker == "membership")
}

#[test]
fn memberships_change_one_member_at_a_time() {
    let steps = vec![
        configuration(0, &[&[1, 2, 3]], &[1, 2, 3]),
        configuration(5, &[&[1, 2, 3], &[1, 2]], &[1, 2, 3]),
        configuration(6, &[&[1, 2]], &[1, 2]),
        configuration(9, &[&[1, 2]], &[1, 2, 4]),
        configuration(11, &[&[1, 2], &[1, 2, 4]], &[1, 2, 4]),
        configuration(12, &[&[1, 2, 4]], &[1, 2, 4]),
    ];
    let memberships = committed(steps).expect("these are the steps that there are");
    let steps: Vec<&Step> = memberships
        .committed()
        .map(|committed| &committed.step)
        .collect();
    assert_eq!(steps[2], &Step::Removed { id: 3 });
    assert!(matches!(steps[3], Step::Added { id: 4, .. }));
    assert_eq!(steps[4], &Step::Promoted { id: 4 });
    assert_eq!(steps[5], &Step::Internal);
    assert!(memberships.check_removed(3).is_ok() && memberships.check_removed(2).is_err());
    // It was removed at 6. Members that have not applied that may still vote for it.
    assert!(memberships.check_vote(1, 3, 5).is_ok() && memberships.check_vote(1, 3, 6).is_err());
}

#[test]
fn steps_without_quorum_intersection_or_with_a_used_id_are_noticed() {
    let first = || configuration(0, &[&[1, 2, 3]], &[1, 2, 3]);
    // Two members at once, and quorums that do not intersect.
    assert!(objects(vec![
        first(),
        configuration(3, &[&[1, 2, 3]], &[1, 2, 3, 4, 5])
    ]));
    let alone = configuration(3, &[&[3]], &[1, 2, 3]);
    assert!(objects(vec![first(), alone]));
    // A voter that loses its vote but stays a member, and one that was never a member.
    assert!(objects(vec![
        first(),
        configuration(3, &[&[1, 2]], &[1, 2, 3])
    ]));
    assert!(objects(vec![
        first(),
        configuration(3, &[&[1, 2, 3, 4]], &[1, 2, 3])
    ]));
    // An id that is used again.
    let back = vec![
        configuration(0, &[&[1]], &[1, 2]),
        configuration(3, &[&[1]], &[1]),
        configuration(4, &[&[1]], &[1, 2]),
    ];
    assert!(objects(back));
}

#[test]
fn two_sequences_of_memberships_are_noticed() {
    let first = || configuration(0, &[&[1]], &[1]);
    let other = || configuration(4, &[&[1]], &[1, 3]);
    assert!(objects(vec![
        first(),
        configuration(4, &[&[1]], &[1, 2]),
        other()
    ]));
    assert!(objects(vec![
        first(),
        configuration(5, &[&[1]], &[1, 2]),
        other()
    ]));
}

#[test]
fn a_leader_without_a_quorum_of_its_membership_is_noticed() {
    let voters = configuration(0, &[&[1, 2, 3]], &[1, 2, 3]);
    let nothing = StoredMembership::default();
    let mut memberships = committed(vec![voters.clone()]).expect("the first one");
    let verdict = |memberships: &Memberships, id, newest| {
        let observation = Observation {
            term: 2,
            ..observation(id, &nothing)
        };
        memberships
            .check_elected(&observation, newest)
            .map_err(|it| it.checker)
    };
    memberships.vote(1, 2, 1);
    // A vote of another term, a vote for another candidate, and a vote of a removed member.
    memberships.vote(2, 1, 1);
    memberships.vote(3, 2, 3);
    memberships.vote(9, 2, 1);
    assert_eq!(verdict(&memberships, 1, &voters), Err("membership"));
    memberships.vote(2, 2, 1);
    assert_eq!(verdict(&memberships, 1, &voters), Ok(()));
    let without = configuration(0, &[&[2, 3]], &[2, 3]);
    assert_eq!(verdict(&memberships, 1, &without), Err("membership"));
    // With all votes it may still be needed, unless it has applied its removal. All have applied the first entry here.
    memberships.vote(3, 2, 1);
    assert_eq!(verdict(&memberships, 1, &without), Err("membership"));
    let without = configuration(2, &[&[2, 3]], &[2, 3]);
    assert_eq!(verdict(&memberships, 1, &without), Ok(()));
    // A leader without a membership that was committed in an earlier term.
    let next = configuration(7, &[&[1, 2, 3]], &[1, 2, 3, 4]);
    memberships
        .committed_by(next.clone(), &observation(2, &nothing))
        .expect("one more");
    assert_eq!(verdict(&memberships, 1, &voters), Err("membership"));
    assert_eq!(verdict(&memberships, 1, &next), Ok(()));
}

#[test]
fn a_promotion_of_a_lagging_member_is_noticed() {
    let before = configuration(1, &[&[1]], &[1, 2]);
    let memberships = committed(vec![before]).expect("the first one");
    let nothing = StoredMembership::default();
    let joint = configuration(50, &[&[1], &[1, 2]], &[1, 2]);
    let observation = Observation {
        applied_index: 100,
        ..observation(1, &nothing)
    };
    let verdict = |has| {
        memberships
            .check_caught_up(&observation, &joint, |_| has)
            .map_err(|it| it.checker)
    };
    assert_eq!(verdict(89), Err("membership"));
    assert_eq!(verdict(90), Ok(()));
}

#[test]
fn a_list_has_all_that_the_membership_has() {
    let joining = Peer {
        urls: vec!["http://m3".into()],
        added_as_voter: true,
    };
    let mut membership = configuration(1, &[&[1]], &[1, 2, 3]);
    membership.members.insert(3, joining);
    let info = |id: u64, is_learner| MemberInfo {
        id,
        name: String::new(),
        peer_urls: vec![format!("http://m{id}")],
        client_urls: Vec::new(),
        is_learner,
    };
    let list = [info(1, false), info(2, true), info(3, false)];
    assert!(membership.is_listed_as(&list));
    assert!(!membership.is_listed_as(&list[..2]));
    assert!(!membership.is_listed_as(&[info(1, false), info(2, false), info(3, false)]));
}
