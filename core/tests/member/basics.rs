//! Elections, writes, restarts and snapshots of a whole cluster.

use super::*;
use metastore_core::api::command::MemberAttributes;

#[test]
fn a_single_member_leads_and_answers_within_microseconds() {
    let mut cluster = Cluster::new(1);
    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.now < Duration::from_micros(10));
    assert!(cluster.members[&1].published().reads_need_no_quorum);
    cluster.put(1, 7, "a");
    assert!(matches!(
        cluster.answers.get(&7),
        Some(Ok(CommandResponse::Put(_)))
    ));
    assert_eq!(cluster.members[&1].published().view.revision(), 2);
}

#[test]
fn a_restarted_member_has_every_acknowledged_write_and_continues_the_revisions() {
    let mut cluster = Cluster::new(1);
    for token in 0..250 {
        cluster.put(1, token, &format!("k{token}"));
    }
    let hash = cluster.members[&1].inspect().state_hash();
    let published = cluster.members[&1].published().clone();
    cluster.members.remove(&1);
    cluster.start(1, 1, 1);
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.members[&1].inspect().state_hash(), hash);
    assert!(cluster.members[&1].published().term > published.term);
    cluster.put(1, 1000, "after");
    assert_eq!(
        cluster.members[&1].published().view.revision(),
        published.view.revision() + 1
    );
}

#[test]
fn a_proposal_is_answered_only_after_the_disk_has_confirmed_its_entry() {
    let mut cluster = Cluster::new(1);
    let put = PutRequest {
        key: b"a".to_vec(),
        ..PutRequest::default()
    };
    let member = cluster.members.get_mut(&1).expect("it was started");
    let now = cluster.now;
    member.handle(
        now,
        client::propose(vec![Proposal {
            token: 1,
            command: Request::Put(put).into(),
        }]),
    );
    let mut ticket = None;
    while let Some(output) = member.poll_output() {
        match output {
            Output::Disk(DiskOp::Write {
                ticket: t,
                sync: true,
                ..
            }) => ticket = Some(t),
            Output::Response { .. } => panic!("an answer before its write was durable"),
            _ => {}
        }
    }
    assert_eq!(member.published().view.revision(), 1);
    let up_to = ticket.expect("a put is written");
    member.handle(
        now,
        Input::Written {
            up_to,
            result: Ok(()),
        },
    );
    member.handle(now + Duration::from_micros(1), Input::Tick);
    let outputs: Vec<Output> = std::iter::from_fn(|| member.poll_output()).collect();
    let publish = outputs
        .iter()
        .position(|o| matches!(o, Output::Publish(_)))
        .expect("a view is published");
    let answer = outputs
        .iter()
        .position(|o| matches!(o, Output::Response { token: 1, .. }))
        .expect("an answer");
    assert!(
        publish < answer,
        "readers see a write before its writer hears of it"
    );
}

#[test]
fn a_proposal_without_a_result_times_out() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster
        .leader()
        .expect("three connected members elect a leader");
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    cluster.cut_off = others;
    cluster.put(leader, 5, "a");
    cluster.pass(Duration::from_millis(6_900));
    assert_eq!(cluster.answers.get(&5), None);
    cluster.pass(Duration::from_millis(200));
    assert_eq!(cluster.answers.get(&5), Some(&Err(RequestError::TimedOut)));
}

#[test]
fn a_cut_off_leader_is_replaced() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let first = cluster
        .leader()
        .expect("three connected members elect a leader");
    assert!(!cluster.members[&first].published().reads_need_no_quorum);
    for token in 0..50 {
        cluster.put(first, token, &format!("k{token}"));
    }
    assert!((0..50).all(|token| matches!(
        cluster.answers.get(&token),
        Some(Ok(CommandResponse::Put(_)))
    )));

    cluster.cut_off = vec![first];
    cluster.pass(Duration::from_secs(8));
    let second = cluster
        .leader()
        .expect("the majority elects another leader");
    assert_ne!(first, second);
    cluster.put(second, 100, "more");
    assert!(matches!(cluster.answers.get(&100), Some(Ok(_))));

    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(8));
    let hashes: Vec<u64> = cluster
        .members
        .values()
        .map(|it| it.inspect().state_hash())
        .collect();
    assert!(
        hashes.iter().all(|hash| *hash == hashes[0]),
        "members at one index hold one state: {hashes:x?}"
    );
    assert!(
        cluster
            .members
            .values()
            .all(|m| m.published().view.revision() == 52)
    );
}

#[test]
fn a_member_that_missed_more_than_the_log_holds_gets_a_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let behind = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.cut_off = vec![behind];
    cluster.pass(Duration::from_secs(3));
    for token in 0..1000 {
        cluster.put(leader, token, &format!("k{}", token % 10));
    }
    cluster.pass(Duration::from_secs(1));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.snapshots.len(), 1);
    assert_eq!(cluster.members[&behind].published().view.revision(), 1001);
    assert_eq!(
        cluster.members[&behind].inspect().state_hash(),
        cluster.members[&leader].inspect().state_hash()
    );
}

#[test]
fn equal_inputs_give_equal_outputs() {
    let run = || {
        let mut cluster = Cluster::new(3);
        cluster.pass(Duration::from_secs(3));
        let leader = cluster.leader();
        for token in 0..20 {
            cluster.put(leader.unwrap_or(1), token, "k");
        }
        cluster.pass(Duration::from_secs(1));
        let disks: Vec<String> = cluster
            .disks
            .values()
            .map(|d| format!("{:?}{:?}", d.vote, d.entries))
            .collect();
        (leader, cluster.now, disks, cluster.answers)
    };
    assert_eq!(run(), run());
}

#[test]
fn the_log_in_memory_is_bounded_in_bytes() {
    let mut cluster = Cluster::new(1);
    for token in 0..100 {
        let put = PutRequest {
            key: b"k".to_vec(),
            value: vec![0; 1 << 20],
            ..PutRequest::default()
        };
        let command = Request::Put(put).into();
        cluster.handle(1, client::propose(vec![Proposal { token, command }]));
        assert!(
            cluster.members[&1].inspect().log_bytes() < 12 << 20,
            "after {token} megabytes"
        );
    }
    assert!(cluster.members[&1].inspect().log_bytes() > 0);
}

#[test]
fn an_idle_cluster_wakes_only_for_its_heartbeats() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(20));
    let (end, before, mut wakeups) = (cluster.now + Duration::from_secs(60), cluster.messages, 0);
    while let Some(at) = cluster
        .members
        .values()
        .filter_map(Member::poll_timeout)
        .min()
        .filter(|at| *at <= end)
    {
        wakeups += cluster
            .members
            .values()
            .filter(|it| it.poll_timeout() == Some(at))
            .count();
        cluster.pass(at - cluster.now);
    }
    // A minute has 600 heartbeats, each with two requests and two replies. The other messages are periodic checks.
    assert_eq!((wakeups, cluster.messages - before), (600, 2472));
}

#[test]
fn attributes_are_proposed_only_with_a_leader_and_by_a_member_that_is_not_mute() {
    for (size, is_mute, proposes) in [(1, false, true), (1, true, false), (3, false, false)] {
        let mut cluster = Cluster::new(0);
        cluster.start_with(MemberConfig {
            attributes: Some(MemberAttributes {
                member_id: 1,
                ..MemberAttributes::default()
            }),
            ..settings(1, size, 0)
        });
        cluster.pass(Duration::from_secs(5));
        let member = cluster.members.get_mut(&1).expect("it runs");
        assert_eq!(
            member.inspect_mut().would_publish_attributes(is_mute),
            proposes,
            "{size}, {is_mute}"
        );
    }
}
