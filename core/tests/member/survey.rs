//! Whom a running member asks, and what it answers. The rules of the fence have their own tests.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::join::{Answer, JoinVerdict, Obstacle, Question};
use metastore_core::state::cluster::VERSION;

/// Returns member 1 after a force. Member 2 had published this name.
fn after_force(name: &str) -> Cluster {
    let mut cluster = Cluster::new(3);
    let attributes = Some(MemberAttributes {
        member_id: 2,
        name: name.into(),
        version: VERSION,
        ..MemberAttributes::default()
    });
    cluster.start_with(MemberConfig {
        attributes: attributes.filter(|_| !name.is_empty()),
        ..settings(2, 3, 1)
    });
    cluster.pass(Duration::from_secs(5));
    cluster.disks.get_mut(&1).expect("a disk").force(1);
    cluster.members.clear();
    let mut alone = settings(1, 3, 9);
    alone.survey.peer_urls = alone.initial_members[&1].clone();
    alone.initial_members.clear();
    cluster.start_with(alone);
    cluster.pass(Duration::from_secs(1));
    cluster
}

#[test]
fn a_forced_member_never_stops_asking_those_that_it_has_left() {
    let mut cluster = after_force("");
    for _ in 0..100 {
        cluster.now += Duration::from_secs(1);
        let member = cluster.members.get_mut(&1).expect("it runs");
        member.handle(cluster.now, Input::Tick);
        let outputs = Vec::from_iter(std::iter::from_fn(|| member.poll_output()));
        assert!(outputs.iter().any(|it| matches!(it, Output::Ask { .. })));
    }
}

/// The process at such an address may have been forced or restored, and may not call by itself.
#[test]
fn a_leader_asks_only_the_members_that_do_not_follow_it() {
    let mut cluster = super::membership::three();
    let leader = cluster.leader().expect("a leader");
    let silent = leader % 3 + 1;
    cluster.members.remove(&silent);
    cluster.asked.clear();
    cluster.pass(Duration::from_secs(5));
    let url = format!("http://127.0.0.1:{silent}");
    assert_eq!(cluster.asked, [(leader, url)].into());
}

#[test]
fn a_member_that_a_force_has_left_is_told_of_its_removal_only_if_it_never_started() {
    for (name, expected) in [
        ("m2", JoinVerdict::Wait(Obstacle::ForeignData)),
        ("", JoinVerdict::Removed),
    ] {
        let question = Question {
            id: 2,
            ..Question::default()
        };
        let Answer::Member { verdict, .. } = after_force(name).members[&1].answer(&question) else {
            panic!("a member answers")
        };
        assert_eq!(verdict, expected);
    }
}

/// Until its first entries are durable, a forced member has the desired list of the cluster that it has left.
#[test]
fn a_forced_member_is_not_fenced_for_a_list_that_it_no_longer_has() {
    const ALL: &str = "m1=http://127.0.0.1:1,m2=http://127.0.0.1:2,m3=http://127.0.0.1:3";
    let listing = |id, list: &str, incarnation| MemberConfig {
        attributes: Some(MemberAttributes {
            member_id: id,
            directory_id: id,
            name: format!("m{id}"),
            member_list: list.into(),
            version: VERSION,
            ..MemberAttributes::default()
        }),
        ..settings(id, 3, incarnation)
    };
    for (list, is_fenced) in [(ALL, true), ("m1=http://127.0.0.1:1", false)] {
        let mut cluster = Cluster::new(3);
        (1..=3).for_each(|id| cluster.start_with(listing(id, ALL, 1)));
        cluster.pass(Duration::from_secs(5));
        let answer = cluster.members[&2].answer(&Question::default());
        let disk = cluster.disks.get_mut(&1).expect("a disk");
        disk.force(1);
        let mut forced = Member::new(listing(1, list, 2), disk.recovered(), cluster.now).unwrap();
        let mut tickets = std::collections::VecDeque::new();
        // The answer arrives before each write becomes durable.
        for step in 1..20 {
            let now = cluster.now + Duration::from_millis(step);
            let (url, answer) = ("http://127.0.0.1:2".into(), Some(answer.clone().into()));
            forced.handle(
                now,
                Input::Answer {
                    round: 1,
                    url,
                    answer,
                },
            );
            while let Some(output) = forced.poll_output() {
                if let Output::Disk(DiskOp::Write { ticket, .. }) = output {
                    tickets.push_back(ticket);
                }
            }
            if let Some(up_to) = tickets.pop_front() {
                forced.handle(
                    now,
                    Input::Written {
                        up_to,
                        result: Ok(()),
                    },
                );
            }
        }
        assert_eq!(forced.published().condition.is_fenced, is_fenced, "{list}");
    }
}

/// Old volumes would otherwise seem to have the later membership, and fence the current leader.
#[test]
fn a_member_does_not_claim_the_members_that_it_has_only_heard_of() {
    let mut cluster = super::membership::three();
    let named = metastore_core::raft::network::Reply::Members(vec![(9, vec!["http://new".into()])]);
    let member = cluster.members.get_mut(&1).expect("it runs");
    member.inspect_mut().inject_discovery_reply(2, &named);
    cluster.handle(1, Input::Tick);
    let member = &cluster.members[&1];
    assert!(member.published().members.iter().any(|it| it.id == 9));
    let answer = member.answer(&Question::default());
    assert!(!answer.standing().expect("a member answers").has_member(9));
}
