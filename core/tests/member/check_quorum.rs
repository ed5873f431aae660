//! Check quorum: how long members know their leader.

use super::*;
use metastore_core::raft::metrics;

impl Cluster {
    /// The leaders that a member has published since a time.
    fn named(&self, id: u64, since: Duration) -> Vec<Option<u64>> {
        let named = self.leaders[&id].iter();
        let named = named.filter(|(at, ..)| *at >= since);
        named.map(|(.., leader)| *leader).collect()
    }
}

fn elected(size: u64) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(size);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=size).find(|id| *id != leader).expect("a follower");
    (cluster, leader, follower)
}

#[test]
fn a_follower_without_messages_for_an_election_timeout_has_no_leader() {
    let (mut cluster, leader, follower) = elected(3);
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_millis(890));
    let known = |cluster: &Cluster| cluster.members[&follower].published().leader;
    assert_eq!(known(&cluster), Some(leader));
    cluster.pass(Duration::from_millis(111));
    assert_eq!(known(&cluster), None);
    cluster.pass(Duration::from_secs(10));
    assert_eq!(known(&cluster), None);
    assert_eq!(cluster.leader(), Some(leader), "the others have one");
    let healed = cluster.now;
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(300));
    assert_eq!(known(&cluster), Some(leader));
    assert_eq!(cluster.named(follower, healed), [Some(leader)]);
}

#[test]
fn a_leader_without_a_quorum_for_an_election_timeout_has_no_leader() {
    let (mut cluster, leader, follower) = elected(3);
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_millis(890));
    let known = |cluster: &Cluster| cluster.members[&leader].published().leader;
    assert_eq!(known(&cluster), Some(leader));
    cluster.pass(Duration::from_millis(111));
    assert_eq!(known(&cluster), None);
    cluster.pass(Duration::from_secs(5));
    let next = cluster.members[&follower].published().leader;
    assert!(next.is_some_and(|next| next != leader));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(300));
    assert_eq!(known(&cluster), next);
}

#[test]
fn a_leader_whose_followers_return_before_an_election_stays() {
    let (mut cluster, leader, _) = elected(3);
    let term = cluster.members[&leader].published().term;
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.members[&leader].published().leader, None);
    cluster.put(leader, 1, "asked of a leader that nobody follows");
    assert_eq!(cluster.answers.get(&1), None);
    // The links return just before a heartbeat. Otherwise it would race with the followers' next campaigns.
    let heartbeat = cluster.members[&leader]
        .inspect()
        .deadline_of(Timer::CheckQuorum)
        .expect("it leads");
    cluster.pass(heartbeat - cluster.now - Duration::from_nanos(1));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(300));
    for member in cluster.members.values() {
        let published = member.published();
        assert_eq!((published.leader, published.term), (Some(leader), term));
    }
    assert!(matches!(cluster.answers.get(&1), Some(Ok(_))));
}

#[test]
fn requests_to_a_member_without_a_leader_continue_once_there_is_one() {
    let (mut cluster, leader, follower) = elected(3);
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(2));
    cluster.put(follower, 1, "a");
    let tokens = vec![2];
    cluster.handle(follower, client::read(tokens));
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.answers.get(&1), None);
    assert_eq!(cluster.reads.get(&2), None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(300));
    assert!(matches!(cluster.answers.get(&1), Some(Ok(_))));
    assert_eq!(cluster.reads.get(&2), Some(&Ok(())));
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_restarted_member_has_no_leader_before_its_first_message() {
    let (mut cluster, leader, follower) = elected(3);
    cluster.cut_off = vec![follower];
    cluster.members.remove(&follower);
    let started = cluster.now;
    cluster.start(follower, 3, 1);
    cluster.pass(Duration::from_millis(500));
    assert_eq!(cluster.members[&follower].published().leader, None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.members[&follower].published().leader, Some(leader));
    let named = cluster.named(follower, started);
    assert!(named.iter().flatten().eq([&leader]), "{named:?}");
}

#[test]
fn a_single_voter_never_loses_leadership() {
    let mut cluster = Cluster::new(1);
    let named = cluster.leaders[&1].clone();
    cluster.pass(Duration::from_secs(100));
    assert_eq!(cluster.leaders[&1], named);
    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.members[&1].published().reads_need_no_quorum);
}

#[test]
fn a_quiet_cluster_publishes_nothing() {
    for size in [2, 3, 5] {
        let (mut cluster, leader, _) = elected(size);
        for (id, named) in &cluster.leaders {
            let term = cluster.members[id].published().term;
            let named = named.iter().filter(|(_, of, _)| *of == term);
            let named: Vec<_> = named.skip_while(|(.., it)| it.is_none()).collect();
            assert!(
                matches!(named[..], [(.., Some(it))] if *it == leader),
                "{named:?}"
            );
        }
        let before = cluster.publications.clone();
        cluster.pass(Duration::from_secs(30));
        assert_eq!(cluster.publications, before);
    }
}

#[test]
fn a_request_from_before_an_election_times_out_with_leader_lost() {
    let (mut cluster, leader, _) = elected(3);
    cluster.cut_off = vec![leader];
    cluster.drops_forwarded = true;
    cluster.pass(Duration::from_millis(1_200));
    let left: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &left {
        assert_eq!(cluster.members[id].published().leader, None);
        cluster.put(*id, *id, "a");
    }
    cluster.pass(Duration::from_secs(5));
    let next = cluster.leader().expect("another leader");
    let other = left[usize::from(left[0] == next)];
    assert!(matches!(cluster.answers.get(&next), Some(Ok(_))));
    assert_eq!(cluster.answers.get(&other), None, "its message is lost");
    cluster.put(other, 10, "a");
    cluster.pass(Duration::from_millis(2_100));
    let lost = Err(RequestError::TimedOutLeaderLost);
    assert_eq!(cluster.answers.get(&other), Some(&lost));
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.answers.get(&10), Some(&Err(RequestError::TimedOut)));
}

#[test]
fn a_request_from_before_a_lost_connection_times_out_with_disconnected() {
    let (mut cluster, leader, _) = elected(3);
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.drops_forwarded = true;
    cluster.put(follower, 1, "a");
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.members[&follower].published().leader, None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(5_100));
    assert_eq!(cluster.leader(), Some(leader));
    let lost = Err(RequestError::TimedOutDisconnected);
    assert_eq!(cluster.answers.get(&1), Some(&lost));
}

/// Cuts the links between these members in both directions.
fn cut(cluster: &mut Cluster, ways: &[(u64, u64)]) {
    let back = ways.iter().map(|(from, to)| (*to, *from));
    cluster.cut_links = ways.iter().copied().chain(back).collect();
}

#[test]
fn a_leader_that_reaches_a_minority_lets_the_others_elect_one() {
    let (mut cluster, leader, _) = elected(5);
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    let [helper, third, fourth, alone] = others[..] else {
        panic!("there are four others");
    };
    // The helper receives the heartbeats of the leader. The others need it for a quorum.
    let lost = [third, fourth, alone].map(|id| (leader, id));
    let far = [helper, third, fourth].map(|id| (alone, id));
    cut(&mut cluster, &[lost, far].concat());
    cluster.put(leader, 1, "appended by a leader without a quorum");
    cluster.pass(Duration::from_secs(5));
    let next = cluster.members[&helper].published().leader;
    assert!(next.is_some_and(|next| next != leader), "{next:?}");
    cluster.put(helper, 2, "agreed on by the others");
    cluster.pass(Duration::from_millis(500));
    assert!(matches!(cluster.answers.get(&2), Some(Ok(_))));
    cluster.cut_links.clear();
    cluster.pass(Duration::from_secs(3));
    for member in cluster.members.values() {
        assert_eq!(member.published().leader, next, "who leads goes on");
    }
}

#[test]
fn a_leader_that_can_only_send_lets_the_others_elect_one() {
    let (mut cluster, leader, follower) = elected(3);
    let others = (1..=3).filter(|id| *id != leader);
    cluster.cut_links = others.map(|id| (id, leader)).collect();
    cluster.put(leader, 1, "appended by a leader that hears nobody");
    cluster.pass(Duration::from_secs(5));
    let next = cluster.members[&follower].published().leader;
    assert!(next.is_some_and(|next| next != leader), "{next:?}");
    cluster.put(follower, 2, "agreed on by the others");
    cluster.pass(Duration::from_millis(500));
    assert!(matches!(cluster.answers.get(&2), Some(Ok(_))));
    cluster.cut_links.clear();
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.leader(), next);
}

#[test]
fn a_leader_that_only_one_member_receives_lets_the_others_elect_one() {
    let (mut cluster, leader, _) = elected(5);
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    cluster.cut_links = others[1..].iter().map(|id| (leader, *id)).collect();
    cluster.pass(Duration::from_secs(5));
    for id in others {
        let next = cluster.members[&id].published().leader;
        assert!(next.is_some_and(|next| next != leader), "{id}: {next:?}");
    }
}

#[test]
fn the_only_possible_leader_leads_again_after_its_silence() {
    let (mut cluster, leader, follower) = elected(2);
    let term = cluster.members[&leader].published().term;
    cluster.cut_off = vec![follower];
    cluster.put(leader, 1, "what the follower lacks, so that it cannot lead");
    cluster.pass(Duration::from_millis(2_300));
    assert_eq!(cluster.members[&leader].published().leader, None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_millis(2_000));
    let published = cluster.members[&follower].published();
    assert_eq!((published.leader, published.term), (Some(leader), term));
    assert!(matches!(cluster.answers.get(&1), Some(Ok(_))));
}

#[test]
fn a_leader_without_answers_alternates_between_heartbeats_and_silence() {
    let (mut cluster, leader, _) = elected(3);
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.pass(Duration::from_millis(1_100));
    let spoken = |cluster: &mut Cluster, time| {
        let before = cluster.appends;
        cluster.pass(Duration::from_millis(time));
        cluster.appends - before
    };
    assert!(spoken(&mut cluster, 800) > 4);
    spoken(&mut cluster, 200);
    assert_eq!(spoken(&mut cluster, 1_800), 0);
    assert!(spoken(&mut cluster, 3_900) > 20);
    spoken(&mut cluster, 300);
    assert_eq!(spoken(&mut cluster, 1_600), 0);
}

#[test]
fn slow_followers_do_not_depose_their_leader() {
    let (mut cluster, leader, _) = elected(3);
    let term = cluster.members[&leader].published().term;
    cluster.cut_links = (1..=3)
        .filter(|id| *id != leader)
        .map(|id| (id, leader))
        .collect();
    cluster.put(leader, 1, "answered late");
    cluster.pass(Duration::from_millis(1_700));
    assert_eq!(cluster.members[&leader].published().leader, None);
    cluster.cut_links.clear();
    cluster.pass(Duration::from_millis(400));
    assert!(matches!(cluster.answers.get(&1), Some(Ok(_))));
    let published = cluster.members[&leader].published();
    assert_eq!((published.leader, published.term), (Some(leader), term));
}

#[test]
fn a_follower_with_an_older_disk_gets_the_lost_entries_again() {
    let (mut cluster, leader, follower) = elected(3);
    cluster.put(leader, 1, "before");
    cluster.pass(Duration::from_millis(200));
    let older = cluster.disks[&follower].clone();
    cluster.put(leader, 2, "lost by the follower");
    cluster.pass(Duration::from_millis(200));
    cluster.members.remove(&follower);
    cluster.disks.insert(follower, older);
    cluster.start(follower, 3, 1);
    let appends = cluster.appends;
    cluster.put(leader, 3, "after");
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.leader(), Some(leader));
    let revision = |id: u64| cluster.members[&id].published().view.revision();
    assert_eq!(revision(follower), revision(leader));
    assert!(
        cluster.appends - appends < 200,
        "nothing is sent over and over"
    );
}

#[test]
fn a_message_with_an_impossible_term_is_dropped() {
    let (mut cluster, leader, follower) = elected(3);
    let term = cluster.members[&leader].published().term;
    for body in Body::with_vote(Vote::new_committed(u64::MAX, follower)) {
        // These include the numbers of open calls.
        for call in 0..2_000 {
            let message = PeerMessage {
                call,
                body: body.clone(),
            };
            let from = follower;
            cluster.handle(leader, from_peer(from, message));
        }
    }
    cluster.pass(Duration::from_secs(3));
    let published = cluster.members[&leader].published();
    assert_eq!((published.leader, published.term), (Some(leader), term));
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.leader().is_some_and(|next| next != leader));
}

#[test]
fn a_message_whose_entries_leave_a_gap_is_dropped() {
    let (mut cluster, leader, follower) = elected(3);
    let vote = metrics::vote(cluster.members[&leader].inspect().raft());
    let last = cluster.members[&follower]
        .inspect()
        .shared_state()
        .borrow()
        .last_applied;
    let end = cluster.members[&follower].published().applied;
    for (last, indexes) in [
        (last, vec![end + 2]),
        (last, vec![end + 1, end + 3]),
        (None, vec![end + 2]),
    ] {
        let message = PeerMessage {
            call: 1,
            body: Body::blank_append(vote, last, &indexes),
        };
        let from = leader;
        cluster.handle(follower, from_peer(from, message));
        cluster.pass(Duration::from_secs(1));
    }
    cluster.put(follower, 7, "k");
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.answers[&7].is_ok(), "the log goes on");
}
