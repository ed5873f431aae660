//! Proposals that followers forward to the leader.

use super::*;
use metastore_core::config::MemberLimits;

impl Cluster {
    /// Three members, with the leader and a follower.
    pub(super) fn led() -> (Self, u64, u64) {
        let mut cluster = Cluster::new(3);
        cluster.pass(Duration::from_secs(5));
        let leader = cluster.leader().expect("a leader");
        let follower = (1..=3).find(|id| *id != leader).expect("a follower");
        (cluster, leader, follower)
    }

    pub(super) fn revision(&self, id: u64) -> i64 {
        self.members[&id].published().view.revision()
    }

    /// Hands a proposal to a member without delivering any message.
    pub(super) fn put_quietly(&mut self, at: u64, token: u64, key: &str) {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        let proposal = Proposal {
            token,
            command: Request::Put(put).into(),
        };
        let now = self.now;
        let member = self.members.get_mut(&at).expect("it runs");
        member.handle(now, client::propose(vec![proposal]));
        self.drain(at);
    }

    /// Delivers copies of the next message and performs the outputs.
    fn deliver(&mut self, to: u64, copies: usize) {
        let at = self
            .wire
            .iter()
            .position(|(_, addressee, _)| *addressee == to);
        let (from, _, message) = self
            .wire
            .remove(at.expect("a message is under way"))
            .expect("it is there");
        let now = self.now;
        for _ in 0..copies {
            let message = message.clone();
            let member = self.members.get_mut(&to).expect("it runs");
            member.handle(now, from_peer(from, message));
        }
        self.drain(to);
    }

    pub(super) fn is_answered(&self, token: u64) -> bool {
        matches!(self.answers.get(&token), Some(Ok(_)))
    }
}

#[test]
fn a_write_through_a_follower_is_applied_once_and_visible_there_when_answered() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    assert_eq!(cluster.wire.len(), 1, "one message to the leader");
    assert_eq!(cluster.visible_when_answered.get(&1), None);
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.is_answered(1));
    assert_eq!(cluster.visible_when_answered.get(&1), Some(&2));
    assert_eq!(
        (cluster.revision(leader), cluster.revision(follower)),
        (2, 2)
    );
}

#[test]
fn a_response_waits_until_the_receiving_member_has_applied_the_entry() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    cluster.deliver(leader, 1);
    // The leader and the third member are the quorum. The messages to the follower do not arrive yet.
    let third = 6 - leader - follower;
    let mut held = Vec::new();
    for _ in 0..20 {
        let (theirs, others) = cluster.wire.drain(..).partition(|it| it.1 == follower);
        held.extend::<VecDeque<_>>(theirs);
        cluster.wire = others;
        match cluster.wire.front().map(|(_, to, _)| *to) {
            Some(to) => cluster.deliver(to, 1),
            None if cluster.wait_a_microsecond() => {
                for id in 1..=3 {
                    cluster.drain(id);
                }
            }
            None => break,
        }
    }
    assert_eq!(
        (cluster.revision(leader), cluster.revision(follower)),
        (2, 1)
    );
    let now = cluster.now;
    let mut ends = Vec::new();
    for (from, to, message) in held {
        match message.body {
            Body::Forwarded(_) => ends.push((from, to, message)),
            _ => cluster.wire.push_back((from, to, message)),
        }
    }
    assert_eq!(ends.len(), 1, "the leader says what came of it");
    for (from, to, message) in ends {
        let member = cluster.members.get_mut(&to).expect("it runs");
        member.handle(now, from_peer(from, message));
        cluster.drain(to);
    }
    assert!(!cluster.is_answered(1), "its own state is not there yet");
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.is_answered(1));
    assert_eq!(cluster.revision(follower), 2);
    assert_eq!(cluster.revision(third), 2);
}

#[test]
fn a_duplicate_request_is_handled_once() {
    let (mut cluster, leader, follower) = Cluster::led();
    for token in 0..10 {
        cluster.put_quietly(follower, token, &format!("k{token}"));
    }
    for _ in 0..10 {
        cluster.deliver(leader, 2);
    }
    cluster.pass(Duration::from_secs(1));
    assert!((0..10).all(|token| cluster.is_answered(token)));
    assert_eq!(cluster.revision(leader), 11);
}

#[test]
fn requests_of_a_restarted_member_are_handled_whatever_its_incarnations() {
    let (mut cluster, leader, follower) = Cluster::led();
    let mut token = 0;
    for incarnation in [900, 7, 4_000_000_000, 8] {
        cluster.members.remove(&follower);
        cluster.start(follower, 3, incarnation);
        cluster.pass(Duration::from_millis(500));
        assert_eq!(cluster.leader(), Some(leader));
        // More requests than the receiver remembers.
        for _ in 0..1_100 {
            token += 1;
            cluster.put(follower, token, "k");
            assert!(
                cluster.is_answered(token),
                "request {token}, incarnation {incarnation}"
            );
        }
    }
}

#[test]
fn a_late_duplicate_of_an_earlier_incarnation_is_ignored() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    let copy = cluster
        .wire
        .front()
        .cloned()
        .expect("a request to the leader");
    cluster.settle();
    assert!(cluster.is_answered(1));
    cluster.members.remove(&follower);
    cluster.start(follower, 3, 5);
    cluster.pass(Duration::from_millis(500));
    cluster.put(follower, 2, "b");
    assert!(cluster.is_answered(2));
    cluster.wire.push_back(copy);
    cluster.settle();
    assert_eq!(cluster.revision(leader), 3);
}

#[test]
fn the_proposals_of_one_step_share_a_request() {
    let (mut cluster, leader, follower) = Cluster::led();
    let proposals = (0..500).map(|token| Proposal {
        token,
        command: Request::Put(PutRequest {
            key: format!("k{token}").into(),
            ..PutRequest::default()
        })
        .into(),
    });
    let now = cluster.now;
    let member = cluster.members.get_mut(&follower).expect("it runs");
    member.handle(now, client::propose(proposals.collect()));
    cluster.drain(follower);
    assert_eq!(cluster.wire.len(), 1);
    cluster.pass(Duration::from_secs(1));
    assert!((0..500).all(|token| cluster.is_answered(token)));
    assert_eq!(cluster.revision(leader), 501);
}

#[test]
fn a_follower_returns_the_errors_of_the_state_machine() {
    let (mut cluster, _, follower) = Cluster::led();
    let compact = CompactionRequest {
        revision: 100,
        physical: false,
    };
    let command = Request::Compact(compact).into();
    let proposal = Proposal { token: 1, command };
    cluster.handle(follower, client::propose(vec![proposal]));
    cluster.pass(Duration::from_millis(500));
    assert!(matches!(
        cluster.answers.get(&1),
        Some(Err(RequestError::Kv(_)))
    ));
}

#[test]
fn a_physical_compaction_through_a_follower_waits_for_its_own_background_compaction() {
    let (mut cluster, leader, follower) = Cluster::led();
    (0..500).for_each(|token| cluster.put(leader, token, "k"));
    let grown = cluster.members[&follower].published().bytes_in_use;
    let compact = CompactionRequest {
        revision: 400,
        physical: true,
    };
    let command = Request::Compact(compact).into();
    let proposal = Proposal {
        token: 900,
        command,
    };
    cluster.handle(follower, client::propose(vec![proposal]));
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.is_answered(900), "{:?}", cluster.answers.get(&900));
    cluster.put(leader, 901, "k");
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.members[&follower].published().bytes_in_use < grown / 2);
}

#[test]
fn a_write_that_its_leader_did_not_commit_is_repeated_once() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    cluster.deliver(leader, 1);
    cluster.wire.clear();
    cluster.members.remove(&leader);
    cluster.pass(Duration::from_millis(6_900));
    assert!(cluster.is_answered(1), "{:?}", cluster.answers.get(&1));
    assert_eq!(cluster.revision(follower), 2);
    // It still has the entry, and no other member gets it.
    cluster.start(leader, 3, 1);
    cluster.pass(Duration::from_secs(3));
    cluster.put(follower, 2, "b");
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.is_answered(2));
    assert!((1..=3).all(|id| cluster.revision(id) == 3));
}

#[test]
fn a_write_that_its_failed_leader_had_committed_is_not_repeated() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    cluster.deliver(leader, 1);
    // The entries of the leader reach the others. Its later messages do not.
    for id in (1..=3).filter(|id| *id != leader) {
        if cluster.wire.iter().any(|(_, to, _)| *to == id) {
            cluster.deliver(id, 1);
        }
    }
    cluster.wire.clear();
    cluster.members.remove(&leader);
    cluster.pass(Duration::from_millis(6_900));
    assert!(cluster.is_answered(1), "{:?}", cluster.answers.get(&1));
    assert_eq!(cluster.revision(follower), 2, "the next leader commits it");
}

#[test]
fn a_write_whose_entry_came_in_a_snapshot_has_an_unknown_result() {
    let (mut cluster, leader, follower) = Cluster::led();
    let third = (1..=3).find(|id| ![leader, follower].contains(id));
    let third = third.expect("a third");
    cluster.put_quietly(follower, 1, "a");
    cluster.deliver(leader, 1);
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(1));
    let token = 50;
    cluster.handle(leader, client::transfer(token, third));
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.members[&third].published().leader, Some(third));
    (100..1_100).for_each(|token| cluster.put(third, token, "b"));
    cluster.pass(Duration::from_secs(1));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.snapshots.len(), 1);
    assert_eq!(
        cluster.answers.get(&1),
        Some(&Err(RequestError::LeaderChanged))
    );
    assert_eq!(cluster.revision(follower), 1_002, "it had happened");
}

#[test]
fn a_leader_transfer_neither_loses_nor_duplicates_forwarded_writes() {
    let (mut cluster, _, follower) = Cluster::led();
    cluster.latency = Duration::from_millis(3);
    for token in 0..400 {
        if token % 100 == 50 {
            let leader = cluster.leader().expect("a leader");
            let to = (1..=3).find(|id| ![leader, follower].contains(id));
            let to = to.unwrap_or(follower);
            let token = 1_000 + token;
            cluster.handle(leader, client::transfer(token, to));
        }
        cluster.put(follower, token, "a");
        cluster.pass(Duration::from_millis(1));
    }
    cluster.pass(Duration::from_secs(2));
    for token in 0..400 {
        assert!(
            cluster.is_answered(token),
            "{:?}",
            cluster.answers.get(&token)
        );
    }
    assert!((1..=3).all(|id| cluster.revision(id) == 401));
    let handed_over = cluster.transfer_answers.values();
    assert_eq!(handed_over.filter(|answer| answer.is_ok()).count(), 4);
}

#[test]
fn the_clients_of_a_cut_off_leader_time_out() {
    let (mut cluster, leader, _) = Cluster::led();
    cluster.cut_off = vec![leader];
    cluster.put(leader, 1, "a");
    cluster.pass(Duration::from_secs(3));
    cluster.put(leader, 2, "b");
    cluster.pass(Duration::from_millis(3_900));
    assert!(cluster.answers.is_empty(), "{:?}", cluster.answers);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.answers.get(&1), Some(&Err(RequestError::TimedOut)));
    cluster.pass(Duration::from_millis(3_000));
    let not_taken = Some(&Err(RequestError::DeadlineExceeded));
    assert_eq!(cluster.answers.get(&2), not_taken);
}

#[test]
fn the_clients_of_a_cut_off_follower_time_out() {
    let (mut cluster, _, follower) = Cluster::led();
    cluster.cut_off = vec![follower];
    cluster.put(follower, 1, "a");
    cluster.pass(Duration::from_millis(6_999));
    assert_eq!(cluster.answers.get(&1), None);
    cluster.pass(Duration::from_millis(1));
    assert_eq!(cluster.answers.get(&1), Some(&Err(RequestError::TimedOut)));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    cluster.put(follower, 2, "b");
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.is_answered(2));
}

#[test]
fn the_number_of_waiting_proposals_is_limited() {
    let mut cluster = Cluster::new(3);
    cluster.cut_off = vec![1, 2, 3];
    let proposals_max = MemberLimits::default().proposals_max;
    for token in 0..=proposals_max as u64 {
        cluster.put_quietly(1, token, "a");
    }
    let last = proposals_max as u64;
    assert_eq!(
        cluster.answers.get(&last),
        Some(&Err(RequestError::TooManyRequests))
    );
    cluster.pass(Duration::from_secs(7));
    assert_eq!(cluster.answers.len(), proposals_max + 1);
}

#[test]
fn a_proposal_that_a_cut_off_leader_did_not_append_goes_to_the_next_leader() {
    let (mut cluster, leader, _) = Cluster::led();
    cluster.cut_off = vec![leader];
    // Its leader lease has expired, so it appends nothing.
    cluster.pass(Duration::from_secs(3));
    cluster.put(leader, 1, "a");
    cluster.pass(Duration::from_secs(2));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.is_answered(1), "{:?}", cluster.answers);
    assert!((1..=3).all(|id| cluster.revision(id) == 2));
}

#[test]
fn a_proposal_waits_for_a_leader_until_its_deadline() {
    let mut cluster = Cluster::new(3);
    cluster.put(1, 1, "a");
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.is_answered(1), "a leader came in time");

    let mut cluster = Cluster::new(3);
    cluster.cut_off = vec![1, 2, 3];
    cluster.put(1, 1, "a");
    cluster.pass(Duration::from_millis(6_999));
    assert_eq!(cluster.answers.get(&1), None);
    cluster.pass(Duration::from_millis(1));
    let not_taken = Some(&Err(RequestError::DeadlineExceeded));
    assert_eq!(cluster.answers.get(&1), not_taken);
}

#[test]
fn a_request_to_the_leader_of_another_term_is_rejected() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    let late = cluster.wire.pop_front().expect("a request to the leader");
    cluster.cut_off = vec![leader];
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.is_answered(1), "the next leader took it");
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    let (from, _, message) = late;
    for id in 1..=3 {
        let message = message.clone();
        if id != from {
            cluster.handle(id, from_peer(from, message));
        }
    }
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.revision(leader), 2);
}

#[test]
fn a_proposal_is_appended_only_in_the_term_of_its_request() {
    let (mut cluster, leader, follower) = Cluster::led();
    let now = cluster.now;
    let member = cluster.members.get_mut(&leader).expect("it leads");
    // As if this member had been elected again after it had accepted the request.
    let term = member.published().term - 1;
    let command: Command = Request::Put(PutRequest::default()).into();
    member
        .inspect_mut()
        .inject_forwarded_proposal((follower, 1), term, (7, command));
    member.handle(now, Input::Tick);
    cluster.drain(leader);
    let ends = cluster
        .wire
        .iter()
        .filter_map(|(_, to, message)| match &message.body {
            Body::Forwarded(Forwarded::ProposalResults(ends)) if *to == follower => Some(ends),
            _ => None,
        });
    let results: Vec<_> = ends
        .flatten()
        .map(|end| (end.number, &end.result))
        .collect();
    let refused = Err(RequestError::NotLeader {
        leader: Some(leader),
    });
    assert_eq!(results, [(7, &refused)]);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.revision(leader), 1);
}

#[test]
fn only_the_incarnation_that_led_says_that_it_appended_nothing() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.put_quietly(follower, 1, "a");
    let copy = cluster
        .wire
        .front()
        .cloned()
        .expect("a request to the leader");
    cluster.deliver(leader, 1);
    // The restarted leader has the entry on its disk and does not know that it came in this request.
    cluster.start(leader, 3, 1);
    let (from, _, message) = copy;
    cluster.handle(leader, from_peer(from, message));
    cluster.pass(Duration::from_secs(10));
    assert!(cluster.is_answered(1), "{:?}", cluster.answers.get(&1));
    assert!((1..=3).all(|id| cluster.revision(id) == 2), "written once");
}
