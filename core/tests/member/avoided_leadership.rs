//! Members that hand the leadership to others.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Three members and their ids, with the leader first. Those at the places `avoiders` avoid leadership from now on.
fn three(avoiders: &[usize]) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::new(3);
    cluster.pass(5 * SECOND);
    let mut ids = [1, 2, 3];
    ids.sort_by_key(|id| Some(*id) != cluster.leader());
    for place in avoiders {
        let member = cluster.members.get_mut(&ids[*place]).expect("it runs");
        member.inspect_mut().config_mut().avoids_leadership = true;
    }
    (cluster, ids)
}

#[test]
fn the_leadership_goes_straight_to_a_member_that_does_not_avoid_it_or_else_stays() {
    for (avoiders, leader, elections) in [(&[0, 1][..], 2, 1), (&[0, 2], 1, 1), (&[0, 1, 2], 0, 0)]
    {
        let (mut cluster, ids) = three(avoiders);
        let expected = (Some(ids[leader]), cluster.newest_term() + elections);
        for time in [SECOND / 5, 30 * SECOND] {
            cluster.pass(time);
            assert_eq!((cluster.leader(), cluster.newest_term()), expected);
        }
    }
}

#[test]
fn such_a_member_leads_while_nobody_else_can() {
    let (mut cluster, [wanted, ..]) = three(&[1, 2]);
    cluster.cut_off = vec![wanted];
    cluster.pass(3 * SECOND);
    let (leader, term) = (cluster.leader().expect("a leader"), cluster.newest_term());
    cluster.put(leader, 1, "a");
    cluster.pass(20 * SECOND);
    assert!(cluster.answers[&1].is_ok() && cluster.newest_term() == term);
    cluster.cut_off.clear();
    cluster.pass(SECOND);
    assert_eq!(cluster.leader(), Some(wanted));
}

#[test]
fn a_successor_that_has_just_fallen_silent_is_passed_over() {
    let (mut cluster, [_, gone, third]) = three(&[0]);
    cluster.kill(gone);
    cluster.pass(SECOND / 5);
    assert_eq!(cluster.leader(), Some(third));
}

#[test]
fn a_member_gets_no_leadership_while_it_drains_or_stops() {
    let (mut cluster, [leader, draining, stopping]) = three(&[0]);
    cluster.handle(draining, Input::Draining(true));
    cluster.handle(stopping, client::step_down(1));
    cluster.pass(30 * SECOND);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.handle(draining, Input::Draining(false));
    cluster.pass(SECOND / 5);
    assert_eq!(cluster.leader(), Some(draining));
}

#[test]
fn a_successor_that_keeps_giving_the_leadership_back_gets_it_ever_more_rarely() {
    let (mut cluster, [unable, other, _]) = three(&[1, 2]);
    let term = cluster.newest_term();
    for token in 0..1200 {
        cluster.handle(unable, client::transfer(token, other));
        cluster.pass(SECOND / 10);
    }
    // It gets it back at once, and then after 1, 2, 4, 8, 16 and 32 seconds.
    assert_eq!(cluster.newest_term() - term, 15);
}
