//! Disks have lost acknowledged entries, and a member restarts that still has them.

use super::*;

/// The leader has applied entries that the other two have lost. Those elect a leader and write `written` entries. Then the old
/// leader restarts.
fn restart_after_lost_entries(lost: u64, written: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let old = cluster.leader().expect("a leader");
    for token in 0..20 {
        cluster.put(old, token, "k");
    }
    cluster.pass(Duration::from_secs(1));
    let before = cluster.disks.clone();
    for token in 100..100 + lost {
        cluster.put(old, token, "lost");
        assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
    }
    cluster.pass(Duration::from_secs(1));
    cluster.members.clear();
    for (id, disk) in before {
        if id != old {
            cluster.disks.insert(id, disk);
            cluster.start(id, 3, 1);
        }
    }
    cluster.pass(Duration::from_secs(5));
    let new = cluster.leader().expect("the others elect one of them");
    for token in 10_000..10_000 + written {
        cluster.put(new, token, "other");
    }
    cluster.pass(Duration::from_secs(1));
    // A restarted member applies only committed entries, so it needs the commit index.
    let committed = cluster.disks[&old].committed;
    cluster.start_with_commit_index(old, committed);
    (cluster, old)
}

impl Cluster {
    /// Starts a member with a commit index on its disk.
    fn start_with_commit_index(&mut self, id: u64, committed: Option<LogId>) {
        let mut recovered = self.disks[&id].recovered();
        recovered.log.committed = committed;
        let member = Member::new(settings(id, 3, 2), recovered, self.now);
        self.members.insert(id, member.expect("a good checkpoint"));
        self.settle();
    }
}

#[test]
fn a_member_stops_if_its_leader_lacks_applied_entries() {
    // The new leader has fewer entries than the old one, as many, more, and so many that it sends a snapshot.
    for (lost, written) in [(100, 0), (100, 10), (10, 30), (1, 0), (10, 2000)] {
        let (mut cluster, old) = restart_after_lost_entries(lost, written);
        cluster.pass(Duration::from_millis(1500));
        assert_eq!(cluster.diverged, [old], "{lost} lost, {written} written");
        cluster.handle(old, client::read(vec![1]));
        assert_eq!(cluster.reads.get(&1), Some(&Err(RequestError::Stopped)));
        let new = cluster.leader().expect("the others go on");
        assert_ne!(new, old);
        cluster.put(new, 50_000, "k");
        assert!(matches!(cluster.answers.get(&50_000), Some(Ok(_))));
    }
}

#[test]
fn a_member_stops_if_its_last_term_has_a_second_leader() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let before = cluster.disks.clone();
    let lead = |cluster: &mut Cluster, ids: &[u64], tokens: std::ops::Range<u64>| {
        cluster.members.clear();
        ids.iter().for_each(|id| cluster.start(*id, 3, 1));
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        tokens.for_each(|token| cluster.put(leader, token, &token.to_string()));
        (leader, cluster.members[&leader].published().term)
    };
    let (old, term) = lead(&mut cluster, &[1, 2, 3], 0..10);
    let others = Vec::from_iter((1..=3).filter(|id| *id != old));
    cluster
        .disks
        .extend(before.into_iter().filter(|it| it.0 != old));
    // Both logs now have equal terms at equal indexes.
    assert_eq!(lead(&mut cluster, &others, 10..30).1, term);
    cluster.start_with_commit_index(old, cluster.disks[&old].committed);
    cluster.pass(Duration::from_millis(500));
    assert_eq!(cluster.diverged, [old]);
}

#[test]
fn a_member_continues_if_its_leader_has_all_applied_entries() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    for round in 0..6 {
        let leader = cluster.leader().expect("a leader");
        for token in 0..150 {
            cluster.put(leader, round * 1000 + token, "k");
        }
        cluster.members.remove(&leader);
        cluster.pass(Duration::from_secs(5));
        let committed = cluster.disks[&leader].committed;
        cluster.start_with_commit_index(leader, committed);
        cluster.pass(Duration::from_secs(3));
    }
    assert_eq!(cluster.diverged, [0_u64; 0]);
    let hashes: Vec<u64> = cluster
        .members
        .values()
        .map(|it| it.inspect().state_hash())
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}
