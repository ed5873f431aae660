//! Gives the first members of a cluster their membership.

use std::collections::BTreeMap;

use crate::member::context::Context;
use crate::raft::types::Peer;

/// Creates the cluster if this is one of its first members. A single voter is elected at once.
pub(crate) fn bootstrap(cx: &mut Context) {
    cx.outbox.borrow_mut().now = cx.now;
    let is_new = cx.state_machine.borrow().last_applied.is_none() && cx.log.last_id().is_none();
    cx.executor.run_until_idle(cx.now);
    if is_new && !cx.config.initial_members.is_empty() {
        let peer = |urls: &Vec<String>| Peer {
            urls: urls.clone(),
            added_as_voter: true,
        };
        let initial = cx.config.initial_members.iter();
        let members: BTreeMap<u64, Peer> = initial.map(|(id, urls)| (*id, peer(urls))).collect();
        assert!(
            members.contains_key(&cx.id),
            "a member starts only a cluster that it belongs to"
        );
        cx.raft.initialize(&cx.executor, members);
    } else if cx.is_only_voter() {
        // No other member can lead, so there is no need to wait for an election timeout.
        cx.raft.campaign(&cx.executor, false);
    }
}
