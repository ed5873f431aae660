//! Each condition of the rules. A letter stands for a member, and its capital for its URL.

use super::*;
use crate::api::history::{Address, Fork, History};
use crate::api::response::MemberInfo;

const SECOND: Duration = Duration::from_secs(1);

/// The first of `members`, which leads that cluster and has no followers.
pub(in crate::member) fn standing(cluster_id: u64, members: &str, list: &str) -> Standing {
    let members = Vec::from_iter(members.chars().map(|name| MemberInfo {
        name: name.into(),
        ..MemberInfo::unstarted(name.into(), vec![name.to_ascii_uppercase().into()])
    }));
    let entry = |name: char| format!("{name}={}", name.to_ascii_uppercase());
    Standing {
        member: Address {
            id: members[0].id,
            name: members[0].name.clone(),
            peer_urls: members[0].peer_urls.clone(),
        },
        history: History { cluster_id, id: 1 },
        leader: Some(members[0].id),
        members,
        list: Vec::from_iter(list.chars().map(entry)).join(","),
        ..Standing::default()
    }
}

/// The member `name` after it was forced out of `old`.
pub(in crate::member) fn forced(old: &Standing, name: char, list: &str) -> Standing {
    let mut new = standing(old.history.cluster_id, &name.to_string(), list);
    new.history.id = 10 * old.history.id + new.member.id;
    new.forks = vec![Fork {
        parent: old.history.id,
        member_id: new.member.id,
        left: Vec::new(),
    }];
    new
}

fn changed(standing: &Standing, change: impl Fn(&mut Standing)) -> Standing {
    let mut changed = standing.clone();
    change(&mut changed);
    changed
}

/// Gives `own` the answer of `other` at the URL A once a second, each time after a word of `peer`.
fn cause(own: &Standing, other: &Standing, peer: Option<&Standing>) -> Option<FenceCause> {
    let mut fencing = Fencing::new(None, SECOND);
    let fence = (0..10).find_map(|second| {
        peer.inspect(|it| fencing.handle_peer(own, it));
        fencing.handle_answer(second * SECOND, own, ("A", other))
    });
    fence.map(|it| it.cause)
}

#[test]
fn a_force_fences_whatever_the_forced_member_advertises_or_is_called() {
    let own = standing(1, "bac", "");
    let other = forced(&own, 'a', "");
    let unadvertised = changed(&other, |it| it.member.peer_urls = vec!["localhost".into()]);
    let renamed = changed(&other, |it| it.member.name = "default".into());
    let successor = changed(&forced(&own, 'c', ""), |it| it.member.id = 7);
    for other in [other, unadvertised, renamed, successor] {
        assert_eq!(
            cause(&own, &other, None),
            Some(FenceCause::Force),
            "{other:?}"
        );
    }
}

#[test]
fn only_a_serving_cluster_that_has_taken_a_member_fences() {
    let own = standing(1, "bac", "abc");
    let other = forced(&own, 'a', "abc");
    for harmless in [
        changed(&other, |it| it.leader = None),
        changed(&other, |it| it.awaits_majority = true),
        changed(&other, |it| it.is_fenced = true),
        changed(&other, |it| it.history.id = 0),
        changed(&other, |it| it.forks[0].parent = 2),
        // The force of a member that was removed, and that of a copy of this one.
        forced(&own, 'x', "abc"),
        forced(&own, 'b', "abc"),
        standing(2, "abc", "abc"),
    ] {
        assert_eq!(cause(&own, &harmless, None), None, "{harmless:?}");
    }
    let catching_up = changed(&own, |it| it.history.id = 0);
    assert_eq!(cause(&catching_up, &other, None), None);
    let added_by_hand = changed(&own, |it| it.members[1].name.clear());
    assert_eq!(cause(&added_by_hand, &forced(&own, 'c', ""), None), None);
}

#[test]
fn a_force_does_not_fence_while_the_original_is_heard_or_a_peer_knows_of_its_removal() {
    let own = standing(1, "bac", "");
    let (other, peer, original) = (
        forced(&own, 'a', ""),
        standing(1, "cab", ""),
        standing(1, "abc", ""),
    );
    let hears = |it: &mut Standing| it.followers = vec!['a'.into()];
    assert_eq!(cause(&changed(&own, hears), &other, None), None);
    let has_removed = changed(&standing(1, "cb", ""), |it| it.membership_index = 5);
    for witness in [
        changed(&original, |it| it.leader = None),
        changed(&peer, hears),
        changed(&peer, |it| it.leader = Some('a'.into())),
        has_removed.clone(),
    ] {
        assert_eq!(cause(&own, &other, Some(&witness)), None, "{witness:?}");
    }
    for no_witness in [
        peer,
        changed(&original, |it| {
            (it.leader, it.member.peer_urls) = (None, vec!["X".into()])
        }),
        changed(&has_removed, |it| it.membership_index = 0),
        changed(&has_removed, |it| it.history.id = 0),
        changed(&has_removed, |it| it.history = other.history),
    ] {
        let cause = cause(&own, &other, Some(&no_witness));
        assert_eq!(cause, Some(FenceCause::Force), "{no_witness:?}");
    }
}

#[test]
fn the_peers_get_their_time_again_after_a_gap_in_the_answers() {
    let own = standing(1, "bac", "");
    let (other, mut fencing) = (forced(&own, 'a', ""), Fencing::new(None, SECOND));
    let fences = [0, 60, 61, 62, 63].map(|at| {
        fencing
            .handle_answer(at * SECOND, &own, ("A", &other))
            .is_some()
    });
    assert_eq!(fences, [false, false, false, false, true]);
}

#[test]
fn a_waiting_cluster_is_fenced_by_a_serving_one_on_its_list() {
    let own = changed(&standing(1, "b", "abc"), |it| it.awaits_majority = true);
    let other = standing(2, "ac", "abc");
    assert_eq!(cause(&own, &other, None), Some(FenceCause::Minority));
    let waiting = changed(&other, |it| it.awaits_majority = true);
    assert_eq!(cause(&own, &waiting, None), None);
    assert_eq!(cause(&own, &standing(2, "x", "x"), None), None);
    assert_eq!(cause(&standing(1, "b", "abc"), &other, None), None);
}

#[test]
fn a_leader_is_fenced_only_by_a_membership_that_has_everything_of_its_own() {
    let with = |members, removed: &str, membership_index| Standing {
        removed: removed.chars().map(u64::from).collect(),
        membership_index,
        ..standing(1, members, "")
    };
    let (alone, grown, shrunk) = (with("b", "", 1), with("abc", "", 5), with("a", "bc", 9));
    for (own, other) in [(&alone, &grown), (&with("bac", "", 30), &shrunk)] {
        assert_eq!(cause(own, other, None), Some(FenceCause::Superseded));
    }
    let has_learner = changed(&grown, |it| it.members[1].is_learner = true);
    for (own, other) in [
        // The old volumes have made a change of their own, at a later index.
        (&with("b", "ac", 9), &with("abcx", "", 20)),
        (&with("bax", "", 5), &with("ab", "", 20)),
        (&with("bac", "", 3), &has_learner),
        (&changed(&alone, |it| it.leader = None), &grown),
        (&alone, &changed(&grown, |it| it.leader = alone.leader)),
    ] {
        assert_eq!(cause(own, other, None), None, "{own:?} {other:?}");
    }
    let mut fencing = Fencing::new(None, SECOND);
    assert!((0..5).any(|at| fencing.handle_call(at * SECOND, &alone, &grown).is_some()));
}
