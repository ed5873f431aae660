//! Linearizable reads on any member.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::state::cluster::VERSION;

impl Cluster {
    fn read(&mut self, at: u64, token: u64) {
        let tokens = vec![token];
        self.handle(at, client::read(tokens));
    }

    /// Gives reads to a member without delivering any message.
    fn read_without_delivery(&mut self, at: u64, tokens: Vec<u64>) {
        let now = self.now;
        let member = self.members.get_mut(&at).expect("it runs");
        member.handle(now, client::read(tokens));
        self.drain(at);
    }

    fn may_read(&self, token: u64) -> bool {
        self.reads.get(&token) == Some(&Ok(()))
    }
}

fn led() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    (cluster, leader, follower)
}

#[test]
fn every_member_gets_a_read_index() {
    let (mut cluster, _, _) = led();
    for id in 1..=3 {
        cluster.read(id, id);
    }
    cluster.pass(Duration::from_millis(500));
    assert!((1..=3).all(|token| cluster.may_read(token)));
}

#[test]
fn a_read_on_a_follower_sees_every_write_that_was_acknowledged_before_it() {
    let (mut cluster, leader, follower) = led();
    for token in 0..50 {
        cluster.put(leader, token, "k");
        assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
        cluster.read(follower, 1000 + token);
        cluster.pass(Duration::from_millis(200));
        assert!(cluster.may_read(1000 + token));
        let seen = cluster.visible_when_answered[&(1000 + token)];
        assert!(seen >= i64::try_from(token).expect("small") + 2);
    }
}

#[test]
fn all_reads_of_one_step_share_one_request_to_the_leader() {
    let (mut cluster, leader, follower) = led();
    cluster.read_without_delivery(follower, (0..1000).collect());
    let receivers: Vec<u64> = cluster.wire.iter().map(|(_, to, _)| *to).collect();
    assert_eq!(receivers, [leader]);
    cluster.read_without_delivery(follower, (1000..2000).collect());
    assert_eq!(cluster.wire.len(), 1, "the next request waits for this one");
    cluster.pass(Duration::from_millis(500));
    assert!((0..2000).all(|token| cluster.may_read(token)));
}

#[test]
fn reads_on_followers_see_every_acknowledged_write_through_a_change_of_leaders() {
    let (mut cluster, first, follower) = led();
    cluster.put(first, 1, "a");
    cluster.pass(Duration::from_millis(200));
    cluster.cut_off = vec![first];
    cluster.read(follower, 100);
    cluster.pass(Duration::from_secs(5));
    let second = cluster.leader().expect("another leader");
    assert_ne!(first, second);
    assert!(cluster.may_read(100), "the new leader gave the read index");
    cluster.put(second, 2, "b");
    let acknowledged = cluster.visible_when_answered[&2];
    for id in [follower, second] {
        cluster.read(id, 200 + id);
    }
    cluster.pass(Duration::from_secs(1));
    for id in [follower, second] {
        assert!(cluster.may_read(200 + id));
        assert!(cluster.visible_when_answered[&(200 + id)] >= acknowledged);
    }
    // The old leader may not read on its own. It may after it has contact with the new leader.
    cluster.read(first, 300);
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.reads.get(&300), None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    assert!(cluster.may_read(300));
    assert!(cluster.visible_when_answered[&300] >= acknowledged);
}

#[test]
fn reads_on_an_isolated_member_time_out() {
    let (mut cluster, leader, follower) = led();
    for id in [leader, follower] {
        cluster.cut_off = vec![id];
        let tokens = [id * 10, id * 10 + 1];
        cluster.read(id, tokens[0]);
        cluster.pass(Duration::from_secs(3));
        cluster.read(id, tokens[1]);
        cluster.pass(Duration::from_millis(3_999));
        assert_eq!(cluster.reads.get(&tokens[0]), None);
        cluster.pass(Duration::from_millis(1));
        let timed_out = Some(Err(RequestError::TimedOut));
        assert_eq!(cluster.reads.get(&tokens[0]).cloned(), timed_out);
        assert_eq!(cluster.reads.get(&tokens[1]), None);
        cluster.pass(Duration::from_secs(3));
        assert_eq!(cluster.reads.get(&tokens[1]).cloned(), timed_out);
        cluster.cut_off.clear();
        cluster.pass(Duration::from_secs(5));
    }
}

#[test]
fn the_number_of_waiting_reads_is_limited() {
    let mut cluster = Cluster::new(3);
    cluster.cut_off = vec![1, 2, 3];
    cluster.read_without_delivery(1, (0..65_536).collect());
    assert!(cluster.reads.is_empty());
    cluster.read_without_delivery(1, vec![70_000]);
    let rejected = Some(Err(RequestError::TooManyRequests));
    assert_eq!(cluster.reads.get(&70_000).cloned(), rejected);
    cluster.pass(Duration::from_secs(7));
    assert_eq!(cluster.reads.len(), 65_537);
}

#[test]
fn a_read_waits_for_a_leader_until_it_times_out() {
    let mut cluster = Cluster::new(3);
    cluster.read(1, 1);
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.may_read(1), "a leader came in time");

    let mut cluster = Cluster::new(3);
    cluster.cut_off = vec![1, 2, 3];
    cluster.read(1, 1);
    cluster.pass(Duration::from_secs(7));
    assert_eq!(cluster.reads.get(&1), Some(&Err(RequestError::TimedOut)));
}

#[test]
fn a_lost_read_index_request_is_sent_again() {
    let (mut cluster, _, follower) = led();
    cluster.read_without_delivery(follower, vec![1]);
    cluster.wire.clear();
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.may_read(1));
}

/// Each response needs a request of its own. If one ended the request, the later ones would be ignored for that reason.
#[test]
fn a_read_index_of_another_term_or_leader_is_rejected() {
    assert_is_rejected(|_, leader, term| (leader, term - 1));
    assert_is_rejected(|former, _, term| (former, term));
    assert_is_rejected(|_, leader, term| (leader, term + 1));
}

/// `origin` maps the former leader, the leader and its term to the sender and the term of a response with an old index.
fn assert_is_rejected(origin: fn(u64, u64, u64) -> (u64, u64)) {
    let (mut cluster, first, _) = led();
    cluster.cut_off = vec![first];
    cluster.pass(Duration::from_secs(4));
    let second = cluster.leader().expect("another leader");
    cluster.put(second, 2, "a");
    let acknowledged = cluster.visible_when_answered[&2];
    let follower = 6 - first - second;

    cluster.read_without_delivery(follower, vec![3]);
    let (_, receiver, request) = cluster.wire.pop_front().expect("a request to the leader");
    assert_eq!(receiver, second);
    let (from, term) = origin(first, second, cluster.members[&follower].published().term);
    let response = PeerMessage {
        call: request.call,
        body: Body::Forwarded(Forwarded::ReadIndex { term, index: 1 }),
    };
    cluster.handle(follower, from_peer(from, response));
    assert_eq!(cluster.reads.get(&3), None);
    cluster.pass(Duration::from_secs(3));
    assert!(cluster.may_read(3));
    assert!(cluster.visible_when_answered[&3] >= acknowledged);
}

#[test]
fn a_read_index_request_from_before_a_pause_starts_again() {
    let (mut cluster, first, _) = led();
    cluster.read_without_delivery(first, vec![1]);
    // The other members respond to the quorum check while the leader is paused.
    let mut responses = Vec::new();
    while let Some((from, to, message)) = cluster.wire.pop_front() {
        if to == first {
            responses.push((from, message));
            continue;
        }
        let now = cluster.now;
        let member = cluster.members.get_mut(&to).expect("it runs");
        member.handle(now, from_peer(from, message));
        cluster.drain(to);
    }
    assert!(!responses.is_empty());
    let paused = cluster.members.remove(&first).expect("it runs");
    cluster.pass(Duration::from_secs(5));
    let second = cluster.leader().expect("another leader");
    cluster.put(second, 2, "a");
    let acknowledged = cluster.visible_when_answered[&2];

    cluster.members.insert(first, paused);
    cluster.cut_off = vec![first];
    for (from, message) in responses {
        cluster.handle(first, from_peer(from, message));
    }
    cluster.read(first, 3);
    cluster.pass(Duration::from_millis(500));
    assert!(!cluster.may_read(1) && !cluster.may_read(3));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    for (token, answer) in &cluster.reads {
        let seen = cluster.visible_when_answered[token];
        assert!(answer.is_err() || seen >= acknowledged);
    }
    assert!(cluster.may_read(3));
}

/// The quorum check requests on the wire, with their receivers.
fn quorum_check_requests(cluster: &Cluster) -> Vec<(u64, PeerMessage)> {
    let messages = cluster.wire.iter();
    let requests = messages.filter(|(_, _, message)| {
        matches!(
            message.body,
            Body::Forwarded(Forwarded::LeadershipCheck { .. })
        )
    });
    requests
        .map(|(_, to, message)| (*to, message.clone()))
        .collect()
}

#[test]
fn a_voter_does_not_respond_to_the_quorum_check_of_an_earlier_term() {
    let (mut cluster, first, follower) = led();
    cluster.read_without_delivery(first, vec![1]);
    let requests = quorum_check_requests(&cluster);
    assert_eq!(requests.len(), 2, "both other members");
    cluster.wire.clear();
    cluster.cut_off = vec![first];
    cluster.pass(Duration::from_secs(4));
    assert!(cluster.leader().is_some_and(|second| second != first));
    // The requests arrive late.
    for (to, message) in requests {
        let now = cluster.now;
        let member = cluster.members.get_mut(&to).expect("it runs");
        member.handle(
            now,
            Input::Peer {
                from: first,
                directory: first,
                message: message.clone(),
            },
        );
        while let Some(output) = member.poll_output() {
            let responds = matches!(&output, Output::Send { message, .. }
                if matches!(message.body, Body::Forwarded(Forwarded::LeadershipConfirmed { .. })));
            assert!(!responds, "m{to} has voted in a later term");
        }
    }
    let term = cluster.members[&follower].published().term;
    let body = Body::Forwarded(Forwarded::LeadershipCheck { term });
    let message = PeerMessage { call: 7, body };
    let member = cluster.members.get_mut(&follower).expect("it runs");
    member.handle(cluster.now, from_peer(first, message));
    let answered = std::iter::from_fn(|| member.poll_output()).any(|output| {
        matches!(output, Output::Send { message, .. }
            if matches!(message.body, Body::Forwarded(Forwarded::LeadershipConfirmed { .. })))
    });
    assert!(answered, "a response to the present term");
}

#[test]
fn only_responses_to_its_own_quorum_check_count() {
    let (mut cluster, leader, follower) = led();
    let term = cluster.members[&leader].published().term;
    cluster.read_without_delivery(leader, vec![1]);
    let (_, request) = quorum_check_requests(&cluster)
        .pop()
        .expect("a request to the other members");
    cluster.wire.clear();
    let respond = |cluster: &mut Cluster, call, term| {
        let body = Body::Forwarded(Forwarded::LeadershipConfirmed { term });
        let message = PeerMessage { call, body };
        cluster.handle(leader, from_peer(follower, message));
    };
    let number = request.call;
    for (number, term) in [
        (number - 1, term),
        (number + 1, term),
        (number, term - 1),
        (number, term + 1),
    ] {
        respond(&mut cluster, number, term);
        assert!(!cluster.may_read(1));
    }
    respond(&mut cluster, number, term);
    assert!(
        cluster.may_read(1),
        "one of the two other members is enough"
    );
}

#[test]
fn a_lost_quorum_check_request_is_sent_again() {
    let (mut cluster, leader, _) = led();
    cluster.read_without_delivery(leader, vec![1]);
    assert_eq!(quorum_check_requests(&cluster).len(), 2);
    cluster.wire.clear();
    cluster.pass(Duration::from_millis(101));
    assert!(cluster.may_read(1));
}

#[test]
fn a_follower_confirms_its_own_read_only_if_it_makes_a_quorum_with_the_leader() {
    for (size, is_enough) in [(3, true), (4, false), (5, false)] {
        let mut cluster = Cluster::new(0);
        for member_id in 1..=size {
            let attributes = MemberAttributes {
                member_id,
                version: VERSION,
                ..MemberAttributes::default()
            };
            cluster.start_with(MemberConfig {
                attributes: Some(attributes),
                ..settings(member_id, size, 0)
            });
        }
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        let (follower, before) = (leader % size + 1, cluster.messages);
        cluster.cut_off = (1..=size)
            .filter(|it| ![leader, follower].contains(it))
            .collect();
        cluster.read(follower, 1);
        assert_eq!(
            (cluster.may_read(1), cluster.messages - before == 2),
            (is_enough, is_enough),
            "{size}"
        );
    }
}
