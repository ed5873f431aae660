#!/usr/bin/env bash
# openraft 0.10.0-alpha.37: after a follower has handled a leader transfer, heartbeats of the same term no longer renew its lease.
#
# Expected: a follower refuses pre-votes while it hears from its leader. handle_transfer_leader, the only public call that
# ends this lease early, should end it until the next heartbeat.
# Seen: the follower accepts the later heartbeats, but grants a pre-vote 5 ms after one, with a lease of 20 s. It refuses
# again only under the leader of a later term. The output is "granted: [false, true, false]".
#
# Needs Rust and crates.io. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'TOML'
[package]
name = "finding"
edition = "2024"

[dependencies]
openraft = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt", "time"] }

[profile.dev]
debug = false
TOML
cat >src/main.rs <<'RUST'
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse};
use openraft::{Config, Raft, RaftNetworkFactory, RaftNetworkV2, Vote};
use openraft_memstore::{TypeConfig as C, new_mem_store};

/// The follower only answers.
struct Unused;

impl RaftNetworkFactory<C> for Unused {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &()) -> Self {
        Self
    }
}

impl RaftNetworkV2<C> for Unused {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        unreachable!()
    }

    async fn vote(&mut self, _: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        unreachable!()
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, Self::SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let config = Config { election_timeout_min: 10_000, election_timeout_max: 20_000, ..Config::default() };
    let (log, machine) = new_mem_store();
    let follower = Raft::new(0, Arc::new(config.validate().unwrap()), Unused, log, machine).await.unwrap();
    let grants_after_heartbeat = async |term| {
        let vote = Vote::new_committed(term, 1);
        let heartbeat = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        assert!(follower.append_entries(heartbeat).await.unwrap().is_success());
        tokio::time::sleep(Duration::from_millis(5)).await;
        follower.pre_vote(VoteRequest::new(Vote::new(term + 1, 3), None)).await.unwrap().vote_granted
    };
    let before = grants_after_heartbeat(1).await;
    follower.handle_transfer_leader(TransferLeaderRequest::new(Vote::new_committed(1, 1), 2, None)).await.unwrap().unwrap();
    let granted = [before, grants_after_heartbeat(1).await, grants_after_heartbeat(2).await];
    println!("openraft 0.10.0-alpha.37, before the transfer, after it, and in the next term, granted: {granted:?}");
    assert_eq!(granted, [false, true, false], "this has changed");
}
RUST
cargo run --quiet
