//! How soon replication resumes after a partition.

use super::*;

/// The maximum time from the end of a partition until all members have all entries.
const HEALED_WITHIN: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy)]
enum Cut {
    /// The follower is fully cut off.
    Whole,
    /// The follower receives nothing, so it asks for votes.
    Deaf,
    /// Nobody receives messages of the follower.
    Mute,
    /// Only the link between the leader and the follower is cut.
    FromLeader,
}

impl Cluster {
    fn cut(&mut self, cut: Cut, leader: u64, follower: u64) {
        let others = (1..=3).filter(|id| *id != follower);
        match cut {
            Cut::Whole => self.cut_off = vec![follower],
            Cut::Deaf => self.cut_links = others.map(|id| (id, follower)).collect(),
            Cut::Mute => self.cut_links = others.map(|id| (follower, id)).collect(),
            Cut::FromLeader => self.cut_links = vec![(leader, follower), (follower, leader)],
        }
    }
}

/// Cuts off a follower while clients write. Returns how long it takes afterwards until that follower has all entries.
fn heal(cut: Cut, millis: u64, seed: u64) -> Duration {
    let mut cluster = Cluster::new(0);
    for id in 1..=3 {
        let seed = seed * 10 + id;
        cluster.start_with(MemberConfig {
            seed,
            ..settings(id, 3, 0)
        });
    }
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut(cut, leader, follower);
    for token in 0..20 {
        cluster.put(leader, token, "k");
        cluster.pass(Duration::from_millis(millis / 20));
    }
    cluster.cut_off.clear();
    cluster.cut_links.clear();
    let healed = cluster.now;
    while cluster.members.values().any(|member| {
        let published = member.published();
        published.view.revision() < 21 || published.leader.is_none()
    }) {
        assert!(cluster.now < healed + Duration::from_secs(20), "never");
        cluster.pass(Duration::from_millis(10));
    }
    cluster.now - healed
}

fn heals_soon(cut: Cut, lengths: &[u64]) {
    for millis in lengths {
        for seed in 1..=5 {
            let took = heal(cut, *millis, seed);
            assert!(
                took <= HEALED_WITHIN,
                "{cut:?}, {millis} ms, seed {seed}: {took:?}"
            );
        }
    }
}

/// Short partitions, and long ones that lead to the longest pauses.
const LENGTHS: [u64; 5] = [200, 900, 1_500, 5_000, 31_000];

#[test]
fn replication_resumes_at_once_after_a_full_partition() {
    heals_soon(Cut::Whole, &LENGTHS);
}

#[test]
fn replication_resumes_at_once_after_a_follower_received_nothing() {
    heals_soon(Cut::Deaf, &LENGTHS);
}

#[test]
fn replication_resumes_at_once_after_nobody_received_from_a_follower() {
    heals_soon(Cut::Mute, &LENGTHS);
}

#[test]
fn replication_resumes_at_once_after_only_the_leader_was_cut_off() {
    heals_soon(Cut::FromLeader, &LENGTHS);
}

/// Only the bridge has both the newest log and a majority. It can campaign only while the old leader is silent.
#[test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
fn a_hopeless_rival_does_not_keep_the_only_electable_member_from_campaigning() {
    for seed in 0..150 {
        let mut cluster = Cluster::new(0);
        (1..=6).for_each(|id| {
            cluster.start_with(MemberConfig {
                seed: seed * 10 + id,
                ..settings(id, 6, 0)
            })
        });
        cluster.pass(Duration::from_secs(3));
        let old = cluster.leader().expect("a leader");
        let others = Vec::from_iter((1..=6).filter(|it| *it != old));
        let (rival, bridge) = (others[0], others[1]);
        cluster.cut_links = others[2..]
            .iter()
            .flat_map(|&it| [(old, it), (it, old), (rival, it), (it, rival)])
            .collect();
        cluster.latency = Duration::from_millis(30);
        cluster.put(old, 1, "k");
        cluster.pass(Duration::from_secs(11));
        assert_eq!(
            cluster.members[&bridge].published().leader,
            Some(bridge),
            "seed {seed}"
        );
    }
}
