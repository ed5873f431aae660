//! Memory quotas, which members publish.

use super::membership::three;
use super::*;
use metastore_core::api::command::MemberAttributes;
use metastore_core::api::membership::MembershipChange;
use metastore_core::state::quota::Limit;

impl Cluster {
    fn publish_memory_quota(&mut self, token: u64, member: u64, bytes: u64) {
        let leader = self.leader().expect("a leader");
        let command = Request::Publish(MemberAttributes {
            member_id: member,
            name: format!("m{member}"),
            memory_quota_bytes: bytes,
            ..MemberAttributes::default()
        });
        let command = command.into();
        self.handle(leader, client::propose(vec![Proposal { token, command }]));
        self.pass(Duration::from_secs(1));
    }

    /// The quota that all members apply.
    fn memory_limit(&self) -> Option<Limit> {
        let mut known = self.members.values().map(|it| it.published().limits.memory);
        let first = known.next().expect("a member");
        assert!(known.all(|it| it == first), "all go by the same");
        first
    }
}

#[test]
fn the_memory_quota_that_a_quorum_has_applies() {
    let mut cluster = three();
    assert_eq!(cluster.memory_limit(), None, "nobody knows of a limit");
    let leader = cluster.leader().expect("a leader");
    let follower = (1..=3).find(|id| *id != leader).expect("a follower");
    let quota = |member, bytes| Some(Limit { member, bytes });
    cluster.publish_memory_quota(1, leader, 5000);
    cluster.publish_memory_quota(2, follower, 1000);
    assert_eq!(cluster.memory_limit(), quota(leader, 5000));
    // It has restarted with more memory.
    cluster.publish_memory_quota(3, follower, 9000);
    assert_eq!(cluster.memory_limit(), quota(follower, 9000));
    cluster.cut_off = vec![follower];
    cluster.pass(Duration::from_secs(15));
    let others = cluster.members.iter().filter(|(id, _)| **id != follower);
    for (_, member) in others {
        let limit = member.published().limits.memory;
        assert_eq!(limit, quota(leader, 5000), "the quorum needs the leader");
    }
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(15));
    assert_eq!(cluster.memory_limit(), quota(follower, 9000));
    let leader = cluster.leader().expect("a leader");
    assert_ne!(leader, follower, "nobody asked it to lead");
    cluster.change(leader, 5, MembershipChange::Remove { id: follower });
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.removed.contains(&follower));
    cluster.members.remove(&follower);
    assert_eq!(cluster.memory_limit().map(|it| it.bytes), Some(5000));
}

#[test]
fn the_quota_of_an_added_voter_applies_only_once_it_votes() {
    let mut cluster = Cluster::new(1);
    cluster.pass(Duration::from_secs(5));
    cluster.publish_memory_quota(1, 1, 5000);
    cluster.add(2, 2, false);
    cluster.publish_memory_quota(3, 2, 1000);
    let member = |cluster: &Cluster| cluster.memory_limit().map(|it| it.member);
    assert_eq!(member(&cluster), Some(1), "no quorum needs the new one");
    cluster.join(2);
    cluster.pass(Duration::from_secs(10));
    assert_eq!(member(&cluster), Some(2));
}
