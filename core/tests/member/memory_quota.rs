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
    fn least_memory(&self) -> Option<Limit> {
        let mut known = self.members.values().map(|it| it.published().limits.memory);
        let least = known.next().expect("a member");
        assert!(known.all(|it| it == least), "all go by the same");
        least
    }
}

#[test]
fn the_smallest_memory_quota_of_the_members_applies() {
    let mut cluster = three();
    assert_eq!(cluster.least_memory(), None, "nobody knows of a limit");
    let leader = cluster.leader().expect("a leader");
    let small = (1..=3).find(|id| *id != leader).expect("a follower");
    let quota = |member, bytes| Some(Limit { member, bytes });
    cluster.publish_memory_quota(1, leader, 5000);
    cluster.publish_memory_quota(2, small, 1000);
    assert_eq!(cluster.least_memory(), quota(small, 1000));
    cluster.cut_off = vec![small];
    cluster.pass(Duration::from_secs(5));
    let others = cluster.members.iter().filter(|(id, _)| **id != small);
    for (_, member) in others {
        let least = member.published().limits.memory;
        assert_eq!(least, quota(small, 1000), "it has to be able to come back");
    }
    cluster.cut_off.clear();
    cluster.pass(Duration::from_secs(5));
    // It has restarted with more memory.
    cluster.publish_memory_quota(3, small, 9000);
    assert_eq!(cluster.least_memory(), quota(leader, 5000));
    cluster.publish_memory_quota(4, small, 1000);
    let leader = cluster.leader().expect("a leader");
    assert_ne!(leader, small, "nobody asked it to lead");
    cluster.change(leader, 5, MembershipChange::Remove { id: small });
    cluster.pass(Duration::from_secs(5));
    assert!(cluster.removed.contains(&small));
    cluster.members.remove(&small);
    assert_eq!(cluster.least_memory().map(|it| it.bytes), Some(5000));
}
