//! Learners that the leader promotes without a request.

use super::*;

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
        cluster.members[&1].cluster.learner_promotion.deadline(),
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
