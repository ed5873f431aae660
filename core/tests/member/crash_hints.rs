//! Early elections after the hint that the leader's process has exited.

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);

/// A cluster with its leader and its followers.
fn started(size: u64, latency_ms: u32) -> (Cluster, u64, Vec<u64>) {
    let mut cluster = Cluster::new(size);
    cluster.latency = MILLISECOND * latency_ms;
    cluster.pass(Duration::from_secs(8));
    let leader = cluster.leader().expect("a leader");
    (
        cluster,
        leader,
        (1..=size).filter(|id| *id != leader).collect(),
    )
}

impl Cluster {
    /// Ends a process, and delivers its last messages.
    pub(super) fn kill(&mut self, id: u64) {
        self.members.remove(&id);
        self.pass(self.latency + MILLISECOND);
    }

    pub(super) fn newest_term(&self) -> u64 {
        let terms = self.members.values().map(|it| it.published().term);
        terms.max().expect("a member")
    }

    fn hint(&mut self, at: &[u64], gone: u64) {
        at.iter()
            .for_each(|id| self.handle(*id, Input::PeerGone(gone)));
    }

    /// Lets time pass until this put has succeeded, and returns the milliseconds.
    fn await_put(&mut self, token: u64) -> u32 {
        let millis = (1..5000).find(|_| {
            self.pass(MILLISECOND);
            matches!(self.answers.get(&token), Some(Ok(_)))
        });
        millis.expect("the put succeeds")
    }
}

#[test]
fn one_election_follows_soon_after_the_hints_in_any_order_and_at_any_distance() {
    for (size, latency) in [(3, 0), (3, 1), (3, 8), (3, 40), (5, 1), (5, 40)] {
        for (gap, is_reversed) in [(0, false), (4, false), (4, true), (60, false), (60, true)] {
            let (mut cluster, leader, mut followers) = started(size, latency);
            let term = cluster.newest_term();
            cluster.kill(leader);
            cluster.put(followers[0], 1, "a");
            if is_reversed {
                followers.reverse();
            }
            for id in followers {
                cluster.pass(MILLISECOND * gap);
                cluster.hint(&[id], leader);
            }
            let (took, case) = (cluster.await_put(1), (size, latency, gap, is_reversed));
            assert!(took <= 50 + 14 * latency, "{took} ms in {case:?}");
            assert_eq!(cluster.newest_term(), term + 1, "{case:?}");
        }
    }
}

#[test]
fn the_follower_with_the_longer_log_wins_and_a_missing_hint_costs_no_extra_time() {
    for ahead in 0..2 {
        for (hinted, millis_max) in [(0..2, 60), (0..1, 1480), (1..2, 1480)] {
            let (mut cluster, leader, followers) = started(3, 1);
            cluster.cut_links = vec![(leader, followers[1 - ahead])];
            cluster.put(leader, 1, "a");
            cluster.await_put(1);
            cluster.kill(leader);
            cluster.hint(&followers[hinted], leader);
            cluster.put(followers[0], 2, "b");
            assert!(cluster.await_put(2) <= millis_max);
            assert_eq!(cluster.leader(), Some(followers[ahead]));
        }
    }
}

#[test]
fn after_a_false_hint_a_follower_protects_its_leader_again() {
    let (mut cluster, leader, followers) = started(3, 1);
    let term = cluster.newest_term();
    for id in &followers {
        cluster.hint(&[*id], leader);
        cluster.pass(MILLISECOND * 200);
    }
    cluster.cut_links = vec![(leader, followers[0])];
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.newest_term(), term);
    cluster.cut_links.clear();
    cluster.pass(Duration::from_secs(1));
    cluster.handle(leader, client::transfer(1, followers[0]));
    cluster.pass(MILLISECOND * 20);
    assert_eq!(cluster.leader(), Some(followers[0]));
}

#[test]
fn a_proxy_that_refuses_all_connections_for_a_moment_causes_no_election() {
    for is_leader_first in [false, true] {
        let (mut cluster, leader, followers) = started(3, 1);
        let term = cluster.newest_term();
        cluster.cut_off = vec![1, 2, 3];
        for is_leader in [is_leader_first, !is_leader_first] {
            for id in &followers {
                cluster.hint(&[*id], if is_leader { leader } else { 6 - leader - id });
            }
        }
        cluster.pass(MILLISECOND * 100);
        cluster.cut_off = vec![leader];
        cluster.pass(MILLISECOND * 300);
        cluster.cut_off.clear();
        cluster.pass(Duration::from_secs(3));
        assert_eq!(cluster.newest_term(), term);
    }
}

#[test]
fn a_hint_is_ignored_without_pre_vote_and_if_it_is_about_a_follower() {
    let (mut cluster, leader, followers) = started(5, 1);
    let term = cluster.newest_term();
    cluster.kill(leader);
    cluster.hint(&followers[1..], followers[0]);
    cluster.pass(MILLISECOND * 100);
    cluster
        .members
        .values_mut()
        .for_each(|it| it.inspect_mut().config_mut().pre_vote = false);
    cluster.hint(&followers, leader);
    cluster.pass(MILLISECOND * 800);
    assert_eq!(cluster.newest_term(), term);
}
