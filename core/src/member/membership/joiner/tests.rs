//! The interleavings of a bootstrap that are too rare for the simulator.

use super::*;
use crate::member::membership::fence::tests::{forced, standing};

const LIST: &str = "a=A,b=B,c=C";

fn empty(name: &str, id: u64) -> Answer {
    Answer::Empty {
        name: name.into(),
        id,
        list: LIST.into(),
        may_bootstrap: true,
        is_listening: false,
        is_expected: false,
    }
}

fn added(cluster_id: u64, ids: &[u64]) -> Answer {
    let members = ids.iter().map(|id| (*id, Vec::new())).collect();
    Answer::Member {
        cluster: ClusterDescription {
            id: cluster_id,
            members,
            is_initial: false,
        },
        verdict: JoinVerdict::Added,
        standing: standing(cluster_id, "bc", "abc").into(),
    }
}

/// A time at which a joiner has finished listening.
const LATE: Duration = Duration::from_secs(2);

fn joiner(name: &str, id: u64, former: Option<Owner>) -> Joiner {
    Joiner::new(
        (name.into(), id),
        former,
        Duration::ZERO,
        Duration::from_secs(1),
    )
}

/// These answers at the URLs B and C.
fn answers(responses: &[Answer]) -> Vec<(String, Answer)> {
    let urls = ["B", "C"].map(String::from);
    urls.into_iter().zip(responses.iter().cloned()).collect()
}

fn begin(joiner: &mut Joiner, now: Duration) -> Question {
    joiner
        .begin_round(now, LIST, &[joiner.name.to_uppercase()])
        .0
}

fn round(joiner: &mut Joiner, responses: &[Answer]) -> Decision {
    round_with(joiner, &answers(responses))
}

fn round_with(joiner: &mut Joiner, answers: &[(String, Answer)]) -> Decision {
    begin(joiner, LATE);
    joiner.end_round(answers, true)
}

fn call_of(caller: &Standing) -> Question {
    Question {
        standing: Some(caller.clone()),
        ..Question::default()
    }
}

/// The answer of a member that would add the sender if it has a leader.
fn may_add(standing: &Standing) -> (String, Answer) {
    let cluster = ClusterDescription {
        id: standing.history.cluster_id,
        members: BTreeMap::new(),
        is_initial: false,
    };
    let answer = Answer::Member {
        cluster,
        verdict: match standing.leader {
            Some(_) => JoinVerdict::MayAdd,
            None => JoinVerdict::Wait(Obstacle::NoQuorum),
        },
        standing: standing.clone().into(),
    };
    (standing.member.peer_urls[0].clone(), answer)
}

#[test]
fn a_bootstrap_needs_two_consecutive_rounds_with_the_same_ids() {
    let mut first = joiner("a", 1, None);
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
    let (mut first, mut second) = (joiner("a", 1, None), joiner("b", 2, None));
    begin(&mut second, LATE);
    round(&mut first, &[empty("b", 2), empty("c", 3)]);
    second.answer(&begin(&mut first, LATE));
    assert_eq!(
        second.end_round(&answers(&[added(7, &[9, 2, 3])]), false),
        Decision::Continue
    );
}

#[test]
fn old_data_backups_or_another_list_on_one_member_prevent_a_bootstrap() {
    let third = |list: &str, may_bootstrap| Answer::Empty {
        name: "c".into(),
        id: 3,
        list: list.into(),
        may_bootstrap,
        is_listening: false,
        is_expected: false,
    };
    let old_data = Answer::HasOldData { name: "c".into() };
    for (response, obstacle) in [
        (old_data, Obstacle::NoQuorum),
        (third(LIST, false), Obstacle::Backups),
        (third("a=A,b=B,c=C,d=D", true), Obstacle::ListsDiffer),
    ] {
        let mut first = joiner("a", 1, None);
        assert_eq!(
            round(&mut first, &[empty("b", 2), response]),
            Decision::Wait(obstacle)
        );
    }
}

#[test]
fn old_data_are_given_up_only_after_their_cluster_has_removed_their_member() {
    let mut joiner = joiner(
        "a",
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
fn a_cluster_that_calls_prevents_a_bootstrap_until_it_no_longer_lists_the_process() {
    let (mut first, all) = (joiner("a", 1, None), [empty("b", 2), empty("c", 3)]);
    for _ in 0..3 {
        begin(&mut first, Duration::ZERO);
        assert_eq!(first.end_round(&answers(&all), true), Decision::Continue);
    }
    begin(&mut first, LATE);
    for (caller, is_expected) in [
        (standing(7, "x", "xy"), false),
        (standing(7, "x", "xa"), true),
    ] {
        let answer = first.answer(&call_of(&caller));
        assert!(matches!(answer, Answer::Empty { is_expected: it, .. } if it == is_expected));
    }
    // Its list differs, so it is not joined either.
    for caller in [
        None,
        Some(standing(7, "x", "xa")),
        Some(standing(7, "x", "x")),
    ] {
        let answers = [answers(&all), Vec::from_iter(caller.as_ref().map(may_add))].concat();
        assert_eq!(
            round_with(&mut first, &answers),
            Decision::Wait(Obstacle::Expected)
        );
    }
    assert_eq!(round(&mut first, &all), Decision::Continue);
    assert!(matches!(round(&mut first, &all), Decision::Start(_)));
}

#[test]
fn of_several_clusters_only_one_that_serves_alone_is_asked_for_admission() {
    let running = standing(1, "bac", "abc");
    let with = |standing: &Standing, change: fn(&mut Standing)| {
        let mut changed = standing.clone();
        change(&mut changed);
        changed
    };
    let new = forced(&running, 'c', "abc");
    let waiting = with(&new, |it| it.awaits_majority = true);
    let leaderless = with(&running, |it| it.leader = None);
    let fenced = with(&leaderless, |it| it.is_fenced = true);
    for (members, winner) in [
        (vec![&waiting], Some(&waiting)),
        (vec![&waiting, &running], Some(&running)),
        (vec![&new, &fenced], Some(&new)),
        (vec![&new, &running], None),
        (vec![&waiting, &leaderless], None),
        (vec![&waiting, &fenced], None),
    ] {
        let mut joiner = joiner("a", 1, None);
        let decision = round_with(
            &mut joiner,
            &Vec::from_iter(members.into_iter().map(may_add)),
        );
        let addressee = begin(&mut joiner, LATE).addressee;
        assert_eq!(addressee, winner.map(|it| it.history));
        assert_eq!(
            decision == Decision::Wait(Obstacle::SeveralClusters),
            winner.is_none()
        );
    }
}

#[test]
fn one_lost_answer_does_not_give_a_waiting_cluster_its_majority() {
    let (mut restored, mut good) = (standing(2, "b", "abc"), standing(1, "cab", "abc"));
    (restored.awaits_majority, good.leader) = (true, None);
    let mut joiner = joiner("a", 1, None);
    let waits = Decision::Wait(Obstacle::SeveralClusters);
    assert_eq!(
        round_with(&mut joiner, &[may_add(&restored), may_add(&good)]),
        waits
    );
    assert_eq!(round_with(&mut joiner, &[may_add(&restored)]), waits);
    let emptied = [may_add(&restored), ("C".into(), empty("c", 3))];
    assert_eq!(round_with(&mut joiner, &emptied), Decision::Continue);
}

#[test]
fn a_leader_on_an_old_volume_is_not_asked_for_admission() {
    let (old, mut current) = (standing(1, "b", "abc"), standing(1, "cab", "abc"));
    (current.leader, current.membership_index) = (None, 9);
    let answers = [may_add(&old), may_add(&current)];
    assert_eq!(
        round_with(&mut joiner("a", 1, None), &answers),
        Decision::Wait(Obstacle::NoQuorum)
    );
}

#[test]
fn an_unlisted_caller_is_joined_only_if_all_listed_members_are_in_no_cluster() {
    let running = standing(1, "bcx", "abc");
    let all_empty = answers(&[empty("b", 2), empty("c", 3)]);
    for caller in [forced(&running, 'x', "abc"), standing(2, "x", "abc")] {
        for (listed, winner) in [
            (vec![], None),
            (answers(&[empty("b", 2)]), None),
            (answers(&[empty("b", 2), empty("b", 2)]), None),
            (
                vec![may_add(&running), all_empty[1].clone()],
                Some(&running),
            ),
            (all_empty.clone(), Some(&caller)),
        ] {
            let mut joiner = joiner("a", 1, None);
            round_with(&mut joiner, &[listed, vec![may_add(&caller)]].concat());
            let addressee = begin(&mut joiner, LATE).addressee;
            assert_eq!(addressee, winner.map(|it| it.history));
        }
    }
}

#[test]
fn a_caller_that_may_be_a_drill_is_not_joined_although_all_listed_members_are_empty() {
    let moving = standing(1, "yx", "abc");
    let drill = forced(&moving, 'x', "abc");
    let mut copy = drill.clone();
    copy.member.name = "b".into();
    for (now, caller, answering, obstacle) in [
        (Duration::ZERO, &drill, vec![&drill], Obstacle::Expected),
        (
            LATE,
            &drill,
            vec![&drill, &moving],
            Obstacle::SeveralClusters,
        ),
        (LATE, &moving, vec![&drill], Obstacle::SeveralClusters),
        (LATE, &copy, vec![&copy], Obstacle::Expected),
    ] {
        let mut joiner = joiner("a", 1, None);
        begin(&mut joiner, now);
        joiner.answer(&call_of(caller));
        let mut all = answers(&[empty("b", 2), empty("c", 3)]);
        all.extend(answering.into_iter().map(may_add));
        assert_eq!(joiner.end_round(&all, true), Decision::Wait(obstacle));
    }
}

#[test]
fn a_process_that_advertises_another_address_asks_nobody() {
    let mut copy = joiner("a", 1, None);
    assert!(copy.begin_round(LATE, LIST, &["X".into()]).1.is_empty());
    assert_eq!(
        copy.end_round(&[], true),
        Decision::Wait(Obstacle::Unlisted)
    );
}
