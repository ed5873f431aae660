//! Proposals whose clients wait beyond the deadline until the result is known.

use super::*;

impl Cluster {
    /// Proposes to the leader of three, which has lost contact to both others. Returns the leader.
    fn claimed_alone(&mut self) -> u64 {
        self.pass(Duration::from_secs(5));
        let leader = self.leader().expect("a leader");
        self.cut_off = vec![leader];
        self.claim(leader, 1);
        leader
    }

    fn claim(&mut self, at: u64, token: u64) {
        self.handle(at, client::campaign(token, "v"));
    }

    fn claims(&self, at: u64) -> i64 {
        self.members[&at].published().view.revision() - 1
    }
}

#[test]
fn a_write_that_a_later_leader_overwrites_gets_its_result() {
    let mut cluster = Cluster::new(3);
    let old = cluster.claimed_alone();
    cluster.pass(Duration::from_secs(20));
    assert_eq!(cluster.answers.get(&1), None, "nobody can know yet");
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(
        cluster.answers.get(&1),
        Some(&Err(RequestError::DeadlineExceeded))
    );
    assert_eq!(cluster.claims(old), 0);
    assert_eq!(cluster.members[&old].inspect().proposal_counts().0, 0);
}

#[test]
fn a_write_that_is_committed_late_gets_its_response() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.cut_off.clone_from(&others);
    cluster.claim(leader, 1);
    cluster.put(leader, 2, "a");
    cluster.pass(Duration::from_secs(20));
    assert_eq!(cluster.answers.get(&1), None, "nobody can know yet");
    assert!(matches!(cluster.answers.get(&2), Some(Err(_))));
    // The member that has the entry in its log gets both votes.
    cluster.cut_off.truncate(1);
    cluster.pass(Duration::from_secs(10));
    assert!(
        matches!(cluster.answers.get(&1), Some(Ok(_))),
        "{:?}",
        cluster.answers.get(&1)
    );
    assert_eq!(cluster.claims(leader), 2);
}

#[test]
fn a_write_without_a_leader_times_out() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_off = (1..=3).collect();
    cluster.pass(Duration::from_secs(5));
    cluster.claim(follower, 1);
    cluster.put(follower, 2, "a");
    cluster.pass(Duration::from_secs(8));
    let nobody = Err(RequestError::DeadlineExceeded);
    assert_eq!(cluster.answers.get(&1), Some(&nobody));
    assert_eq!(cluster.answers.get(&2), Some(&nobody));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.claims(follower), 0);
}

#[test]
fn a_write_whose_request_was_lost_times_out() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_links = vec![(follower, leader)];
    cluster.claim(follower, 1);
    cluster.cut_links.clear();
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.answers.get(&1), None, "it may still come");
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.answers.get(&1), Some(&Err(RequestError::TimedOut)));
    assert_eq!(cluster.claims(follower), 0);
    assert_eq!(cluster.members[&follower].inspect().proposal_counts().0, 0);
}
