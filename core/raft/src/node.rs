//! The running instance of openraft, and what a member can tell it to do.

use std::collections::BTreeMap;
use std::sync::Arc;

use metastore_store::config::MemberConfig;
use openraft::raft::TransferLeaderRequest;

use super::log_storage::LogStorage;
use super::network::Network;
use super::openraft_config::openraft_config;
use super::runtime::Executor;
use super::state_machine::StateMachine;
use super::types::{Peer, TypeConfig, Vote};

/// A handle to openraft. A command takes effect when its executor runs next. None reports a result, because the member
/// observes the effect in [`metrics`](crate::metrics).
#[derive(Clone)]
pub struct Raft(pub(crate) openraft::Raft<TypeConfig, StateMachine>);

impl Raft {
    /// Starts openraft, which applies the entries that are known to be committed.
    pub fn start(
        executor: &mut Executor,
        config: &MemberConfig,
        network: Network,
        log: LogStorage,
        machine: StateMachine,
    ) -> Self {
        let settings = Arc::new(openraft_config(config));
        let starting = openraft::Raft::new(config.id, settings, network, log, machine);
        let started = executor.block_on(starting);
        Self(started.expect("the config is valid, the log has no gaps"))
    }

    /// The ids of the voters in the newest membership, in order.
    pub fn voter_ids(&self) -> impl Iterator<Item = u64> {
        self.0.voter_ids()
    }

    /// Appends the first membership of a new cluster, and campaigns.
    pub fn initialize(&self, executor: &Executor, members: BTreeMap<u64, Peer>) {
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.initialize(members).await }));
    }

    /// Starts an election, or the pre-vote that precedes it.
    pub fn campaign(&self, executor: &Executor, pre_vote: bool) {
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.trigger().elect(pre_vote).await }));
    }

    /// Sends a heartbeat to every follower, if this member leads.
    pub fn heartbeat(&self, executor: &Executor) {
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.trigger().heartbeat().await }));
    }

    /// Stops accepting proposals, and tells the voter `to` to campaign.
    pub fn transfer_leader(&self, executor: &Executor, to: u64) {
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.trigger().transfer_leader(to).await }));
    }

    /// Ends the pause that follows a failure to replicate to this follower.
    pub fn reset_backoff(&self, executor: &Executor, follower: u64) {
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.trigger().reset_backoff([follower]).await }));
    }

    /// Ends this follower's lease of the leader that has `vote`, for the rest of the term.
    pub fn end_lease(&self, executor: &Executor, vote: Vote) {
        // openraft ends a lease only for a transfer. This one names the leader as its target, so it starts no election.
        let request = TransferLeaderRequest::new(vote, vote.leader_id.voted_for, None);
        let raft = self.0.clone();
        drop(executor.spawn(async move { raft.handle_transfer_leader(request).await }));
    }
}
