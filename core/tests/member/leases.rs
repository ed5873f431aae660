//! Leases of whole members: granted, renewed, ended, and kept over restarts and changes of leaders.

use metastore_proto::etcdserverpb::{
    AlarmType, LeaseGrantRequest, LeaseRevokeRequest, RangeRequest,
};

use super::*;
use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::error::LeaseError;
use metastore_core::api::lease::{LeaseRequest, LeaseRequestKind};
use metastore_core::mvcc::store::LEASE_QUOTA_BYTES;

impl Cluster {
    fn propose(&mut self, at: u64, token: u64, request: Request) {
        let command = request.into();
        self.handle(at, client::propose(vec![Proposal { token, command }]));
    }

    fn grant(&mut self, at: u64, token: u64, id: i64, ttl: i64) {
        self.propose(
            at,
            token,
            Request::LeaseGrant(LeaseGrantRequest { id, ttl }),
        );
    }

    fn put_leased(&mut self, at: u64, token: u64, key: &str, lease: i64) {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        self.propose(at, token, Request::Put(put));
    }

    fn ask(&mut self, at: u64, token: u64, kind: LeaseRequestKind) {
        self.handle(at, client::lease(vec![LeaseRequest { token, kind }]));
    }

    /// Seconds left, as the lessor says.
    fn remaining(&mut self, at: u64, token: u64, id: i64) -> Option<i64> {
        self.ask(at, token, LeaseRequestKind::TimeToLive(id));
        match self.lease_answers.get(&token) {
            Some(Ok(LeaseResponse::TimeToLive(status))) => {
                status.as_ref().map(|status| status.remaining_seconds)
            }
            other => panic!("a request was answered {other:?}"),
        }
    }

    fn keys(&self, at: u64) -> Vec<String> {
        let all = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..RangeRequest::default()
        };
        let answer = self.members[&at].published().view.range(&all);
        let kvs = answer.expect("a plain range").kvs;
        kvs.iter()
            .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
            .collect()
    }

    fn restart(&mut self, id: u64, of: u64, incarnation: u32) {
        self.members.remove(&id);
        self.start(id, of, incarnation);
    }
}

fn renewed(ttl_seconds: i64) -> Option<Result<LeaseResponse, RequestError>> {
    Some(Ok(LeaseResponse::Renewed { ttl_seconds }))
}

#[test]
fn a_lease_takes_its_keys_along_in_one_revision_when_its_time_is_over() {
    let mut cluster = Cluster::new(1);
    cluster.grant(1, 1, 7, 10);
    assert!(matches!(
        cluster.answers.get(&1),
        Some(Ok(CommandResponse::LeaseGranted(granted))) if granted.ttl == 10
    ));
    cluster.put_leased(1, 2, "b", 7);
    cluster.put_leased(1, 3, "a", 7);
    cluster.put(1, 4, "c");
    cluster.pass(Duration::from_millis(9_900));
    assert_eq!(cluster.keys(1), ["a", "b", "c"]);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.keys(1), ["c"]);
    let view = cluster.members[&1].published().view.clone();
    assert_eq!(view.revision(), 5, "three puts and one end");
    let events = view.events(5, 1).expect("nothing is compacted");
    let deleted: Vec<Vec<u8>> = events
        .flat_map(|revision| revision.changes)
        .map(|change| change.record.key().to_vec())
        .collect();
    assert_eq!(deleted, [b"a", b"b"], "in byte order");
    cluster.members[&1].inspect().validate();
}

#[test]
fn an_id_in_use_a_long_time_and_an_unknown_lease_are_refused() {
    let mut cluster = Cluster::new(1);
    cluster.grant(1, 1, -7, 10);
    cluster.grant(1, 2, -7, 10);
    cluster.grant(1, 3, 8, 9_000_000_001);
    cluster.propose(1, 4, Request::LeaseRevoke(LeaseRevokeRequest { id: 9 }));
    let rejection = |token| cluster.answers.get(&token).cloned();
    let in_use = cluster.members[&1].published().bytes_in_use;
    assert_eq!(
        in_use, LEASE_QUOTA_BYTES,
        "one lease counts against the quota"
    );
    assert_eq!(
        rejection(2),
        Some(Err(RequestError::Lease(LeaseError::Exists)))
    );
    assert_eq!(
        rejection(3),
        Some(Err(RequestError::Lease(LeaseError::TtlTooLarge)))
    );
    assert_eq!(
        rejection(4),
        Some(Err(RequestError::Lease(LeaseError::NotFound)))
    );
}

#[test]
fn a_revoked_lease_deletes_its_keys_and_one_without_keys_makes_no_revision() {
    let mut cluster = Cluster::new(1);
    cluster.grant(1, 1, 7, 10);
    cluster.grant(1, 2, 8, 10);
    cluster.put_leased(1, 3, "a", 7);
    for (token, id) in [(4, 8), (5, 7)] {
        cluster.propose(1, token, Request::LeaseRevoke(LeaseRevokeRequest { id }));
    }
    let revision = |token| match cluster.answers.get(&token) {
        Some(Ok(CommandResponse::LeaseRevoked(response))) => {
            response.header.as_ref().map(|h| h.revision)
        }
        other => panic!("a revocation answered {other:?}"),
    };
    assert_eq!((revision(4), revision(5)), (Some(2), Some(3)));
    assert!(cluster.keys(1).is_empty());
    cluster.ask(1, 6, LeaseRequestKind::Renew(7));
    assert_eq!(cluster.lease_answers.get(&6).cloned(), renewed(0));
}

#[test]
fn a_restart_keeps_leases_keys_and_what_long_ones_have_left() {
    let mut cluster = Cluster::new(1);
    cluster.grant(1, 1, 7, 100);
    cluster.put_leased(1, 2, "a", 7);
    cluster.pass(Duration::from_secs(70));
    let hash = cluster.members[&1].inspect().state_hash();
    cluster.restart(1, 1, 1);
    assert_eq!(cluster.members[&1].inspect().state_hash(), hash);
    assert_eq!(
        cluster.remaining(1, 3, 7),
        Some(41),
        "40 s were left when that was recorded, and one election timeout is added"
    );
    cluster.ask(1, 4, LeaseRequestKind::Renew(7));
    assert_eq!(cluster.lease_answers.get(&4).cloned(), renewed(100));
    cluster.restart(1, 1, 2);
    assert_eq!(
        cluster.remaining(1, 5, 7),
        Some(101),
        "a renewal gives all of it again"
    );
    cluster.pass(Duration::from_secs(102));
    assert!(cluster.keys(1).is_empty());
    cluster.members[&1].inspect().validate();
}

#[test]
fn a_checkpoint_keeps_leases_and_their_keys() {
    let mut cluster = Cluster::new(1);
    let start = |cluster: &mut Cluster, incarnation| {
        let recovered = cluster.disks[&1].recovered();
        let settings = MemberConfig {
            checkpoint_entries: Some(5),
            ..settings(1, 1, incarnation)
        };
        let member = Member::new(settings, recovered, cluster.now).expect("a good checkpoint");
        cluster.members.insert(1, member);
        cluster.settle();
    };
    start(&mut cluster, 1);
    cluster.grant(1, 1, 7, 100);
    cluster.put_leased(1, 2, "a", 7);
    cluster.pass(Duration::from_secs(70));
    for token in 3..12 {
        cluster.put(1, token, "b");
    }
    assert!(cluster.disks[&1].checkpoint.is_some());
    let hash = cluster.members[&1].inspect().state_hash();
    start(&mut cluster, 2);
    assert_eq!(cluster.members[&1].inspect().state_hash(), hash);
    cluster.members[&1].inspect().validate();
    assert_eq!(cluster.remaining(1, 20, 7), Some(41));
    cluster.pass(Duration::from_secs(42));
    assert_eq!(cluster.keys(1), ["b"]);
}

#[test]
fn a_new_leader_never_ends_a_lease_early() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let first = cluster.leader().expect("a leader");
    cluster.grant(first, 1, 7, 20);
    cluster.put_leased(first, 2, "a", 7);
    cluster.pass(Duration::from_secs(10));
    cluster.ask(first, 3, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.lease_answers.get(&3).cloned(), renewed(20));
    let renewed_at = cluster.now;

    cluster.cut_off = vec![first];
    cluster.pass(Duration::from_secs(8));
    let second = cluster.leader().expect("another leader");
    assert_ne!(first, second);
    let elected_by = cluster.now;
    while cluster.keys(second) == ["a"] {
        cluster.pass(Duration::from_millis(100));
        assert!(
            cluster.now < elected_by + Duration::from_secs(22),
            "it ends at last"
        );
    }
    assert!(cluster.now >= renewed_at + Duration::from_secs(20));
}

#[test]
fn a_leader_that_was_replaced_answers_no_renewal_and_ends_no_lease() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let first = cluster.leader().expect("a leader");
    cluster.grant(first, 1, 7, 5);
    cluster.put_leased(first, 2, "a", 7);
    cluster.cut_off = vec![first];
    cluster.ask(first, 3, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_secs(4));
    let second = cluster.leader().expect("another leader");
    for token in 10..20 {
        cluster.ask(second, token, LeaseRequestKind::Renew(7));
        cluster.pass(Duration::from_secs(1));
        assert_eq!(cluster.lease_answers.get(&token).cloned(), renewed(5));
    }
    assert!(matches!(
        cluster.lease_answers.get(&3),
        Some(Err(RequestError::TimedOut
            | RequestError::LeaderChanged
            | RequestError::NotLeader { .. }))
    ));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.keys(second), ["a"]);
    assert_eq!(cluster.keys(first), ["a"]);
    cluster.pass(Duration::from_secs(10));
    assert!(cluster.keys(first).is_empty() && cluster.keys(second).is_empty());
}

#[test]
fn a_renewal_that_is_committed_late_is_not_confirmed_by_who_led_before() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let first = cluster.leader().expect("a leader");
    cluster.grant(first, 1, 7, 100);
    cluster.put_leased(first, 2, "a", 7);
    cluster.pass(Duration::from_secs(70));
    // What it has left is recorded by now. The leader proposes to take that back, and is suspended with its clock while
    // the others confirm it.
    cluster.latency = Duration::from_millis(10);
    let others_have = |cluster: &Cluster| -> Vec<u64> {
        let others = cluster.disks.iter().filter(|(id, _)| **id != first);
        others
            .filter_map(|(_, disk)| Some(*disk.entries.last_key_value()?.0))
            .collect()
    };
    let before = others_have(&cluster);
    cluster.ask(first, 3, LeaseRequestKind::Renew(7));
    while others_have(&cluster) == before {
        cluster.pass(Duration::from_millis(1));
        assert_eq!(cluster.lease_answers.get(&3), None);
    }
    let mut asleep = cluster.members.remove(&first).expect("it runs");
    let asleep_since = cluster.now;
    let (confirmations, rest): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut cluster.in_flight)
        .into_iter()
        .partition(|message| message.2 == first);
    assert!(!confirmations.is_empty());
    cluster.in_flight = rest;
    cluster.latency = Duration::ZERO;
    cluster.pass(Duration::from_secs(110));
    let second = cluster.leader().expect("another leader");
    assert!(cluster.keys(second).is_empty(), "the lease is over");

    for (_, from, _, message) in confirmations {
        asleep.handle(asleep_since, from_peer(from, message));
    }
    asleep.handle(asleep_since + Duration::from_millis(1), Input::Tick);
    while let Some(output) = asleep.poll_output() {
        if let Output::Response { result: answer, .. } = output {
            panic!("a lease that is over was answered {answer:?}");
        }
    }
}

#[test]
fn a_renewal_at_a_leader_that_hands_over_is_answered_by_the_next() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let first = cluster.leader().expect("a leader");
    let second = (1..=3).find(|id| *id != first).expect("a follower");
    cluster.grant(first, 1, 7, 100);
    cluster.pass(Duration::from_secs(70));
    // What it has left is recorded by now. When the quorum has confirmed that it leads, the leader takes no proposals
    // any more, so it cannot take the record back.
    cluster.latency = Duration::from_millis(10);
    cluster.ask(first, 3, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(10));
    let to = second;
    cluster.handle(first, client::transfer(4, to));
    cluster.pass(Duration::from_millis(300));
    assert_eq!(cluster.leader(), Some(second));
    assert_eq!(cluster.lease_answers.get(&3).cloned(), renewed(100));
}

#[test]
fn a_follower_lists_what_it_knows_and_a_leader_by_the_time_left() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.grant(leader, 1, 9, 30);
    cluster.grant(leader, 2, 7, 60);
    cluster.pass(Duration::from_millis(500));
    cluster.ask(follower, 4, LeaseRequestKind::List);
    cluster.ask(leader, 5, LeaseRequestKind::List);
    assert_eq!(
        cluster.lease_answers.get(&4),
        Some(&Ok(LeaseResponse::List([7, 9].into())))
    );
    assert_eq!(
        cluster.lease_answers.get(&5),
        Some(&Ok(LeaseResponse::List([9, 7].into())))
    );
}

#[test]
fn leases_are_listed_once_for_all_who_ask_together() {
    let mut cluster = Cluster::new(1);
    cluster.pass(Duration::from_secs(1));
    cluster.grant(1, 1, 9, 30);
    let ask = |token| LeaseRequest {
        token,
        kind: LeaseRequestKind::List,
    };
    cluster.handle(1, client::lease(vec![ask(4), ask(5)]));
    let lists = [4, 5].map(|token| match cluster.lease_answers.get(&token) {
        Some(Ok(LeaseResponse::List(ids))) => Arc::clone(ids),
        other => panic!("{other:?}"),
    });
    assert_eq!(*lists[0], [9]);
    assert!(Arc::ptr_eq(&lists[0], &lists[1]));
}

#[test]
fn a_lease_granted_and_renewed_through_a_follower_lives_as_long_as_elsewhere() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.grant(follower, 1, 7, 10);
    cluster.put_leased(follower, 2, "a", 7);
    cluster.pass(Duration::from_secs(8));
    cluster.ask(follower, 3, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.lease_answers.get(&3).cloned(), renewed(10));
    cluster.pass(Duration::from_secs(9));
    assert_eq!(cluster.keys(follower), ["a"]);
    cluster.ask(follower, 4, LeaseRequestKind::TimeToLive(7));
    cluster.pass(Duration::from_millis(100));
    assert!(matches!(
        cluster.lease_answers.get(&4),
        Some(Ok(LeaseResponse::TimeToLive(Some(status)))) if status.remaining_seconds == 0
    ));
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.keys(follower).is_empty() && cluster.keys(leader).is_empty());
    cluster.ask(follower, 5, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.lease_answers.get(&5).cloned(), renewed(0));
}

#[test]
fn a_renewal_goes_on_to_the_next_leader_or_ends_without_one() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.grant(follower, 1, 7, 60);
    cluster.pass(Duration::from_millis(500));
    cluster.cut_off = vec![leader];
    cluster.ask(follower, 2, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(6_900));
    assert_eq!(cluster.lease_answers.get(&2).cloned(), renewed(60));

    cluster.cut_off = vec![1, 2, 3];
    cluster.pass(Duration::from_secs(10));
    cluster.ask(follower, 3, LeaseRequestKind::Renew(7));
    cluster.pass(Duration::from_millis(6_900));
    assert_eq!(cluster.lease_answers.get(&3), None);
    cluster.pass(Duration::from_millis(100));
    assert!(matches!(
        cluster.lease_answers.get(&3),
        Some(Err(
            RequestError::TimedOut | RequestError::NotLeader { leader: None }
        ))
    ));
}

#[test]
fn thousands_of_leases_that_end_together_end_one_by_one_and_all() {
    let mut cluster = Cluster::new(1);
    for id in 1..=3000 {
        cluster.grant(1, id, i64::try_from(id).expect("small"), 10);
        cluster.put_leased(
            1,
            10_000 + id,
            &format!("k{id}"),
            i64::try_from(id).expect("small"),
        );
    }
    cluster.pass(Duration::from_secs(11));
    assert!(cluster.keys(1).is_empty());
    assert_eq!(cluster.members[&1].published().view.revision(), 1 + 6000);
}

#[test]
fn where_nothing_changed_nothing_is_published_though_leases_live() {
    let mut cluster = Cluster::new(1);
    cluster.pass(Duration::from_secs(1));
    cluster.grant(1, 1, 7, 60);
    cluster.pass(Duration::from_secs(1));
    let now = cluster.now;
    let member = cluster.members.get_mut(&1).expect("it runs");
    let renew = LeaseRequest {
        token: 2,
        kind: LeaseRequestKind::Renew(7),
    };
    let mut answered = 0;
    for input in [Input::Tick, client::lease(vec![renew])] {
        member.handle(now, input);
        while let Some(output) = member.poll_output() {
            answered += usize::from(matches!(output, Output::Response { .. }));
            assert!(!matches!(output, Output::Publish(_)));
        }
    }
    assert_eq!(answered, 1);
}

#[test]
fn a_leader_that_nobody_followed_for_a_while_counts_on_where_it_was() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    cluster.grant(leader, 1, 7, 10);
    cluster.grant(leader, 2, 8, 20);
    cluster.pass(Duration::from_millis(9_900));
    // The end of the one is proposed when nobody hears of it any more.
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.pass(Duration::from_secs(4));
    assert_eq!(cluster.members[&leader].published().leader, None);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.leader(), Some(leader));
    cluster.ask(leader, 3, LeaseRequestKind::Renew(7));
    assert_eq!(cluster.lease_answers.get(&3).cloned(), renewed(0));
    let left = cluster.remaining(leader, 4, 8);
    assert!(left.is_some_and(|left| left <= 5), "{left:?}");
}

#[test]
fn many_responses_about_leases_do_not_delay_heartbeats() {
    let (mut cluster, leader, follower) = Cluster::led();
    cluster.grant(leader, 1, 7, 600);
    cluster.pass(Duration::from_millis(200));
    let sender = cluster.members.get_mut(&leader).expect("it runs");
    sender.inspect_mut().config_mut().limits.message_bytes = 300 << 10;
    let mut ask = |tokens: std::ops::Range<u64>| {
        let kind = LeaseRequestKind::TimeToLive(7);
        let requests = tokens.clone().map(|token| LeaseRequest { token, kind });
        cluster.handle(follower, client::lease(requests.collect()));
        cluster.pass(Duration::from_millis(200));
        for token in tokens {
            let answer = &cluster.lease_answers[&token];
            assert!(
                matches!(answer, Ok(LeaseResponse::TimeToLive(Some(_)))),
                "{answer:?}"
            );
        }
        std::mem::take(&mut cluster.lease_responses)
    };
    let messages = ask(100_000..116_000);
    assert!(messages.len() >= 2, "{} messages", messages.len());
    assert!(messages.iter().all(|it| it.encoded_size() < 600 << 10));
    assert!(messages[0].is_bulk());
    let messages = ask(10..30);
    assert_eq!(messages.len(), 1);
    assert!(!messages[0].is_bulk() && messages[0].encoded_size() < 2_000);
}

/// A cut-over relies on it.
#[test]
fn no_lease_ends_during_a_corrupt_alarm() {
    let alarm = Alarm {
        member_id: 0,
        kind: AlarmType::Corrupt.into(),
        ..Alarm::default()
    };
    let mut cluster = Cluster::new(1);
    cluster.grant(1, 1, 7, 2);
    cluster.put_leased(1, 2, "a", 7);
    for (token, is_active, keys) in [(3, true, 1), (4, false, 0)] {
        cluster.propose(1, token, Request::Alarm(AlarmChange { alarm, is_active }));
        cluster.pass(Duration::from_secs(5));
        assert_eq!(cluster.keys(1).len(), keys);
    }
}
