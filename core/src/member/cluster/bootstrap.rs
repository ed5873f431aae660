//! Starts raft, and gives the first members of a cluster their membership.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::config::MemberConfig;
use crate::member::Member;
use crate::raft::log_storage::LogStorage;
use crate::raft::network::Network;
use crate::raft::openraft_config::openraft_config;
use crate::raft::runtime::Executor;
use crate::raft::state_machine::StateMachine;
use crate::raft::types::{Peer, Raft};

impl Member {
    /// Creates the cluster if this is one of its first members. A single voter is elected at once.
    pub(in crate::member) fn bootstrap(&mut self) {
        self.cx.outbox.borrow_mut().now = self.cx.now;
        let is_new = self.cx.state_machine.borrow().last_applied.is_none()
            && self.cx.log.last_id().is_none();
        self.cx.executor.run_until_idle(self.cx.now);
        let (cx, raft) = (&self.cx, self.cx.raft.clone());
        if is_new && !cx.config.initial_members.is_empty() {
            let peer = |urls: &Vec<String>| Peer {
                urls: urls.clone(),
                added_as_voter: true,
            };
            let initial = cx.config.initial_members.iter();
            let members: BTreeMap<u64, Peer> =
                initial.map(|(id, urls)| (*id, peer(urls))).collect();
            assert!(
                members.contains_key(&cx.id),
                "a member starts only a cluster that it belongs to"
            );
            cx.spawn(async move { raft.initialize(members).await });
        } else if cx.is_only_voter() {
            // No other member can lead, so there is no need to wait for an election timeout.
            cx.spawn(async move { raft.trigger().elect(false).await });
        }
    }
}

/// Starts openraft, which applies the entries that are known to be committed.
pub(crate) fn start_raft(
    executor: &mut Executor,
    config: &MemberConfig,
    network: Network,
    log: LogStorage,
    machine: StateMachine,
) -> Raft {
    let starting = Raft::new(
        config.id,
        Arc::new(openraft_config(config)),
        network,
        log,
        machine,
    );
    executor
        .block_on(starting)
        .expect("the config is valid, the log has no gaps")
}
