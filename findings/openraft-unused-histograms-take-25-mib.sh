#!/usr/bin/env bash
# openraft 0.10.0-alpha.37 with base2histogram 0.2.4: the first node of a process takes 25 MiB for statistics that are off.
#
# Expected: without the feature runtime-stats, an empty node keeps no histograms and needs well under a megabyte.
# Seen: it creates them anyway, and the first histogram builds the lookup tables of every possible precision. The first node
# adds 25 MiB of anonymous memory, and a second one 0. If a histogram was created before, the first node adds 0 too.
#
# Needs Linux, Rust and crates.io. Exits with 0 as long as it is so.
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
base2histogram = "=0.2.4"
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
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::{Config, Raft, RaftNetworkFactory, RaftNetworkV2};
use openraft_memstore::{TypeConfig as C, new_mem_store};

struct NoPeers;

impl RaftNetworkFactory<C> for NoPeers {
    type Network = Self;
    async fn new_client(&mut self, _: u64, _: &()) -> Self { Self }
}

impl RaftNetworkV2<C> for NoPeers {
    type SnapshotData = std::io::Cursor<Vec<u8>>;
    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Result<AppendEntriesResponse<C>, RPCError<C>> { unreachable!() }
    async fn vote(&mut self, _: VoteRequest<C>, _: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> { unreachable!() }
    async fn full_snapshot(
        &mut self, _: VoteOf<C>, _: SnapshotOf<C, Self::SnapshotData>, _: impl Future<Output = ReplicationClosed> + Send + 'static, _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> { unreachable!() }
}

fn anonymous_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    status.split("RssAnon:").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let _histogram = std::env::args().nth(1).map(|_| base2histogram::Histogram::<()>::new());
    let mut nodes = Vec::new();
    for id in 0..2 {
        let (before, (log, machine)) = (anonymous_kib(), new_mem_store());
        nodes.push(Raft::<C, _>::new(id, Config::default().into(), NoPeers, log, machine).await.unwrap());
        tokio::task::yield_now().await;
        print!("{} ", (anonymous_kib() - before) >> 10);
    }
}
RUST
features=$(cargo tree --quiet --edges features)
[[ $features != *runtime-stats* ]]
seen="$(cargo run --quiet)/ $(cargo run --quiet -- histogram-first)"
echo "MiB for two nodes / the same after a histogram: $seen"
[[ $seen == 2[5-7]" 0 / 0 0 " ]]
