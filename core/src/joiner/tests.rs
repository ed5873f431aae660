//! The interleavings of a bootstrap that are too rare for the simulator.

use super::*;

const LIST: &str = "a=A,b=B,c=C";

fn empty(name: &str, id: u64) -> JoinResponse {
    JoinResponse::Empty {
        name: name.into(),
        id,
        list: LIST.into(),
        may_bootstrap: true,
    }
}

fn added(cluster_id: u64, ids: &[u64]) -> JoinResponse {
    let members = ids.iter().map(|id| (*id, Vec::new())).collect();
    JoinResponse::Member(
        ClusterDescription {
            id: cluster_id,
            members,
            is_initial: false,
        },
        Verdict::Added,
    )
}

fn round(joiner: &mut Joiner, responses: &[JoinResponse]) -> Decision {
    joiner.begin_round(LIST);
    joiner.end_round(responses, true)
}

#[test]
fn a_bootstrap_needs_two_consecutive_rounds_with_the_same_ids() {
    let mut first = Joiner::new("a".into(), 1, None);
    for id in [3, 4] {
        assert_eq!(
            round(&mut first, &[empty("b", 2), empty("c", id)]),
            Decision::Continue
        );
    }
    assert_eq!(
        round(&mut first, &[empty("b", 2), empty("b", 2)]),
        Decision::Wait(Obstacle::MemberIsSilent)
    );
    let all = [empty("b", 2), empty("c", 4)];
    assert_eq!(round(&mut first, &all), Decision::Continue);
    assert!(
        matches!(round(&mut first, &all), Decision::Start(it) if it.members.keys().eq(&[1, 2, 4]))
    );
}

#[test]
fn a_member_that_has_agreed_to_a_bootstrap_ignores_a_late_response_of_a_lost_cluster() {
    let (mut first, mut second) = (
        Joiner::new("a".into(), 1, None),
        Joiner::new("b".into(), 2, None),
    );
    second.begin_round(LIST);
    round(&mut first, &[empty("b", 2), empty("c", 3)]);
    second.answer(&first.begin_round(LIST).0);
    assert_eq!(
        second.end_round(&[added(7, &[9, 2, 3])], false),
        Decision::Continue
    );
}

#[test]
fn old_data_backups_or_another_list_on_one_member_prevent_a_bootstrap() {
    let third = |list: &str, may_bootstrap| JoinResponse::Empty {
        name: "c".into(),
        id: 3,
        list: list.into(),
        may_bootstrap,
    };
    for (response, obstacle) in [
        (JoinResponse::HasOldData("c".into()), Obstacle::NoQuorum),
        (third(LIST, false), Obstacle::Backups),
        (third("a=A,b=B,c=C,d=D", true), Obstacle::ListsDiffer),
    ] {
        let mut first = Joiner::new("a".into(), 1, None);
        assert_eq!(
            round(&mut first, &[empty("b", 2), response]),
            Decision::Wait(obstacle)
        );
    }
}

#[test]
fn old_data_are_given_up_only_after_their_cluster_has_removed_their_member() {
    let mut joiner = Joiner::new(
        "a".into(),
        1,
        Some(Owner {
            cluster_id: 7,
            member_id: 9,
        }),
    );
    assert_eq!(
        round(&mut joiner, &[empty("b", 2), empty("c", 3)]),
        Decision::Wait(Obstacle::NoQuorum)
    );
    for response in [added(8, &[1, 2]), added(7, &[1, 2, 9])] {
        assert_eq!(
            round(&mut joiner, &[response]),
            Decision::Wait(Obstacle::ForeignData)
        );
    }
    assert!(matches!(
        round(&mut joiner, &[added(7, &[1, 2])]),
        Decision::Start(_)
    ));
}

#[test]
fn a_silent_member_is_no_reason_to_force_a_new_cluster() {
    assert_eq!(may_force(LIST, &[]), None);
    assert_eq!(may_force(LIST, &[empty("b", 2), empty("b", 2)]), None);
    assert_eq!(may_force(LIST, &[empty("b", 2), empty("c", 3)]), Some(true));
    assert_eq!(may_force("a=A", &[]), Some(true));
}
