//! The client workloads, which mirror those of the simulator.

use std::rc::Rc;
use std::time::Duration;

use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;
use metastore_checkers::{bank, registers};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::client::Client;
use super::run::Run;
use super::watchers;

/// Starts all clients. They run until the faults are over.
pub(crate) fn begin(run: &Rc<Run>) {
    let client = |number| Client::new(Rc::clone(run), number);
    for number in 1..=6 {
        spawn_local(fight(client(number)));
    }
    for number in 101..=102 {
        spawn_local(transfer(client(number)));
    }
    for number in 201..=203 {
        spawn_local(hold_leases(client(number)));
    }
    for number in 301..=304 {
        spawn_local(watchers::watch(client(number)));
    }
}

/// Random operations on a few keys: puts, deletes, compare-and-swap transactions, reads at old and new revisions,
/// compactions.
async fn fight(mut client: Client) {
    while client.is_active() {
        client.pause().await;
        let op = choose(&mut client);
        client.perform(op).await;
    }
}

fn choose(client: &mut Client) -> Op {
    let draw = client.rng.below(100);
    let (key, end) = interval(client);
    match draw {
        0..=29 => Op::put(key, client.value()),
        30..=39 => Op::Delete { key, end },
        40..=54 => compare_and_swap(client),
        55 if client.number == 1 => Op::Compact {
            revision: older(client),
            physical: client.rng.percent(30),
        },
        55..=69 => register(client),
        70..=85 => Op::read(key, end),
        86..=92 => Op::Read {
            key,
            end,
            revision: 0,
            serializable: true,
        },
        _ => Op::Read {
            key,
            end,
            revision: older(client),
            serializable: false,
        },
    }
}

/// An operation on a key that only operations on single keys touch. The keys change after a while, since the
/// linearizability checker needs histories of a few hundred operations.
fn register(client: &mut Client) -> Op {
    let age = client.run.time().as_secs() / 20;
    let mut key = registers::PREFIX.to_vec();
    key.extend(format!("{age}/{}", client.rng.below(2)).into_bytes());
    match client.rng.below(5) {
        0 | 1 => Op::put(key, client.unique_value()),
        2 => Op::Delete {
            key,
            end: Vec::new(),
        },
        _ => Op::read(key, Vec::new()),
    }
}

/// A compare-and-swap with a revision from the history, which may be outdated.
fn compare_and_swap(client: &mut Client) -> Op {
    let (guard, put) = (key(client), key(client));
    let mut delete = key(client);
    if delete == put {
        // A transaction must not put and delete one key.
        delete = b"kother".to_vec();
    }
    let known = client.run.revision_history.borrow().keys(client.seen);
    let at = known
        .and_then(|keys| keys.get(guard.as_slice()).map(|kv| kv.mod_revision))
        .unwrap_or(0);
    Op::Txn {
        guards: vec![(guard, at)],
        puts: vec![(put, client.value())],
        deletes: vec![delete],
    }
}

fn key(client: &mut Client) -> Vec<u8> {
    format!("k{:02}", 1 + client.rng.below(12)).into_bytes()
}

fn interval(client: &mut Client) -> (Vec<u8>, Vec<u8>) {
    let start = key(client);
    let end = match client.rng.below(10) {
        0..=5 => Vec::new(),
        6..=8 => key(client),
        _ => vec![0],
    };
    (start, end)
}

/// A recent revision that the revision history already has: a later one must not be compacted before it is recorded.
fn older(client: &mut Client) -> i64 {
    let back = client.rng.between(0, 300);
    let read = client.run.revision_history.borrow().last();
    (client.seen.min(read) - back).max(1)
}

/// Moves amounts between accounts: reads two, then changes both in a transaction that compares their revisions.
async fn transfer(mut client: Client) {
    while client.is_active() {
        client.pause().await;
        let all = Op::read(bank::PREFIX.to_vec(), b"a0".to_vec());
        let Some(Ending::Read(Ok(response))) = client.perform(all).await else {
            continue;
        };
        let accounts = &response.kvs;
        let op = if accounts.is_empty() {
            bank::opening(client.number)
        } else {
            let from = client.rng.index(accounts.len());
            let beside = 1 + client.rng.index(accounts.len() - 1);
            let (from, to) = (&accounts[from], &accounts[(from + beside) % accounts.len()]);
            let held = bank::balance(&from.value).unwrap_or(0);
            let amount = client.rng.between(0, held.max(0));
            let unique_value = client.unique_value();
            bank::order(from, to, amount, &unique_value)
        };
        client.perform(op).await;
    }
}

/// Grants a lease, attaches keys, renews it for a while through any member, and then revokes it or lets it expire.
async fn hold_leases(mut client: Client) {
    for number in 1.. {
        client.pause().await;
        if !client.is_active() {
            return;
        }
        let id = i64::try_from(client.number * 100_000 + number).unwrap_or(1);
        let ttl_seconds = client.rng.between(2, 6);
        let granted = client.perform(Op::Grant { id, ttl_seconds }).await;
        if let Some(Ending::Wrote(_)) = granted {
            use_lease(&mut client, id, ttl_seconds).await;
        }
    }
}

async fn use_lease(client: &mut Client, id: i64, ttl_seconds: i64) {
    for key in 0..1 + client.rng.below(3) {
        attach_key(client, id, key).await;
    }
    for _ in 0..client.rng.below(9) {
        if !client.is_active() {
            return;
        }
        let third = u64::try_from(ttl_seconds * 1000 / 3).unwrap_or(1000);
        sleep(Duration::from_millis(
            third / 2 + client.rng.below(third / 2),
        ))
        .await;
        if client.rng.percent(30) {
            client.reconnect_anywhere();
        }
        if let Some(Ending::Renewed { ttl_seconds: 0 }) = client.perform(Op::Renew { id }).await {
            return;
        }
        if client.rng.percent(40) {
            let key = client.rng.below(4);
            attach_key(client, id, key).await;
        }
    }
    if client.rng.percent(40) {
        client.perform(Op::Revoke { id }).await;
    }
}

async fn attach_key(client: &mut Client, lease: i64, key: u64) {
    // Outside the ranges that other clients delete. One key in four is shared between the lease clients.
    let owner = if client.rng.percent(25) { 0 } else { lease };
    let put = Op::Put {
        key: format!("h/{owner}/{key}").into_bytes(),
        value: client.value(),
        lease,
    };
    client.perform(put).await;
}
