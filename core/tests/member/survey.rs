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
