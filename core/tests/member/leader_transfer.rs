//! Leader transfers.

use super::*;
use metastore_core::api::error::TransferError;

impl Cluster {
    fn transfer(&mut self, at: u64, token: u64, to: u64) {
        self.handle(at, client::transfer(token, to));
    }
}

fn three() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let other = (1..=3).find(|id| *id != leader).expect("a follower");
    (cluster, leader, other)
}

#[test]
fn a_transfer_is_answered_when_the_target_leads() {
    let (mut cluster, leader, other) = three();
    cluster.transfer(leader, 1, other);
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.transfer_answers.get(&1), Some(&Ok(())));
    assert_eq!(cluster.leader(), Some(other));
    cluster.transfer(other, 2, leader);
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.transfer_answers.get(&2), Some(&Ok(())));
    assert_eq!(cluster.leader(), Some(leader), "and back again");
}

#[test]
fn a_stopping_leader_transfers_leadership_to_an_active_member() {
    let (mut cluster, leader, other) = three();
    cluster.handle(other, client::step_down(1));
    assert_eq!(cluster.transfer_answers.get(&1), Some(&Ok(())));
    assert_eq!(cluster.leader(), Some(leader));
    cluster.cut_off = vec![other];
    cluster.pass(Duration::from_secs(2));
    cluster.handle(leader, client::step_down(2));
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.transfer_answers.get(&2), Some(&Ok(())));
    let third = 6 - leader - other;
    assert_eq!(cluster.leader(), Some(third));

    let mut alone = Cluster::new(1);
    alone.pass(Duration::from_secs(1));
    alone.handle(1, client::step_down(1));
    assert_eq!(alone.transfer_answers.get(&1), Some(&Ok(())));
    assert_eq!(alone.leader(), Some(1));
}

/// etcd's `TestGracefulShutdown` (3.7.4) stops one leader after another at this interval.
#[test]
fn a_stopping_leader_passes_over_a_member_that_has_just_stopped() {
    for index in 0..2 {
        let (mut cluster, leader, other) = three();
        let followers = [other, 6 - leader - other];
        cluster.cut_off = vec![followers[index]];
        cluster.pass(Duration::from_millis(500));
        cluster.handle(leader, client::step_down(1));
        cluster.pass(Duration::from_millis(300));
        assert_eq!(cluster.leader(), Some(followers[1 - index]));
    }
}

#[test]
fn a_transfer_to_a_member_that_cannot_lead_is_rejected() {
    let (mut cluster, leader, other) = three();
    cluster.transfer(leader, 1, leader);
    assert_eq!(cluster.transfer_answers.get(&1), Some(&Ok(())));
    cluster.transfer(leader, 2, 9);
    let bad = Err(RequestError::Transfer(TransferError::BadTransferee));
    assert_eq!(cluster.transfer_answers.get(&2), Some(&bad));
    cluster.transfer(other, 3, other);
    let not_leader = Err(RequestError::Transfer(TransferError::NotLeader));
    assert_eq!(cluster.transfer_answers.get(&3), Some(&not_leader));
}

#[test]
fn a_transfer_to_an_inactive_member_times_out_and_the_leader_stays() {
    let (mut cluster, leader, other) = three();
    cluster.cut_off = vec![other];
    cluster.pass(Duration::from_secs(2));
    cluster.transfer(leader, 1, other);
    cluster.pass(Duration::from_secs(3));
    cluster.put(leader, 10, "k");
    assert!(matches!(cluster.answers.get(&10), Some(Ok(_))));
    cluster.pass(Duration::from_secs(5));
    let too_long = Err(RequestError::Transfer(TransferError::TooLong));
    assert_eq!(cluster.transfer_answers.get(&1), Some(&too_long));
    assert_eq!(cluster.leader(), Some(leader));
}

#[test]
fn a_transfer_under_load_loses_nothing() {
    let (mut cluster, _, _) = three();
    let mut written = 0;
    let mut token = 0;
    for round in 0..6 {
        let leader = cluster.leader().expect("a leader");
        let to = leader % 3 + 1;
        for step in 0..40 {
            if step == 20 {
                cluster.transfer(leader, 1_000_000 + round, to);
            }
            // The write was not appended, so the client tries another member.
            let at = cluster.leader().unwrap_or(leader);
            cluster.put(at, token, &format!("k{token}"));
            token += 1;
            cluster.pass(Duration::from_millis(1));
        }
        cluster.pass(Duration::from_secs(1));
        assert_eq!(
            cluster.transfer_answers.get(&(1_000_000 + round)),
            Some(&Ok(()))
        );
        assert_eq!(cluster.leader(), Some(to));
    }
    cluster.pass(Duration::from_secs(2));
    for token in 0..token {
        match cluster.answers.get(&token) {
            Some(Ok(CommandResponse::Put(_))) => written += 1,
            Some(Err(RequestError::NotLeader { .. })) => {}
            other => panic!("{token}: {other:?}"),
        }
    }
    assert!(written >= token - 30, "{written} of {token}");
    for member in cluster.members.values() {
        assert_eq!(member.published().view.revision(), 1 + written as i64);
    }
}

#[test]
fn a_transfer_waits_while_the_target_lacks_many_bytes() {
    let (mut cluster, leader, other) = three();
    cluster.cut_off = vec![other];
    for token in 10..20 {
        let put = PutRequest {
            key: b"large".to_vec(),
            value: vec![b'v'; 1 << 20],
            ..PutRequest::default()
        };
        let command = Request::Put(put).into();
        cluster.handle(leader, client::propose(vec![Proposal { token, command }]));
    }
    // It is active and lacks ten entries.
    cluster.transfer(leader, 1, other);
    cluster.put(leader, 30, "k");
    assert!(matches!(cluster.answers.get(&30), Some(Ok(_))));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.transfer_answers.get(&1), Some(&Ok(())));
    assert_eq!(cluster.leader(), Some(other));
}

#[test]
fn a_large_entry_that_the_target_holds_does_not_delay_a_transfer() {
    let (mut cluster, leader, other) = three();
    let put = PutRequest {
        key: b"large".to_vec(),
        value: vec![b'v'; 9 << 20],
        ..PutRequest::default()
    };
    let command = Request::Put(put).into();
    cluster.handle(
        leader,
        client::propose(vec![Proposal { token: 10, command }]),
    );
    cluster.pass(Duration::from_millis(500));
    cluster.transfer(leader, 1, other);
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.transfer_answers.get(&1), Some(&Ok(())));
}

#[test]
fn a_transfer_to_a_member_that_is_being_removed_does_not_stop_the_writes() {
    for delay in 0..12 {
        let mut cluster = Cluster::new(2);
        cluster.latency = Duration::from_millis(2);
        cluster.pass(Duration::from_secs(10));
        let leader = cluster.leader().expect("a leader");
        cluster.publish(4, leader);
        cluster.pass(Duration::from_secs(1));
        let removal = metastore_core::api::membership::MembershipChange::Remove { id: 3 - leader };
        cluster.handle(leader, client::change(1, removal));
        cluster.pass(Duration::from_millis(delay));
        cluster.transfer(leader, 2, 3 - leader);
        cluster.put(leader, 3, "a");
        cluster.pass(Duration::from_secs(1));
        assert_eq!(cluster.leader(), Some(leader), "{delay} ms");
        assert!(cluster.membership_answers[&1].is_ok(), "{delay} ms");
        assert!(cluster.answers[&3].is_ok(), "{delay} ms");
    }
}
