#!/usr/bin/env bash
# openraft 0.10.0-alpha.37: if a round trip takes longer than heartbeat_interval, a leader that was idle rejects writes.
#
# Expected: with heartbeats every 100 ms and an election timeout of one to two seconds, a round trip of 150 ms only makes
# writes slower. The interval says how often heartbeats are sent, and the election timeout how long an answer may take.
# Seen: the interval is also the timeout of a heartbeat, and a later answer is dropped. After four idle seconds the leader's lease
# is over, and each write fails with LeaseExpired. The follower still gets the heartbeats, so it starts no election.
# With a round trip of 20 ms the same writes succeed.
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
use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::alias::{SnapshotOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{Config, RaftNetworkFactory, RaftNetworkV2};
use openraft_memstore::{ClientRequest, MemStateMachine, TypeConfig as C, new_mem_store};
use tokio::time::sleep;

type Raft = openraft::Raft<C, Arc<MemStateMachine>>;

/// To the other of two members. A request arrives at once, and its answer after the round trip.
#[derive(Clone)]
struct Link(Arc<OnceLock<Raft>>, Duration);

impl RaftNetworkFactory<C> for Link {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &()) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = Cursor<Vec<u8>>;

    async fn append_entries(&mut self, it: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        let answer = self.0.get().unwrap().append_entries(it).await.unwrap();
        sleep(self.1).await;
        Ok(answer)
    }

    async fn vote(&mut self, it: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        let answer = self.0.get().unwrap().vote(it).await.unwrap();
        sleep(self.1).await;
        Ok(answer)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, Self::SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!("the log is short")
    }
}

/// How many of five writes succeed after four idle seconds, and how many fail with LeaseExpired.
async fn writes(round_trip_ms: u64) -> (u64, u64) {
    let config = Config { heartbeat_interval: 100, election_timeout_min: 1000, election_timeout_max: 2000, ..Config::default() };
    let config = Arc::new(config.validate().unwrap());
    let members: [Arc<OnceLock<Raft>>; 2] = Default::default();
    for id in 0..2 {
        let (link, (log, machine)) = (Link(members[1 - id].clone(), Duration::from_millis(round_trip_ms)), new_mem_store());
        let raft = Raft::new(id as u64, config.clone(), link, log, machine).await.unwrap();
        members[id].get_or_init(|| raft);
    }
    let [leader, follower] = members.each_ref().map(|it| it.get().unwrap());
    leader.initialize(BTreeSet::from([0, 1])).await.unwrap();
    sleep(Duration::from_secs(4)).await;
    let (mut done, mut expired) = (0, 0);
    for serial in 0..5 {
        match leader.client_write(ClientRequest { client: "c".into(), serial, status: "s".into() }).await {
            Ok(_) => done += 1,
            Err(error) => expired += u64::from(format!("{error:?}").contains("LeaseExpired")),
        }
        sleep(Duration::from_secs(1)).await;
    }
    let seen = follower.metrics().borrow_watched().clone();
    assert_eq!((seen.current_term, seen.current_leader), (1, Some(0)), "there was another election");
    println!("openraft 0.10.0-alpha.37, round trip {round_trip_ms} ms: {done} writes succeed, {expired} fail with LeaseExpired");
    (done, expired)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    assert_eq!([writes(20).await, writes(150).await], [(5, 0), (0, 5)], "this has changed");
}
RUST
cargo run --quiet
