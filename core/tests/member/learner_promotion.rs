//! Learners that the leader promotes without a request, and other automatic changes around a member in trouble.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::join::{Answer, JoinVerdict, Obstacle, Question};
use metastore_core::raft::message::Notice;
use metastore_core::state::cluster::VERSION;

const SECONDS: Duration = Duration::from_secs(3);

/// One voter and the learner 2, which runs but has not published its name.
fn with_learner(auto_promote_learners: bool) -> Cluster {
    let mut cluster = Cluster::new(0);
    cluster.start_with(MemberConfig {
        auto_promote_learners,
        ..settings(1, 1, 0)
    });
    cluster.pass(SECONDS);
    cluster.publish(1, 1);
    cluster.add(2, 2, true);
    cluster.join(2);
    cluster.pass(SECONDS);
    cluster
}

fn learners(cluster: &Cluster) -> Vec<u64> {
    let members = cluster.members[&1].published().committed_members.iter();
    members.filter(|it| it.is_learner).map(|it| it.id).collect()
}

#[test]
fn a_learner_is_promoted_once_it_has_started() {
    let mut cluster = with_learner(true);
    assert_eq!(learners(&cluster), [2]);
    cluster.publish(3, 2);
    cluster.pass(SECONDS);
    assert!(learners(&cluster).is_empty());
    assert_eq!(cluster.promoted, [2]);
    assert_eq!(
        cluster.members[&1]
            .inspect()
            .deadline_of(Timer::LearnerPromotion),
        None
    );
}

#[test]
fn a_learner_is_not_promoted_until_it_has_caught_up() {
    let mut cluster = with_learner(true);
    cluster.cut_off = vec![2];
    cluster.publish(3, 2);
    (10..30).for_each(|token| cluster.put(1, token, "k"));
    cluster.pass(SECONDS);
    assert_eq!(learners(&cluster), [2]);
    cluster.cut_off.clear();
    cluster.pass(SECONDS);
    assert_eq!(cluster.promoted, [2]);
}

#[test]
fn no_learner_is_promoted_without_the_setting() {
    let mut cluster = with_learner(false);
    cluster.publish(3, 2);
    cluster.pass(SECONDS);
    assert_eq!(learners(&cluster), [2]);
}

#[test]
fn a_single_voter_with_a_learner_needs_a_read_index() {
    assert!(
        !with_learner(false).members[&1]
            .published()
            .reads_need_no_quorum
    );
}

impl Cluster {
    /// Publishes the attributes of a member in the state `auto` whose list has these members.
    fn publish_list(&mut self, token: u64, id: u64, listed: &[u64]) {
        let entries = listed
            .iter()
            .map(|id| format!("m{id}=http://127.0.0.1:{id}"));
        let command = Request::Publish(MemberAttributes {
            member_id: id,
            name: format!("m{id}"),
            version: VERSION,
            directory_id: id,
            member_list: Vec::from_iter(entries).join(","),
            ..MemberAttributes::default()
        });
        let command = command.into();
        self.handle(1, client::propose(vec![Proposal { token, command }]));
    }

    /// Lets the member 2 report trouble to the leader 1 with every heartbeat for this long.
    fn pass_in_trouble(&mut self, time: Duration) {
        let (end, heartbeat) = (
            self.now + time,
            self.members[&1].inspect().config().heartbeat,
        );
        let notice = Notice {
            takes_entries: true,
            wants_snapshot: false,
        };
        while self.now < end {
            self.pass(heartbeat);
            let body = Body::Forwarded(Forwarded::Notice(notice));
            self.handle(1, from_peer(2, PeerMessage { call: 0, body }));
        }
    }
}

#[test]
fn a_learner_in_trouble_is_not_promoted_when_it_stops() {
    // The stop must fall on each part of a round.
    for tenths in 20..30 {
        let mut cluster = with_learner(true);
        cluster.pass_in_trouble(SECONDS);
        cluster.publish(3, 2);
        cluster.pass_in_trouble(Duration::from_millis(100 * tenths));
        cluster.cut_off = vec![2];
        cluster.pass(SECONDS);
        cluster.put(1, 9, "k");
        assert!(matches!(cluster.answers.get(&9), Some(Ok(_))), "{tenths}");
        cluster.cut_off.clear();
        cluster.pass(SECONDS);
        assert_eq!(cluster.promoted, [2]);
    }
}

#[test]
fn a_learner_in_trouble_does_not_keep_the_next_member_from_joining() {
    let mut cluster = with_learner(false);
    cluster.publish_list(3, 1, &[1, 2, 3]);
    cluster.pass(SECONDS);
    let request = Question {
        name: "m3".into(),
        peer_urls: vec!["http://127.0.0.1:3".into()],
        id: 3,
        ..Question::default()
    };
    let verdict = |cluster: &Cluster| {
        let leader = &cluster.members[&1];
        match leader.answer(&request) {
            Answer::Member { verdict, .. } => verdict,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        verdict(&cluster),
        JoinVerdict::Wait(Obstacle::OtherIsJoining)
    );
    cluster.pass_in_trouble(SECONDS);
    assert_eq!(verdict(&cluster), JoinVerdict::MayAdd);
}

#[test]
fn a_working_voter_is_not_removed_while_a_listed_one_is_in_trouble() {
    let mut cluster = with_learner(true);
    cluster.publish(3, 2);
    cluster.pass(SECONDS);
    cluster.pass_in_trouble(SECONDS);
    (1..=2).for_each(|id| cluster.publish_list(3 + id, id, &[2]));
    cluster.pass_in_trouble(3 * SECONDS);
    assert_eq!(cluster.members[&2].published().members.len(), 2);
    cluster.pass(3 * SECONDS);
    assert_eq!(cluster.removed, [1]);
}
