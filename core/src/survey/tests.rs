//! The rules between two standings, and the decision to force.

use std::time::Duration;

use proptest::prelude::*;

use super::forcer::{Decision, Forcer};
use super::*;
use crate::api::history::{Address, Fork, History};
use crate::api::join::Answer;

/// Each letter is a member, whose name, URL and id follow from it.
fn address(letter: char) -> Address {
    Address {
        id: letter.into(),
        name: letter.into(),
        peer_urls: vec![letter.to_uppercase().collect()],
    }
}

pub(super) fn list(letters: &str) -> String {
    let entry = |it: char| format!("{it}={}", it.to_uppercase());
    Vec::from_iter(letters.chars().map(entry)).join(",")
}

/// The first of `members`, with a leader and a write, in the cluster and history with this id.
pub(super) fn standing(id: u64, members: &str, listed: &str) -> Standing {
    Standing {
        member: address(members.chars().next().unwrap()),
        history: History { cluster_id: id, id },
        members: members.chars().map(address).collect(),
        list: list(listed),
        has_leader: true,
        last_write: Position { term: 2, index: 9 },
        revision: 5,
        ..Standing::default()
    }
}

/// The member `letter` of `parent` after a force at entry 9 of term 2.
pub(super) fn forced(parent: &Standing, letter: char, listed: &str) -> Standing {
    let others = parent.members.iter().filter(|it| **it != address(letter));
    let fork = Fork {
        parent: parent.history.id,
        member_id: letter.into(),
        overrides: 0,
        index: 9,
        committed_term: 2,
        earlier: vec![Position { term: 2, index: 9 }],
        left: others.cloned().collect(),
        missed_membership: 0,
        membership_index: parent.membership_index,
    };
    let mut forced = standing(letter.into(), &letter.to_string(), listed);
    forced.history.cluster_id = parent.history.cluster_id;
    forced.forks = [&parent.forks[..], &[fork]].concat();
    forced
}

/// Whether `own` may rejoin a winner that has its newest revision.
fn rejoins(own: &Standing, winner: &Standing) -> bool {
    let winner = Standing {
        callers_checksums: vec![7, 6],
        ..winner.clone()
    };
    may_rejoin(own, &[7], &winner)
}

fn outcome(one: &Standing, other: &Standing) -> [Option<Precedence>; 2] {
    [must_yield(one, other), must_yield(other, one)]
}

/// A yield names the forced member, and ends with its removal. If it then came back, a member would yield and resume in turns.
#[test]
fn a_removed_member_wins_neither_by_a_force_nor_by_its_size() {
    let changes: [fn(&mut Standing); 4] = [
        |_| {},
        |it| it.revision += 1,
        |it| it.members.push(address('c')),
        |it| it.forks[0].overrides = 1,
    ];
    for change in changes {
        let mut old = standing(1, "b", "abc");
        let mut new = forced(&old, 'a', "abc");
        change(&mut new);
        assert!(must_yield(&old, &new).is_some());
        old.removed.extend(forced_member(&old, &new));
        assert_eq!(must_yield(&old, &new), None);
    }
}

#[test]
fn a_removal_still_counts_after_the_cluster_itself_was_forced() {
    let mut current = forced(&standing(1, "abd", "abc"), 'a', "abc");
    current.removed = Vec::from_iter("bcd".chars().map(u64::from));
    for (member, expected) in [('b', Some(Precedence::Force)), ('c', None)] {
        let mut other = forced(&standing(1, "abc", "abc"), member, "abc");
        other.forks[0].overrides = current.history.id;
        assert_eq!(must_yield(&current, &other), expected);
    }
}

#[test]
fn a_force_wins_unless_the_other_cluster_has_removed_the_forced_member() {
    let mut old = standing(1, "bac", "abc");
    let mut new = forced(&old, 'a', "abc");
    new.has_leader = false;
    assert_eq!(outcome(&old, &new), [Some(Precedence::Force), None]);
    let mut again = forced(&old, 'b', "b");
    again.forks[0].overrides = new.history.id;
    assert_eq!(outcome(&new, &again), [Some(Precedence::Force), None]);
    // It makes no difference that the address is listed again.
    old.removed.push('a'.into());
    assert_eq!(outcome(&old, &new), [None, Some(Precedence::Majority)]);
    let moved = Standing {
        removed: old.removed.clone(),
        ..standing(1, "bcd", "bcd")
    };
    assert_eq!(outcome(&moved, &new), [None, Some(Precedence::Majority)]);
    (new.members, new.list) = (Vec::from_iter("ade".chars().map(address)), list("ade"));
    new.has_leader = true;
    assert_eq!(outcome(&new, &again), [None, None]);
}

#[test]
fn a_retired_machine_that_is_forced_does_not_stop_a_forced_cluster() {
    let old = standing(1, "abc", "abc");
    let reader = Standing {
        revision: 50,
        ..forced(&old, 'c', "c")
    };
    for listed in ["", "a", "ade"] {
        assert_eq!(outcome(&forced(&old, 'a', listed), &reader), [None, None]);
    }
}

#[test]
fn a_member_rejoins_only_if_the_winner_has_its_data_or_was_told_of_them() {
    let mut old = standing(1, "bac", "abc");
    let mut new = forced(&old, 'a', "abc");
    for (own, theirs) in [
        (vec![7, 6], vec![7, 5]),
        (vec![7], vec![]),
        (vec![], vec![]),
    ] {
        new.callers_checksums = theirs;
        assert!(!may_rejoin(&old, &own, &new));
    }
    old.last_write.index = 12;
    new.forks[0].earlier = vec![old.last_write];
    assert!(may_rejoin(&old, &[7], &new));
}

#[test]
fn an_address_that_a_force_has_left_counts_only_while_it_has_those_data() {
    let old = standing(1, "bac", "abc");
    let new = forced(&old, 'a', "a");
    assert!(is_left_behind(&old, &new) && is_left_behind(&forced(&old, 'b', "b"), &new));
    let mut drill = forced(&new, 'b', "b");
    drill.member.id = new.member.id;
    let mut bootstrapped_again = old.clone();
    bootstrapped_again.history.id = 7;
    assert!(!is_left_behind(&drill, &new) && !is_left_behind(&bootstrapped_again, &new));
}

#[test]
fn only_a_minority_yields_to_an_unrelated_cluster_and_only_to_one_with_a_quorum() {
    let (restored, mut running) = (standing(2, "a", "abc"), standing(1, "bac", "abc"));
    assert_eq!(
        outcome(&restored, &running),
        [Some(Precedence::Majority), None]
    );
    assert_eq!(outcome(&standing(2, "a", "a"), &running), [None, None]);
    running.has_leader = false;
    assert_eq!(outcome(&restored, &running), [None, None]);
}

#[test]
fn writes_since_the_first_contact_do_not_break_a_tie() {
    let side = |id, name, contested, revision| Standing {
        revision,
        contested_revision: Some(contested),
        ..standing(id, name, "abc")
    };
    let outranked = [Some(Precedence::Majority), None];
    assert_eq!(
        outcome(&side(2, "a", 5, 90), &side(1, "b", 6, 7)),
        outranked
    );
    assert_eq!(
        outcome(&side(1, "a", 5, 90), &side(2, "b", 5, 7)),
        outranked
    );
}

#[test]
fn learners_do_not_make_a_majority() {
    let restored = Standing {
        learners: vec!['b'.into(), 'c'.into()],
        ..standing(2, "abc", "abc")
    };
    assert_eq!(
        outcome(&restored, &standing(1, "bac", "abc")),
        [Some(Precedence::Majority), None]
    );
}

#[test]
fn a_cluster_does_not_yield_to_one_that_was_bootstrapped_on_its_new_machines() {
    assert_eq!(
        outcome(&standing(1, "a", "abc"), &standing(2, "b", "b")),
        [None, None]
    );
    let new = standing(2, "def", "def");
    assert_eq!(outcome(&standing(1, "abc", "def"), &new), [None, None]);
    let empty = Standing {
        revision: 1,
        ..standing(2, "bc", "bc")
    };
    assert_eq!(outcome(&standing(1, "a", "abc"), &empty), [None, None]);
    let unwritten = Standing {
        revision: 1,
        last_write: Position::default(),
        ..standing(2, "bca", "")
    };
    assert_eq!(
        outcome(&standing(1, "a", "abc"), &unwritten),
        [None, Some(Precedence::Majority)]
    );
}

#[test]
fn a_member_rejoins_only_if_the_force_came_after_its_last_write() {
    let mut old = standing(1, "bac", "abc");
    let new = forced(&old, 'a', "abc");
    for (term, index, expected) in [(2, 9, true), (1, 50, true), (2, 10, false), (3, 4, false)] {
        old.last_write = Position { term, index };
        assert_eq!(rejoins(&old, &new), expected, "{term} {index}");
    }
    // An old volume may have committed this write by itself.
    let mut grown = new.clone();
    (old.last_write.term, grown.forks[0].membership_index) = (1, 5);
    assert!(rejoins(&old, &new) && !rejoins(&old, &grown));
    // The same position means another entry after a force, and in another cluster.
    let mut sibling = forced(&old, 'b', "abc");
    assert!(rejoins(&sibling, &new));
    sibling.forks[0].index = 8;
    assert!(!rejoins(&sibling, &new));
    let restored = Standing {
        last_write: Position { term: 0, index: 1 },
        ..standing(2, "b", "abc")
    };
    assert!(!rejoins(&restored, &new));
}

proptest! {
    #[test]
    fn two_clusters_never_yield_to_each_other_and_of_two_minorities_one_does(
        members in ("a[cd]?e?", "b[cd]?e?"),
        lists in ("(abc|abcde|a|)", "(abc|abcde|b|)"),
        revisions in (2..5_i64, 2..5_i64),
        forces in (any::<bool>(), any::<bool>()),
    ) {
        let parent = standing(9, "abcde", "abcde");
        let side = |id, members: &str, listed: &str, revision, is_forced| {
            let own = Standing { revision, ..standing(id, members, listed) };
            let fork = forced(&parent, members.chars().next().unwrap(), listed);
            if is_forced { Standing { history: fork.history, forks: fork.forks, ..own } } else { own }
        };
        let one = side(1, &members.0, &lists.0, revisions.0, forces.0);
        let other = side(2, &members.1, &lists.1, revisions.1, forces.1);
        let yields = outcome(&one, &other).iter().flatten().count();
        prop_assert!(yields <= 1);
        prop_assert!(yields == 1 || has_majority(&one) && has_majority(&other)
            || lists.0.len() < 3 || lists.1.len() < 3);
    }
}

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A time at which a forcer has listened for long enough, but still waits for silent members.
const LISTENED: Duration = Duration::from_secs(2);

fn about_to_force(members: &str, listed: &str, index: u64) -> Forcer {
    let own = Standing {
        has_leader: false,
        forces_from: Some(Position { term: 2, index }),
        ..standing(1, members, listed)
    };
    Forcer::new(own, Duration::ZERO, ELECTION_TIMEOUT)
}

/// Each pair is a URL, and the name of the empty process that answers there.
fn empty(pairs: &[(&str, &str)], listed: &str) -> Vec<(String, Answer)> {
    let answer = |name: &str| Answer::Empty {
        name: name.into(),
        id: 1,
        list: list(listed),
        may_bootstrap: true,
        is_listening: false,
        is_expected: false,
    };
    pairs
        .iter()
        .map(|it| (it.0.to_owned(), answer(it.1)))
        .collect()
}

#[test]
fn neither_silence_nor_a_stranger_is_a_reason_to_force() {
    let (forcer, late) = (about_to_force("abc", "abc", 9), Duration::from_secs(60));
    for answers in [
        Vec::new(),
        empty(&[("B", "b"), ("C", "b")], "abc"),
        empty(&[("B", "b"), ("C", "c")], "xy"),
    ] {
        assert_eq!(forcer.end_round(LISTENED, &answers), None);
        assert_eq!(
            forcer.end_round(late, &answers),
            Some(Decision::MayHaveQuorum)
        );
    }
    let force = Some(Decision::Force(Vec::new()));
    assert_eq!(
        forcer.end_round(LISTENED, &empty(&[("B", "b"), ("C", "c")], "abc")),
        force
    );
    assert_eq!(
        about_to_force("abc", "a", 9).end_round(Duration::ZERO, &[]),
        force
    );
}

#[test]
fn a_member_that_has_yielded_is_not_forced_while_the_winner_may_be_silent() {
    for (has_yielded, is_forced) in [(false, true), (true, false)] {
        let own = Standing {
            has_yielded,
            has_leader: false,
            ..standing(1, "abcd", "abcd")
        };
        let answers = empty(&[("B", "b"), ("C", "c")], "abcd");
        let decision = Forcer::new(own, Duration::ZERO, ELECTION_TIMEOUT)
            .end_round(Duration::from_secs(10), &answers);
        assert_eq!(matches!(decision, Some(Decision::Force(_))), is_forced);
    }
}

#[test]
fn of_two_survivors_with_the_flag_the_one_with_the_longer_log_is_forced() {
    let others = empty(&[("C", "c"), ("D", "d"), ("E", "e")], "abcde");
    for (index, winner) in [(9, "a"), (10, "b")] {
        let mut forcers = [
            about_to_force("abcde", "abcde", 9),
            about_to_force("bacde", "abcde", index),
        ];
        for (name, own, url, other) in [("a", 0, "B", 1), ("b", 1, "A", 0)] {
            assert_eq!(forcers[own].end_round(LISTENED, &others), None);
            let question = forcers[own].question().0;
            let answers = [
                &others[..],
                &[(url.into(), forcers[other].answer(&question))],
            ]
            .concat();
            let expected = match name == winner {
                true => Decision::Force(vec![Position { term: 2, index: 9 }]),
                false => Decision::DeferTo(winner.into()),
            };
            assert_eq!(forcers[own].end_round(LISTENED, &answers), Some(expected));
        }
    }
}

#[test]
fn a_member_is_not_forced_if_its_cluster_calls_with_a_leader_or_a_longer_log() {
    let current = standing(1, "xay", "axy");
    let leaderless = Standing {
        has_leader: false,
        ..current.clone()
    };
    let last_write = Position { term: 2, index: 10 };
    let (force, defer) = (Decision::Force(Vec::new()), Decision::DeferTo("x".into()));
    let lost = empty(&[("B", "b"), ("C", "c")], "abc");
    for (caller, listed, expected) in [
        (current.clone(), "abc", Decision::MayHaveQuorum),
        (
            Standing {
                last_write,
                ..leaderless.clone()
            },
            "abc",
            defer.clone(),
        ),
        (
            Standing {
                membership_index: 10,
                ..leaderless.clone()
            },
            "abc",
            defer,
        ),
        (leaderless, "abc", force.clone()),
        (forced(&current, 'x', "axy"), "abc", Decision::MayHaveQuorum),
        (standing(2, "xy", "axy"), "abc", Decision::MayHaveQuorum),
        (
            Standing {
                has_leader: false,
                ..forced(&current, 'x', "axy")
            },
            "abc",
            Decision::MayHaveQuorum,
        ),
        // A drill calls the members that it has left.
        (forced(&current, 'x', "x"), "abc", force.clone()),
        (current, "a", force),
    ] {
        let mut forcer = about_to_force("abc", listed, 9);
        assert!(listed == "a" || forcer.end_round(ELECTION_TIMEOUT, &lost).is_none());
        let mut question = forcer.question().0;
        question.standing = Some(caller);
        forcer.answer(&question);
        assert_eq!(forcer.end_round(LISTENED, &lost), Some(expected));
    }
}

#[test]
fn old_data_count_as_lost_only_if_the_forcer_knows_what_became_of_their_member() {
    for (former_id, is_removed, is_forced) in [
        ('b'.into(), false, true),
        ('b'.into(), true, false),
        (7, true, true),
        (8, true, false),
        (8, false, false),
    ] {
        let mut answers = empty(&[("B", "b"), ("C", "c")], "abc");
        answers[0].1 = Answer::HasOldData {
            name: "b".into(),
            former_id,
            is_removed,
        };
        let own = Standing {
            removed: vec![7],
            ..standing(1, "abc", "abc")
        };
        let forcer = Forcer::new(own, Duration::ZERO, ELECTION_TIMEOUT);
        let decision = forcer.end_round(Duration::from_secs(10), &answers);
        assert_eq!(
            matches!(decision, Some(Decision::Force(_))),
            is_forced,
            "{former_id:?} {is_removed}"
        );
    }
}

#[test]
fn new_or_retired_machines_on_the_list_are_no_reason_to_force() {
    for listed in ["abcdef", "adef"] {
        let others = empty(&[("D", "d"), ("E", "e"), ("F", "f")], listed);
        let decision = about_to_force("abc", listed, 9).end_round(Duration::from_secs(60), &others);
        assert_eq!(decision, Some(Decision::MayHaveQuorum), "{listed}");
    }
}

#[test]
fn a_cluster_with_writes_does_not_yield_to_one_that_has_none() {
    for (new, listed, expected) in [
        ("defg", "abcdefg", None),
        ("def", "abcdef", Some(Precedence::Majority)),
    ] {
        let empty = Standing {
            revision: 1,
            ..standing(2, new, listed)
        };
        assert_eq!(
            outcome(&standing(1, "abc", listed), &empty),
            [None, expected]
        );
    }
}

#[test]
fn a_rollback_yields_to_the_membership_that_it_has_missed() {
    let mut current = standing(1, "cde", "");
    let mut old = standing(1, "abc", "");
    old.history.id = 2;
    old.forks.push(Fork {
        parent: 1,
        missed_membership: 20,
        ..Fork::default()
    });
    // This may be a follower of the old side that has yet to apply the fork.
    current.membership_index = 19;
    assert_eq!(outcome(&old, &current), [None, None]);
    current.membership_index = 20;
    assert_eq!(outcome(&old, &current), [Some(Precedence::Majority), None]);
    assert!(!rejoins(&old, &current));
}
