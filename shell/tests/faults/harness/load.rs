//! The loads whose calls are recorded. They mirror those of the simulator.

use std::time::Duration;

use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_checkers::{bank, registers};
use metastore_test_support::random::Random;
use metastore_test_support::server_process::ServerProcess;
use tokio::time::sleep;

use super::client::Client;
use super::history::{History, read_at};

/// Compactions and reads go back at most this many revisions.
const REVISIONS_KEPT: i64 = 300;

/// Sends every kind of request at a moderate rate until `faults` has ended.
pub(crate) async fn mixed(history: &History, faults: impl Future<Output = ()>) {
    let step = async |client: &mut Client<'_>| {
        sleep(Duration::from_millis(2 + client.random.below(50))).await;
        if client.random.percent(1) {
            client.use_any_member();
        }
        match client.number {
            0..6 => contend(client).await,
            6..8 => transfer(client).await,
            _ => hold_lease(client).await,
        }
    };
    history.under_load(11, step, faults).await;
}

/// Writes as fast as possible for `time`, and kills the server meanwhile. `connected` is called before the first write.
/// In every fifth round all values are large, so that the WAL gets new segments and checkpoints.
pub(crate) async fn until_killed(
    history: &History,
    server: &mut ServerProcess,
    (round, time): (u64, Duration),
    connected: impl FnOnce(),
) {
    let step = async |client: &mut Client<'_>| match client.number {
        0 => transfer(client).await,
        1 => compact(client).await,
        _ => write_own_key(client, round.is_multiple_of(5)).await,
    };
    let kill = async {
        connected();
        sleep(time).await;
        server.kill();
    };
    history.under_load(8, step, kill).await;
}

/// Begins the history of a running server with a few writes.
pub(crate) async fn first_writes(server: &ServerProcess, random: &mut Random) -> History {
    let history = History::new(vec![server.endpoint()], random);
    let mut probe = history.probe();
    probe.expect(bank::opening(probe.number)).await;
    for key in 1..=3 {
        probe.expect(Op::put(vec![key], probe.unique_value())).await;
    }
    history
}

async fn write_own_key(client: &mut Client<'_>, is_large: bool) {
    let key = format!("own/{}/{}", client.number, client.random.below(20)).into_bytes();
    let length = match client.random.below(20) {
        _ if is_large => 512 * 1024,
        0 => 64 * 1024,
        1..=4 => 2_000,
        _ => 40,
    };
    let op = match client.random.percent(10) {
        true => delete(key),
        false => Op::put(key, client.padded_value(length)),
    };
    let _ = client.perform(op).await;
}

fn delete(key: Vec<u8>) -> Op {
    let end = Vec::new();
    Op::Delete { key, end }
}

async fn compact(client: &mut Client<'_>) {
    sleep(Duration::from_millis(client.random.below(100))).await;
    let revision = client.history.last_revision() - REVISIONS_KEPT;
    if revision > client.history.compacted.get() {
        let physical = client.random.percent(50);
        let _ = client.perform(Op::Compact { revision, physical }).await;
    }
}

/// Sends a random request for the few keys that all such clients share.
async fn contend(client: &mut Client<'_>) {
    let end = match client.random.below(10) {
        0..=5 => Vec::new(),
        6..=8 => shared_key(client),
        _ => vec![0],
    };
    let key = shared_key(client);
    let op = match client.random.below(100) {
        0..=29 => Op::put(key, value(client)),
        30..=39 => Op::Delete { key, end },
        40..=54 => compare_and_swap(client),
        55 if client.number == 0 => Op::Compact {
            revision: older(client),
            physical: client.random.percent(30),
        },
        55..=69 => register(client),
        70..=85 => Op::read(key, end),
        86..=92 => Op::Read {
            key,
            end,
            revision: 0,
            serializable: true,
        },
        _ => read_at(key, end, older(client)),
    };
    let _ = client.perform(op).await;
}

fn shared_key(client: &mut Client<'_>) -> Vec<u8> {
    format!("k{:02}", 1 + client.random.below(12)).into_bytes()
}

/// A unique value, which is sometimes long.
fn value(client: &mut Client<'_>) -> Vec<u8> {
    let length = 100 + client.random.index(20_000);
    match client.random.percent(10) {
        true => client.padded_value(length),
        false => client.unique_value(),
    }
}

/// A recent revision that is already recorded. A later one must not be compacted before it is.
fn older(client: &mut Client<'_>) -> i64 {
    let back = client.random.between(0, REVISIONS_KEPT);
    (client.seen.min(client.history.last_revision()) - back).max(1)
}

/// An operation on a key that only operations on single keys touch. The keys change after a while, since the checker of
/// registers needs histories of a few hundred operations.
fn register(client: &mut Client<'_>) -> Op {
    let age = client.history.time().as_secs() / 20;
    let mut key = registers::PREFIX.to_vec();
    key.extend(format!("{age}/{}", client.random.below(2)).into_bytes());
    match client.random.below(5) {
        0 | 1 => Op::put(key, client.unique_value()),
        2 => delete(key),
        _ => Op::read(key, Vec::new()),
    }
}

/// A compare-and-swap with a revision from the history, which may be outdated.
fn compare_and_swap(client: &mut Client<'_>) -> Op {
    let [guard, put, mut delete] = [(); 3].map(|()| shared_key(client));
    if delete == put {
        // A transaction must not put and delete one key.
        delete = b"kother".to_vec();
    }
    let known = client.history.revisions.borrow().keys(client.seen);
    let at = known.and_then(|keys| keys.get(guard.as_slice()).map(|kv| kv.mod_revision));
    Op::Txn {
        guards: vec![(guard, at.unwrap_or(0))],
        puts: vec![(put, value(client))],
        deletes: vec![delete],
    }
}

/// Reads the accounts, and moves an amount between two in a transaction that compares their revisions.
async fn transfer(client: &mut Client<'_>) {
    let all = Op::read(bank::PREFIX.to_vec(), b"a0".to_vec());
    let Ok(Ending::Read(Ok(response))) = client.perform(all).await else {
        return;
    };
    let mut accounts = response.kvs;
    let op = if accounts.is_empty() {
        bank::opening(client.number)
    } else {
        let [from, to] = [(); 2].map(|()| accounts.remove(client.random.index(accounts.len())));
        let held = bank::balance(&from.value).unwrap_or(0);
        let amount = client.random.between(0, held.max(0));
        bank::order(&from, &to, amount, &client.unique_value())
    };
    let _ = client.perform(op).await;
}

/// Grants a lease, attaches keys, renews it for a while through any member, and then revokes it or lets it expire.
async fn hold_lease(client: &mut Client<'_>) {
    let id = client.history.unique_number().cast_signed();
    let ttl_seconds = client.random.between(2, 6);
    let Ok(Ending::Wrote(_)) = client.perform(Op::Grant { id, ttl_seconds }).await else {
        return;
    };
    for key in 0..1 + client.random.below(3) {
        attach_key(client, id, key).await;
    }
    let sixth = ttl_seconds.cast_unsigned() * 1000 / 6;
    for _ in 0..client.random.below(9) {
        if !client.history.is_under_load() {
            return;
        }
        sleep(Duration::from_millis(sixth + client.random.below(sixth))).await;
        if client.random.percent(30) {
            client.use_any_member();
        }
        if let Ok(Ending::Renewed { ttl_seconds: 0 }) = client.perform(Op::Renew { id }).await {
            return;
        }
        if client.random.percent(40) {
            let key = client.random.below(4);
            attach_key(client, id, key).await;
        }
    }
    if client.random.percent(40) {
        let _ = client.perform(Op::Revoke { id }).await;
    }
}

/// The keys lie outside the ranges that other clients delete. One in four is shared between the holders of leases.
async fn attach_key(client: &mut Client<'_>, lease: i64, key: u64) {
    let owner = if client.random.percent(25) { 0 } else { lease };
    let (key, value) = (format!("h/{owner}/{key}").into_bytes(), value(client));
    let _ = client.perform(Op::Put { key, value, lease }).await;
}
