//! Promotes learners that have caught up, if `--auto-promote-learners` is set.

use std::time::Duration;

use metastore_core::api::membership::MembershipChange;
use metastore_core::state::published::Published;
use tokio::time::sleep;

use crate::member::handle::MemberHandle;

/// How often a leader looks for learners.
const INTERVAL: Duration = Duration::from_secs(1);

/// Promotes learners while this member leads. Runs on a connection thread. A learner that cannot be promoted yet is
/// tried again.
pub(crate) async fn run(member: MemberHandle, own_id: u64) {
    loop {
        sleep(INTERVAL).await;
        for id in started_learners(&member.published(), own_id) {
            match member
                .change_membership(None, MembershipChange::Promote { id })
                .await
            {
                Ok(_) => tracing::info!(
                    promoted = format!("{id:x}"),
                    "promoted a learner that has caught up"
                ),
                Err(error) => tracing::debug!(%error, "a learner is not promoted yet"),
            }
        }
    }
}

/// The learners that have started; none if this member does not lead.
fn started_learners(published: &Published, own_id: u64) -> Vec<u64> {
    if published.leader != Some(own_id) {
        return Vec::new();
    }
    let members = published.committed_members.iter();
    let started = members.filter(|it| it.is_learner && !it.name.is_empty());
    started.map(|member| member.id).collect()
}

#[cfg(test)]
mod tests {
    use metastore_core::api::response::MemberInfo;
    use metastore_core::mvcc::Store;

    use super::*;

    #[test]
    fn a_leader_promotes_the_learners_that_have_started() {
        let member = |id, name: &str, is_learner| MemberInfo {
            id,
            name: name.into(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner,
        };
        let members = [
            member(1, "leader", false),
            member(2, "dead", true),
            member(3, "", true),
            member(4, "alive", true),
        ];
        let published = Published {
            leader: Some(1),
            committed_members: members.into(),
            ..Published::at_start(Store::new().view(), 0)
        };
        assert_eq!(started_learners(&published, 1), [2, 4]);
        assert!(started_learners(&published, 4).is_empty());
    }
}
