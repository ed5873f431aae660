//! Changes of the membership while clients write.

use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::error::MembershipError;
use metastore_core::api::membership::MembershipChange;
use metastore_core::raft::metrics;

impl Cluster {
    pub(super) fn change(&mut self, at: u64, token: u64, change: MembershipChange) {
        self.handle(at, client::change(token, change));
    }

    pub(super) fn add(&mut self, token: u64, id: u64, learner: bool) {
        let leader = self.leader().expect("a leader");
        let peer_urls = vec![format!("http://127.0.0.1:{id}")];
        let change = MembershipChange::Add {
            id,
            peer_urls,
            learner,
        };
        self.change(leader, token, change);
    }

    /// Starts a member that waits until it is added.
    pub(super) fn join(&mut self, id: u64) {
        self.start_with(MemberConfig {
            initial_members: BTreeMap::new(),
            ..settings(id, 0, 0)
        });
    }

    /// A member publishes its name, as every member does after its start.
    pub(super) fn publish(&mut self, token: u64, id: u64) {
        let leader = self.leader().expect("a leader");
        let command = Request::Publish(MemberAttributes {
            member_id: id,
            name: format!("m{id}"),
            ..MemberAttributes::default()
        });
        let command = command.into();
        self.handle(leader, client::propose(vec![Proposal { token, command }]));
    }

    /// Adds a voter, starts it, and lets it catch up while clients write.
    fn grow(&mut self, token: u64, id: u64) {
        self.add(token, id, false);
        self.write(token + 1, 10);
        assert_eq!(
            self.membership_answers[&token]
                .as_deref()
                .map(|m| m.len())
                .ok(),
            Some(self.voters().len() + 1)
        );
        self.join(id);
        self.write(token + 20, 10);
        self.pass(Duration::from_secs(1));
        self.publish(token + 40, id);
        self.pass(Duration::from_millis(500));
        assert!(
            self.voters().contains(&id),
            "{id} votes once it has caught up"
        );
    }

    fn shrink(&mut self, token: u64, id: u64) {
        let leader = self.leader().expect("a leader");
        self.change(leader, token, MembershipChange::Remove { id });
        self.pass(Duration::from_secs(5));
        let members = self.membership_answers[&token].clone().expect("removed");
        assert!(members.iter().all(|member| member.id != id));
        assert!(self.removed.contains(&id), "{id} knows that it was removed");
        self.members.remove(&id);
    }

    /// Clients write through the leader. Every write is acknowledged.
    fn write(&mut self, token: u64, count: u64) {
        for token in token..token + count {
            let leader = self.leader().expect("a leader");
            self.put(leader, token, &format!("k{}", token % 17));
            self.pass(Duration::from_millis(2));
            let answer = self.answers.get(&token);
            assert!(
                matches!(answer, Some(Ok(CommandResponse::Put(_)))),
                "{token}: {answer:?}"
            );
        }
    }

    fn voters(&self) -> Vec<u64> {
        let leader = self.leader().expect("a leader");
        self.members[&leader].inspect().raft().voter_ids().collect()
    }

    fn assert_all_agree(&mut self) {
        self.pass(Duration::from_secs(3));
        let hashes: Vec<u64> = self
            .members
            .values()
            .map(|it| it.inspect().state_hash())
            .collect();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
        for member in self.members.values() {
            member.inspect().validate();
        }
        assert!(self.corrupt.is_empty());
    }
}

/// A cluster with one member that has published its name.
fn one() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.publish(1_000_000, 1);
    cluster
}

pub(super) fn three() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    for id in 1..=3 {
        cluster.publish(1_000_000 + id, id);
    }
    cluster.pass(Duration::from_secs(1));
    cluster
}

#[test]
fn a_cluster_grows_to_five_and_shrinks_to_one_while_clients_write() {
    let mut cluster = one();
    for id in 2..=5 {
        cluster.grow(id * 100, id);
    }
    cluster.assert_all_agree();
    assert_eq!(cluster.voters(), [1, 2, 3, 4, 5]);
    let leader = cluster.leader().expect("a leader");
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    for id in others {
        cluster.shrink(1000 + id * 100, id);
        cluster.write(1000 + id * 100 + 1, 10);
    }
    assert_eq!(cluster.voters(), [leader]);
    assert_eq!(cluster.members[&leader].published().members.len(), 1);
    let names = cluster.members[&leader]
        .inspect()
        .shared_state()
        .borrow()
        .state
        .view()
        .members;
    assert_eq!(names.keys().copied().collect::<Vec<u64>>(), [leader]);
}

#[test]
fn an_added_member_counts_in_the_quorum_once_it_has_caught_up() {
    let mut cluster = one();
    cluster.add(1, 2, false);
    cluster.pass(Duration::from_secs(1));
    let members = cluster.membership_answers[&1].clone().expect("added");
    assert_eq!(members.len(), 2);
    assert!(!members[1].is_learner, "it shows as the voter it will be");
    cluster.write(10, 20);
    assert_eq!(cluster.voters(), [1]);
    cluster.join(2);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.voters(), [1, 2]);
    cluster.write(40, 20);
    cluster.assert_all_agree();
}

/// The removal of member 1, with token 2, waits for member 2 to receive its snapshot.
fn with_waiting_removal() -> Cluster {
    let mut cluster = one();
    cluster.write(1000, 1000);
    cluster.slow = true;
    cluster.add(1, 2, false);
    cluster.pass(Duration::from_secs(1));
    cluster.join(2);
    cluster.publish(2000, 2);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.voters(), [1]);
    assert!(
        !cluster.waiting_chunks.is_empty(),
        "a snapshot is on its way"
    );
    cluster.change(1, 2, MembershipChange::Remove { id: 1 });
    cluster.pass(Duration::from_secs(2));
    assert_eq!(cluster.membership_answers.get(&2), None);
    cluster
}

#[test]
fn a_waiting_removal_is_refused_on_time_when_the_replacement_falls_silent() {
    let mut cluster = with_waiting_removal();
    cluster.members.remove(&2);
    let mut timeout = None;
    while !cluster.membership_answers.contains_key(&2) {
        timeout = cluster.members[&1].poll_timeout();
        cluster.now += Duration::from_millis(1);
        cluster.handle(1, Input::Tick);
    }
    let unhealthy = RequestError::Membership(MembershipError::Unhealthy);
    assert_eq!(cluster.membership_answers[&2], Err(unhealthy));
    assert!(timeout.is_some_and(|at| at <= cluster.now), "{timeout:?}");
}

#[test]
fn a_removal_waits_until_the_replacement_has_caught_up() {
    let mut cluster = with_waiting_removal();
    cluster.slow = false;
    cluster.wire.append(&mut cluster.waiting_chunks);
    cluster.pass(Duration::from_secs(3));
    assert!(cluster.membership_answers[&2].is_ok());
    assert_eq!(cluster.removed, [1]);
    cluster.members.remove(&1);
    cluster.pass(Duration::from_secs(3));
    assert_eq!(cluster.leader(), Some(2));
    cluster.write(3000, 20);
    assert_eq!(cluster.voters(), [2]);
}

#[test]
fn the_last_voter_is_never_removed() {
    let mut cluster = Cluster::new(0);
    cluster.start_with(MemberConfig {
        strict_reconfiguration: false,
        ..settings(1, 1, 0)
    });
    cluster.pass(Duration::from_secs(1));
    cluster.change(1, 1, MembershipChange::Remove { id: 1 });
    cluster.pass(Duration::from_secs(1));
    assert_eq!(
        cluster.membership_answers[&1],
        Err(RequestError::Membership(MembershipError::NotEnoughStarted))
    );
    cluster.write(10, 20);
}

#[test]
fn the_leader_can_be_removed() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.write(100, 20);
    cluster.change(leader, 1, MembershipChange::Remove { id: leader });
    cluster.pass(Duration::from_secs(2));
    assert!(cluster.membership_answers[&1].is_ok());
    assert_eq!(cluster.removed, [leader]);
    cluster.put(leader, 2, "late");
    assert_eq!(cluster.answers.get(&2), Some(&Err(RequestError::Stopped)));
    cluster.members.remove(&leader);
    cluster.write(200, 20);
    assert_eq!(cluster.voters().len(), 2);
    cluster.assert_all_agree();
}

#[test]
fn a_member_is_replaced_and_its_id_never_returns() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let gone = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.members.remove(&gone);
    cluster.pass(Duration::from_secs(2));
    cluster.change(leader, 1, MembershipChange::Remove { id: gone });
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.membership_answers[&1].is_ok());
    cluster.grow(100, 4);
    for (token, change) in [
        (2, MembershipChange::Remove { id: gone }),
        (3, MembershipChange::Promote { id: gone }),
    ] {
        cluster.change(leader, token, change);
    }
    cluster.add(4, gone, false);
    cluster.add(5, gone, true);
    cluster.pass(Duration::from_secs(1));
    for token in 2..=5 {
        assert_eq!(
            cluster.membership_answers[&token],
            Err(RequestError::Membership(MembershipError::NotFound))
        );
    }
    // It restarts with its old disk, stands for election and learns of its removal.
    cluster.start(gone, 3, 1);
    cluster.pass(Duration::from_secs(6));
    assert_eq!(cluster.removed, [gone]);
    assert_eq!(cluster.leader(), Some(leader), "it disturbed nobody");
    cluster.members.remove(&gone);
    cluster.publish(6, gone);
    assert_eq!(
        cluster.answers.get(&6),
        Some(&Err(RequestError::Membership(MembershipError::NotFound)))
    );
    cluster.assert_all_agree();
}

#[test]
fn removed_ids_survive_restarts_and_snapshots() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let gone = (1..=3).find(|id| *id != leader).expect("a follower");
    cluster.shrink(1, gone);
    cluster.write(100, 500);
    cluster.grow(1000, 4);
    assert!(
        !cluster.snapshots.is_empty(),
        "the new member was sent a snapshot"
    );
    let ids: Vec<u64> = cluster.members.keys().copied().collect();
    for id in ids {
        cluster.members.remove(&id);
        cluster.start(id, 3, 1);
        cluster.pass(Duration::from_secs(4));
    }
    for member in cluster.members.values() {
        assert!(
            member
                .inspect()
                .shared_state()
                .borrow()
                .state
                .removed()
                .contains(&gone)
        );
    }
    cluster.add(2, gone, false);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(
        cluster.membership_answers[&2],
        Err(RequestError::Membership(MembershipError::NotFound))
    );
    cluster.assert_all_agree();
}

#[test]
fn a_learner_is_promoted_only_when_it_is_in_sync() {
    let mut cluster = three();
    cluster.write(100, 50);
    cluster.add(1, 4, true);
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.membership_answers[&1].is_ok());
    let leader = cluster.leader().expect("a leader");
    let promote = MembershipChange::Promote { id: 4 };
    cluster.change(leader, 2, promote.clone());
    assert_eq!(
        cluster.membership_answers[&2],
        Err(RequestError::Membership(MembershipError::NotInSync))
    );
    cluster.join(4);
    cluster.pass(Duration::from_secs(1));
    assert!(!cluster.voters().contains(&4), "a learner stays one");
    cluster.change(leader, 3, promote.clone());
    cluster.pass(Duration::from_secs(1));
    let members = cluster.membership_answers[&3].clone().expect("promoted");
    assert!(members.iter().all(|member| !member.is_learner));
    assert!(cluster.voters().contains(&4));
    cluster.change(leader, 4, promote);
    assert_eq!(
        cluster.membership_answers[&4],
        Err(RequestError::Membership(MembershipError::NotLearner))
    );
    cluster.assert_all_agree();
}

#[test]
fn a_removed_learner_is_notified() {
    let mut cluster = three();
    cluster.add(1, 4, true);
    cluster.join(4);
    cluster.pass(Duration::from_secs(1));
    cluster.shrink(2, 4);
    cluster.assert_all_agree();
}

#[test]
fn peer_urls_are_replaced_on_every_member() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let peer_urls = vec!["http://moved:2380".to_string()];
    let update = MembershipChange::Update {
        id: 2,
        peer_urls: peer_urls.clone(),
    };
    cluster.change(leader, 1, update);
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.membership_answers[&1].is_ok());
    for member in cluster.members.values() {
        assert_eq!(member.published().members[1].peer_urls, peer_urls);
    }
    cluster.write(10, 10);
}

#[test]
fn simultaneous_changes_are_made_one_after_another() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    for (token, id) in [(1, 4), (2, 5), (3, 6)] {
        let change = MembershipChange::Add {
            id,
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            learner: true,
        };
        let member = cluster.members.get_mut(&leader).expect("it leads");
        member.handle(cluster.now, client::change(token, change));
    }
    cluster.settle();
    cluster.pass(Duration::from_secs(1));
    assert!(cluster.membership_answers[&1].is_ok());
    for token in 2..=3 {
        assert_eq!(
            cluster.membership_answers[&token],
            Err(RequestError::Membership(MembershipError::TooManyLearners)),
            "it saw the change before it"
        );
    }
}

#[test]
fn a_change_without_a_quorum_times_out() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.add(1, 4, true);
    cluster.pass(Duration::from_millis(7_200));
    let answer = &cluster.membership_answers[&1];
    assert!(matches!(answer, Err(RequestError::TimedOut)), "{answer:?}");
}

#[test]
fn a_leader_without_a_quorum_pauses_between_promotions() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.add(1, 4, false);
    cluster.pass(Duration::from_secs(1));
    // The new member receives messages of the leader. The quorum does not.
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.pass(Duration::from_secs(3));
    cluster.join(4);
    cluster.pass(Duration::from_secs(5));
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(8));
    assert_eq!(cluster.voters(), [1, 2, 3, 4]);
    cluster.assert_all_agree();
}

#[test]
fn a_leader_that_removes_itself_starts_no_other_change() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.add(1, 4, false);
    cluster.cut_off = vec![4];
    cluster.join(4);
    cluster.pass(Duration::from_secs(1));
    // The new member catches up while the leader removes itself.
    cluster.cut_off.clear();
    cluster.change(leader, 2, MembershipChange::Remove { id: leader });
    cluster.change(leader, 3, MembershipChange::Remove { id: 4 });
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.membership_answers[&2].is_ok());
    assert!(cluster.membership_answers[&3].is_err());
    cluster.members.remove(&leader);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(cluster.voters().len(), 3);
    assert!(cluster.voters().contains(&4));
    cluster.assert_all_agree();
}

#[test]
fn an_uncommitted_change_is_not_listed() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    cluster.cut_off = (1..=3).filter(|id| *id != leader).collect();
    cluster.add(1, 4, true);
    cluster.pass(Duration::from_millis(100));
    let listed =
        |cluster: &Cluster, id: u64| cluster.members[&id].published().committed_members.len();
    assert_eq!(listed(&cluster, leader), 3);
    // After a restart the change is in the log, without a commit index.
    cluster.start(leader, 3, 1);
    cluster.pass(Duration::from_millis(100));
    assert_eq!(cluster.members[&leader].published().members.len(), 4);
    assert_eq!(listed(&cluster, leader), 0);
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(3));
    let settled = listed(&cluster, leader);
    assert!((1..=3).all(|id| listed(&cluster, id) == settled));
}

#[test]
fn a_leader_that_was_removed_while_it_was_down_is_not_elected_again() {
    let mut cluster = three();
    let leader = cluster.leader().expect("a leader");
    let voter = (1..=3).find(|id| *id != leader).expect("a voter");
    cluster.change(leader, 1, MembershipChange::Remove { id: leader });
    // The leader stops once the voter knows that the removal is committed, before it hands over.
    let knows = |cluster: &Cluster| {
        let machine_data = cluster.members[&voter].inspect().shared_state().borrow();
        machine_data.state.removed().contains(&leader)
    };
    while !knows(&cluster) {
        cluster.pass(Duration::from_millis(1));
    }
    assert_eq!(
        metrics::leader(cluster.members[&voter].inspect().raft()),
        Some(leader)
    );
    // The voter does not stand for election yet and still follows the old leader. That one has its own removal in its log
    // and does not know that it is committed.
    cluster.members.retain(|id, _| *id == voter);
    cluster.start_with(MemberConfig {
        pre_vote: false,
        ..settings(leader, 3, 1)
    });
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.removed.last(), Some(&leader));
    let vote = cluster.disks[&voter].vote.expect("it has voted before");
    assert!(vote.committed, "the vote is the one that it gave at first");
}
