//! Force new cluster: one member continues with its data after the others are lost.

use super::*;
use metastore_core::api::membership::MembershipChange;
use metastore_core::raft::layout;
use metastore_core::raft::types::Vote;
use metastore_core::storage::wal::Record;

/// Starts member 1 from its disk, with a membership of its own at the end of the log.
fn force_new_cluster_on_member_1(cluster: &mut Cluster) {
    cluster.disks.get_mut(&1).expect("a disk").force(1);
    cluster.members.clear();
    let mut alone = settings(1, 3, 9);
    alone.initial_members.clear();
    cluster.start_with(alone);
    cluster.pass(Duration::from_secs(1));
}

fn assert_serves_alone(cluster: &mut Cluster, token: u64) {
    assert_eq!(cluster.leader(), Some(1));
    let published = cluster.members[&1].published();
    let ids: Vec<u64> = published
        .committed_members
        .iter()
        .map(|member| member.id)
        .collect();
    assert_eq!(ids, [1]);
    cluster.put(1, token, "new");
    assert!(matches!(cluster.answers.get(&token), Some(Ok(_))));
}

#[test]
fn a_forced_new_cluster_keeps_all_data_over_restarts() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let leader = cluster.leader().expect("a leader");
    for token in 0..20 {
        cluster.put(leader, token, &format!("k{token}"));
    }
    cluster.pass(Duration::from_secs(1));
    force_new_cluster_on_member_1(&mut cluster);
    assert_serves_alone(&mut cluster, 100);
    assert_eq!(cluster.members[&1].published().view.revision(), 22);
    cluster.members.clear();
    let mut again = settings(1, 3, 10);
    again.initial_members.clear();
    cluster.start_with(again);
    cluster.pass(Duration::from_secs(1));
    assert_serves_alone(&mut cluster, 101);
    assert_eq!(cluster.members[&1].published().cluster.history_id, 7);
    assert_eq!(cluster.members[&1].published().view.revision(), 23);
}

#[test]
fn a_new_cluster_can_be_forced_without_any_log_entries() {
    let vote = Record::Vote(layout::encode(&Vote::new(3, 2)));
    for records in [vec![], vec![vote]] {
        let mut cluster = Cluster::new(0);
        cluster.disks.entry(1).or_default().write(records);
        force_new_cluster_on_member_1(&mut cluster);
        assert_serves_alone(&mut cluster, 100);
    }
}

/// A member that is told of its removal gives up its data in the state `auto`. Only its operator may decide that.
#[test]
fn the_members_that_a_force_has_left_neither_disturb_it_nor_hear_of_a_removal() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Duration::from_secs(5));
    let others = [2, 3].map(|id| cluster.members.remove(&id).expect("a member"));
    force_new_cluster_on_member_1(&mut cluster);
    assert_serves_alone(&mut cluster, 100);
    for (id, member) in [2, 3].into_iter().zip(others) {
        cluster.members.insert(id, member);
    }
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.leader(), Some(1));
    cluster.cut_off = vec![3];
    cluster.pass(Duration::from_secs(10));
    assert_serves_alone(&mut cluster, 101);
    assert_eq!(cluster.removed, [0_u64; 0]);
    let forks = cluster.members[&1].published().cluster.forks();
    assert!(forks[0].left.iter().map(|it| it.id).eq([2, 3]));
}

/// Found by the simulator. The survivor stopped at each start, as a removed member does.
#[test]
fn a_new_cluster_can_be_forced_on_a_member_whose_log_has_its_removal() {
    let mut cluster = super::membership::three();
    let leader = cluster.leader().expect("a leader");
    cluster.handle(leader, client::transfer(1, 1));
    cluster.pass(Duration::from_secs(5));
    cluster.change(1, 2, MembershipChange::Remove { id: 1 });
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.membership_answers[&2].is_ok());
    let Recovered {
        checkpoint, log, ..
    } = cluster.disks[&1].recovered();
    let state = metastore_core::raft::replay(checkpoint, log).expect("a state");
    assert!(state.removed().contains(&1));
    cluster.removed.clear();
    force_new_cluster_on_member_1(&mut cluster);
    assert_serves_alone(&mut cluster, 100);
    // A new member would not listen to a leader that it finds among the removed ones.
    cluster.add(101, 4, true);
    cluster.join(4);
    cluster.pass(Duration::from_secs(5));
    assert_eq!(cluster.members[&4].published().view.revision(), 2);
    assert!(cluster.removed.is_empty() && !cluster.members[&4].state_view().removed.contains(&1));
}
