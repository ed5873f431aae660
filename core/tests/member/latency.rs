//! A latency that is longer than the heartbeat interval.

use super::*;

fn far_apart(latency: Duration) -> (Cluster, u64) {
    let mut cluster = Cluster::new(0);
    cluster.latency = latency;
    for id in 1..=3 {
        cluster.start(id, 3, 0);
    }
    cluster.pass(Duration::from_secs(30));
    let leader = cluster.leader().expect("three members elect a leader");
    (cluster, leader)
}

#[test]
fn an_idle_leader_with_high_latency_stays_and_serves() {
    for millis in [10, 49, 60, 100, 120, 150, 300, 350] {
        let latency = Duration::from_millis(millis);
        let (mut cluster, leader) = far_apart(latency);
        let idle = cluster.now;
        cluster.pass(Duration::from_secs(30));
        for id in 1..=3 {
            assert_eq!(cluster.members[&id].published().leader, Some(leader));
            let doubts = cluster.leaders[&id].iter().filter(|it| it.0 > idle);
            assert_eq!(doubts.count(), 0, "m{id}, {millis} ms away");
        }
        cluster.put(leader, 1, "a");
        cluster.pass(2 * latency + Duration::from_millis(1));
        assert!(matches!(cluster.answers.get(&1), Some(Ok(_))));
        cluster.pass(Duration::from_secs(30));
        cluster.handle(leader, client::read(vec![2]));
        cluster.pass(2 * latency + Duration::from_millis(1));
        assert_eq!(cluster.reads.get(&2), Some(&Ok(())), "{millis} ms away");
    }
}

#[test]
fn the_first_writes_over_a_distant_link_take_one_round_trip() {
    let (mut cluster, leader) = far_apart(Duration::from_millis(299));
    for token in 0..100 {
        cluster.put(leader, token, "a");
        cluster.pass(Duration::from_millis(20));
        assert_eq!(cluster.answers.len() as u64, token.saturating_sub(28));
    }
}

#[test]
fn replication_resumes_as_soon_as_a_member_connects() {
    let (mut cluster, leader) = far_apart(Duration::ZERO);
    let from = leader % 3 + 1;
    for token in 0..5 {
        cluster.cut_off = vec![from];
        cluster.put(leader, token, "a");
        cluster.pass(Duration::from_millis(400 + 30 * token));
        cluster.cut_off.clear();
        cluster.shake_hands(from, leader);
        cluster.pass(Duration::from_millis(1));
        assert_eq!(
            cluster.visible_revisions[&from],
            cluster.visible_revisions[&leader]
        );
    }
}

#[test]
fn a_leader_sends_heartbeats_at_their_interval() {
    let (mut cluster, leader) = far_apart(Duration::from_millis(1));
    let before = cluster.appends;
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.leader(), Some(leader));
    let heartbeats = cluster.appends - before;
    // One to each of the two others every hundred milliseconds.
    assert!((198..=202).contains(&heartbeats), "{heartbeats}");
}

#[test]
fn a_leader_without_followers_sends_no_heartbeats() {
    let mut cluster = Cluster::new(1);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.appends, 0);
}
