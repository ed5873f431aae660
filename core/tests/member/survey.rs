//! When a running member asks, and when it yields. `survey/tests.rs` has the rules themselves.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::history::Fork;
use metastore_core::api::join::{
    ClusterDescription, Intent, JoinRequest, JoinResponse, JoinVerdict, Obstacle,
};
use metastore_core::api::standing::{Answer, Details, Question};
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
    let mut answer = cluster.members[&1].answer(&question(Details::default()));
    let other = answer.details.standing.as_mut().expect("a standing");
    std::mem::swap(&mut other.member, &mut other.forks[0].left[0]);
    other.members.push(other.member.clone());
    other.learners = vec![1];
    other.history.id += 1;
    (cluster, answer)
}

fn question(details: Details) -> Question {
    let request = JoinRequest {
        name: String::new(),
        peer_urls: Vec::new(),
        id: 2,
        intent: Intent::Ask,
        obstacle: None,
    };
    Question { request, details }
}

/// Gives member 1 this answer after a second, and returns whether it has then yielded.
fn yields_to_unchanged(cluster: &mut Cluster, answer: &Answer) -> bool {
    cluster.pass(Duration::from_secs(1));
    let other = answer.details.standing.as_ref().expect("a standing");
    let input = Input::Answer {
        round: cluster.now.as_secs(),
        url: other.member.peer_urls[0].clone(),
        answer: Some(answer.clone().into()),
    };
    let member = cluster.members.get_mut(&1).expect("it runs");
    member.handle(cluster.now, input);
    member.published().has_yielded
}

/// Like [`yields_to_unchanged`], but the other cluster has a quorum.
fn yields_to(cluster: &mut Cluster, answer: &Answer) -> bool {
    let mut answer = answer.clone();
    let other = answer.details.standing.as_mut().expect("a standing");
    other.confirmed_reads = cluster.now.as_secs();
    yields_to_unchanged(cluster, &answer)
}

/// Gives member 1 this answer to its first round, and returns its outputs.
fn outputs_after(cluster: &mut Cluster, url: String, answer: Answer) -> Vec<Output> {
    let (round, answer) = (1, Some(answer.into()));
    let member = cluster.members.get_mut(&1).expect("it runs");
    member.handle(cluster.now, Input::Answer { round, url, answer });
    std::iter::from_fn(|| member.poll_output()).collect()
}

#[test]
fn a_member_yields_only_to_a_claim_that_lasts() {
    for rival_yields in [false, true] {
        let (mut cluster, mut answer) = outranked();
        assert!(!yields_to(&mut cluster, &answer));
        assert!(!yields_to(&mut cluster, &answer));
        let rival = answer.details.standing.as_mut().expect("a standing");
        rival.has_yielded = rival_yields;
        assert_eq!(yields_to(&mut cluster, &answer), !rival_yields);
    }
}

#[test]
fn a_member_does_not_yield_to_the_claim_of_a_cluster_without_a_quorum() {
    let (mut cluster, mut answer) = outranked();
    answer
        .details
        .standing
        .as_mut()
        .expect("a standing")
        .confirmed_reads = 7;
    assert!((0..20).all(|_| !yields_to_unchanged(&mut cluster, &answer)));
}

#[test]
fn the_heartbeats_of_a_leader_without_a_quorum_are_no_evidence_of_one() {
    let mut rival = question(outranked().1.details);
    rival
        .details
        .standing
        .as_mut()
        .expect("a standing")
        .history
        .cluster_id += 1;
    let mut cluster = Cluster::new(5);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    let follower = leader % 5 + 1;
    let ask = |cluster: &mut Cluster| {
        cluster.handle(follower, Input::Question(rival.clone().into()));
        cluster.pass(Duration::from_millis(300));
        let answer = cluster.members[&follower]
            .answer(&rival)
            .details
            .standing
            .expect("a standing");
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
        let mut answer = cluster.members[&member_id].answer(&question(Details::default()));
        let other = answer.details.standing.as_mut().expect("a standing");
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
        let JoinResponse::Member(_, verdict) = outranked_by(name).1.response else {
            panic!("a member answers")
        };
        assert_eq!(verdict, expected);
    }
}

#[test]
fn a_forced_member_reports_one_that_it_has_left_on_release_0_2_0() {
    for (known_id, is_reported) in [(2, true), (7, false)] {
        let (mut cluster, mut answer) = outranked_by("m2");
        let left = answer.details.standing.take().expect("a standing").member;
        let JoinResponse::Member(described, _) = &mut answer.response else {
            panic!("a member answers")
        };
        described.members = [(known_id, left.peer_urls.clone())].into();
        let url = left.peer_urls[0].clone();
        let outputs = outputs_after(&mut cluster, url, answer);
        let reports = |it| matches!(it, Output::Findings(it) if !it.unyielding.is_empty());
        assert_eq!(outputs.into_iter().any(reports), is_reported);
    }
}

#[test]
fn a_removal_by_release_0_2_0_is_believed_only_if_it_cannot_be_a_force() {
    for (kept, retires) in [(&[2, 7, 8][..], false), (&[2, 3], true)] {
        let mut cluster = Cluster::new(3);
        cluster.pass(Duration::from_secs(5));
        cluster.members.clear();
        let mut config = settings(1, 3, 9);
        config.attributes = Some(MemberAttributes {
            member_id: 1,
            name: "m1".into(),
            version: VERSION,
            member_list: "m1=a,m2=b,m3=c".into(),
            ..MemberAttributes::default()
        });
        let (id, url) = (
            config.survey.cluster_id,
            config.initial_members[&2][0].clone(),
        );
        cluster.start_with(config);
        let members = kept.iter().map(|it| (*it, Vec::new())).collect();
        let described = ClusterDescription {
            id,
            members,
            is_initial: false,
        };
        let response = JoinResponse::Member(described, JoinVerdict::Removed);
        let details = Details::default();
        let answer = Answer { response, details };
        let outputs = outputs_after(&mut cluster, url, answer);
        assert_eq!(
            outputs
                .iter()
                .any(|it| matches!(it, Output::Stop(Stop::Retired { .. }))),
            retires
        );
    }
}
