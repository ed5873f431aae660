//! Clients that read and write a few shared keys: puts, deletes, guarded transactions, reads of new and old revisions,
//! and compactions.

use crate::clients::client::Client;
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use metastore_checkers::model::{Op, RangeQuery, ReadTxn};
use metastore_checkers::{bank, registers};

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    let compacts = client.number == 1 || client.rng.permille(200);
    let stream = format!("recalls {}", client.number);
    let mut mixed_rng = Rng::new(client.cluster.world.seed, &stream);
    let stream = format!("surveys {} {}", client.number, client.cluster.round.get());
    let mut read_rng = Rng::new(client.cluster.world.seed, &stream);
    while client.is_active() {
        client.pause().await;
        if read_rng.permille(client.cluster.world.read_txn_permille) {
            let op = match read_rng.index(10) {
                0..=3 => read_txn(&client, &mut read_rng),
                4 | 5 => put_and_read(&mut client, &mut read_rng),
                _ => range_query(&client, &mut read_rng),
            };
            client.perform(op).await;
            // The response may have taken until after the fault phase.
            if !client.is_active() {
                return;
            }
        }
        if mixed_rng.permille(client.cluster.world.mixed_txn_permille) {
            let op = match mixed_rng.index(10) {
                0 | 1 => put_and_delete(&mut client, &mut mixed_rng),
                2 => Op::put(last_key(&mut mixed_rng), client.unique_word()),
                _ => read_and_put(&mut client, &mut mixed_rng),
            };
            client.perform(op).await;
            // The response may have taken until after the fault phase.
            if !client.is_active() {
                return;
            }
        }
        let op = next_op(&mut client, compacts);
        client.perform(op).await;
    }
}

fn next_op(client: &mut Client, compacts: bool) -> Op {
    match client.rng.between(0, 99) {
        0..=29 => Op::put(key(client), client.value()),
        30..=39 => {
            let (key, end) = interval(client);
            Op::Delete { key, end }
        }
        40..=54 => guarded_txn(client),
        55..=57 if compacts => Op::Compact {
            revision: compact_revision(client),
            physical: client.rng.permille(300),
        },
        55..=69 => register_op(client),
        70..=85 => {
            let (key, end) = interval(client);
            Op::read(key, end)
        }
        86..=92 => {
            let (key, end) = interval(client);
            Op::Read {
                key,
                end,
                revision: 0,
                serializable: true,
            }
        }
        _ => {
            let (key, end) = interval(client);
            Op::Read {
                key,
                end,
                revision: past_revision(client),
                serializable: false,
            }
        }
    }
}

/// Reads a past revision and writes, in one transaction.
fn read_and_put(client: &mut Client, rng: &mut Rng) -> Op {
    let back = i64::try_from(rng.between(0, 60)).unwrap_or(0);
    let key = |rng: &mut Rng| format!("k{:02}", rng.between(1, 4)).into_bytes();
    Op::ReadAndPut {
        key: key(rng),
        end: if rng.permille(500) {
            vec![0]
        } else {
            Vec::new()
        },
        revision: (client.seen - back).max(client.oldest()),
        to: key(rng),
        value: client.unique_word(),
    }
}

/// Changes one of the last keys twice in one revision.
fn put_and_delete(client: &mut Client, rng: &mut Rng) -> Op {
    Op::PutAndDelete {
        key: last_key(rng),
        value: client.unique_word(),
    }
}

/// One of the last keys. Only keys of this kind come after it.
fn last_key(rng: &mut Rng) -> Vec<u8> {
    format!("z{}", rng.between(1, 2)).into_bytes()
}

/// Two reads in one transaction. Most have guards, which the revision history of the guarded keys suggests.
fn read_txn(client: &Client, rng: &mut Rng) -> Op {
    let keys = client.cluster.world.keys;
    let some = |rng: &mut Rng| numbered(rng.between(1, keys));
    let guards = (0..rng.between(0, 2)).map(|_| {
        let guard = some(rng);
        let at = changed_at(client, &guard);
        (guard, at)
    });
    let guards = guards.collect();
    let first = (some(rng), vec![0]);
    let second = match rng.index(3) {
        0 => (some(rng), Vec::new()),
        1 => (bank::PREFIX.to_vec(), b"a0".to_vec()),
        _ => (vec![0], vec![0]),
    };
    Op::ReadTxn(ReadTxn {
        guards,
        first,
        revision: some_revision(client, rng),
        second,
        serializable: [rng.permille(500), rng.permille(300)],
    })
}

/// Writes a key and reads it back in the same transaction, together with the keys after it.
fn put_and_read(client: &mut Client, rng: &mut Rng) -> Op {
    Op::PutAndRead {
        key: numbered(rng.between(1, client.cluster.world.keys)),
        end: [Vec::new(), vec![0]][rng.index(2)].clone(),
        value: client.unique_word(),
    }
}

/// A range request with random filters, order and limit.
fn range_query(client: &Client, rng: &mut Rng) -> Op {
    let near = |rng: &mut Rng| {
        let back = i64::try_from(rng.between(0, 40)).unwrap_or(0);
        match rng.permille(250) {
            true => (client.seen - back).max(1),
            false => 0,
        }
    };
    Op::Range(RangeQuery {
        interval: (numbered(rng.between(1, client.cluster.world.keys)), vec![0]),
        revision: some_revision(client, rng),
        serializable: rng.permille(300),
        limit: [0, 1, 2, 4][rng.index(4)],
        descending: rng.permille(400),
        count_only: rng.permille(150),
        keys_only: rng.permille(250),
        changed: (near(rng), near(rng)),
        created: (near(rng), near(rng)),
    })
}

/// Mostly the newest revision, sometimes an older one, and sometimes one that may not exist yet.
fn some_revision(client: &Client, rng: &mut Rng) -> i64 {
    let far = i64::try_from(rng.between(0, 30)).unwrap_or(0);
    match rng.index(10) {
        0..=5 => 0,
        6 | 7 => (client.seen - far).max(client.oldest()),
        _ => client.seen + far / 4,
    }
}

/// An operation on a register. Only single-key operations touch these keys. Clients move to new registers every few
/// seconds, because the search for a linearization can take only a few hundred operations.
fn register_op(client: &mut Client) -> Op {
    let age = now().as_secs() / REGISTER_SECONDS;
    let mut key = registers::PREFIX.to_vec();
    key.extend(format!("{age}/{}", u8::from(client.rng.permille(500))).into_bytes());
    match client.rng.index(5) {
        0 | 1 => Op::put(key, client.unique_word()),
        2 => Op::Delete {
            key,
            end: Vec::new(),
        },
        _ => Op::read(key, Vec::new()),
    }
}

/// A transaction guarded by the last known revision of a key. That is often right and sometimes outdated.
fn guarded_txn(client: &mut Client) -> Op {
    let (guard, put) = (key(client), key(client));
    let mut delete = key(client);
    if delete == put {
        // A transaction must not put and delete the same key.
        delete = b"kother".to_vec();
    }
    let at = changed_at(client, &guard);
    Op::Txn {
        guards: vec![(guard, at)],
        puts: vec![(put, client.value())],
        deletes: vec![delete],
    }
}

/// The last revision that changed a key, as far as the client knows. 0 if the key does not exist.
fn changed_at(client: &Client, key: &[u8]) -> i64 {
    let known = client
        .cluster
        .checkers
        .borrow()
        .revision_history
        .keys(client.seen);
    let at = known.and_then(|keys| keys.get(key).map(|kv| kv.mod_revision));
    at.unwrap_or(0)
}

fn key(client: &mut Client) -> Vec<u8> {
    numbered(client.rng.between(1, client.cluster.world.keys))
}

fn numbered(number: u64) -> Vec<u8> {
    format!("k{number:02}").into_bytes()
}

fn interval(client: &mut Client) -> (Vec<u8>, Vec<u8>) {
    let start = key(client);
    let end = match client.rng.between(0, 9) {
        0..=5 => Vec::new(),
        6..=8 => key(client),
        _ => vec![0],
    };
    (start, end)
}

/// The revision for a compaction.
fn compact_revision(client: &mut Client) -> i64 {
    let most = client.cluster.world.compaction_back_max;
    let back = i64::try_from(client.rng.between(0, most)).unwrap_or(0);
    (client.seen - back).max(client.oldest())
}

/// A revision that the client knows to exist, mostly a recent one.
fn past_revision(client: &mut Client) -> i64 {
    let back = i64::try_from(client.rng.between(0, 50)).unwrap_or(0);
    (client.seen - back).max(client.oldest())
}

/// How long a pair of registers is used.
const REGISTER_SECONDS: u64 = 5;
