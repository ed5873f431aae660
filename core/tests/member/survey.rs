//! When a running member asks, and when it yields. `survey/tests.rs` has the rules themselves.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::history::Fork;
use metastore_core::api::join::{Answer, JoinVerdict, Obstacle, Question};
use metastore_core::api::standing::Standing;
use metastore_core::state::cluster::VERSION;

/// Returns member 1 after a force, and the answer of another forced member that has added it as a learner.
fn outranked() -> (Cluster, Answer) {
    outranked_by("")
}

/// The other member has published this name.
fn outranked_by(name: &str) -> (Cluster, Answer) {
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
    let mut answer = cluster.members[&1].answer(&question(None));
    let other = standing_in(&mut answer);
    std::mem::swap(&mut other.member, &mut other.forks[0].left[0]);
    other.members.push(other.member.clone());
    other.learners = vec![1];
    other.history.id += 1;
    (cluster, answer)
}

/// A question of member 2.
fn question(standing: Option<Standing>) -> Question {
    Question {
        id: 2,
        standing,
        ..Question::default()
    }
}

fn standing_in(answer: &mut Answer) -> &mut Standing {
    match answer {
        Answer::Member { standing, .. } => standing,
        other => panic!("not the answer of a member: {other:?}"),
    }
}

/// Gives member 1 this answer after a second, and returns whether it has then yielded.
fn yields_to_unchanged(cluster: &mut Cluster, answer: &Answer) -> bool {
    cluster.pass(Duration::from_secs(1));
    let other = answer.standing().expect("a standing");
    let input = Input::Answer {
        round: cluster.now.as_secs(),
        url: other.member.peer_urls[0].clone(),
        answer: Some(answer.clone().into()),
    };
    let member = cluster.members.get_mut(&1).expect("it runs");
    member.handle(cluster.now, input);
    member.published().condition.has_yielded
}

/// Like [`yields_to_unchanged`], but the other cluster has a quorum.
fn yields_to(cluster: &mut Cluster, answer: &Answer) -> bool {
    let mut answer = answer.clone();
    let other = standing_in(&mut answer);
    other.confirmed_reads = cluster.now.as_secs();
    yields_to_unchanged(cluster, &answer)
}

#[test]
fn a_member_yields_only_to_a_claim_that_lasts() {
    for rival_yields in [false, true] {
        let (mut cluster, mut answer) = outranked();
        assert!(!yields_to(&mut cluster, &answer));
        assert!(!yields_to(&mut cluster, &answer));
        let rival = standing_in(&mut answer);
        rival.has_yielded = rival_yields;
        assert_eq!(yields_to(&mut cluster, &answer), !rival_yields);
    }
}

#[test]
fn a_member_does_not_yield_to_the_claim_of_a_cluster_without_a_quorum() {
    let (mut cluster, mut answer) = outranked();
    standing_in(&mut answer).confirmed_reads = 7;
    assert!((0..20).all(|_| !yields_to_unchanged(&mut cluster, &answer)));
}

#[test]
fn the_heartbeats_of_a_leader_without_a_quorum_are_no_evidence_of_one() {
    let mut other = standing_in(&mut outranked().1).clone();
    other.history.cluster_id += 1;
    let rival = question(Some(other));
    let mut cluster = Cluster::new(5);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = leader % 5 + 1;
    let ask = |cluster: &mut Cluster| {
        cluster.handle(follower, Input::Question(rival.clone().into()));
        cluster.pass(Duration::from_millis(300));
        let answer = cluster.members[&follower].answer(&rival);
        let answer = answer.standing().expect("a standing");
        (answer.has_leader, answer.confirmed_reads)
    };
    assert_eq!(
        [ask(&mut cluster), ask(&mut cluster)],
        [(true, 1), (true, 2)]
    );
    cluster
        .members
        .retain(|id, _| [leader, follower].contains(id));
    cluster.pass(Duration::from_secs(5));
    let answers = BTreeSet::from_iter((0..50).map(|_| ask(&mut cluster)));
    assert_eq!(answers, [(false, 2), (true, 2)].into());
}

#[test]
fn removals_that_a_member_hears_of_before_it_knows_its_history_void_no_force() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    // The first directory id that is published names the history.
    let history = 1;
    let [earlier, later] = [(3, 2), (2, 3)].map(|(member_id, left)| {
        let mut answer = cluster.members[&member_id].answer(&question(None));
        let other = standing_in(&mut answer);
        other.member.peer_urls = vec![format!("http://127.0.0.1:{member_id}")];
        (other.history.id, other.removed) = (10 * member_id, vec![left]);
        other.forks = vec![Fork {
            parent: history,
            member_id,
            ..Fork::default()
        }];
        answer
    });
    assert!(!yields_to(&mut cluster, &earlier));
    let attributes = MemberAttributes {
        member_id: 1,
        directory_id: history,
        ..MemberAttributes::default()
    };
    let (token, command) = (1, Request::Publish(attributes).into());
    cluster.handle(1, client::propose(vec![Proposal { token, command }]));
    assert!((0..3).any(|_| yields_to(&mut cluster, &later)));
}

#[test]
fn a_forced_member_never_stops_asking_those_that_it_has_left() {
    let (mut cluster, _) = outranked();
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
        let Answer::Member { verdict, .. } = outranked_by(name).1 else {
            panic!("a member answers")
        };
        assert_eq!(verdict, expected);
    }
}
