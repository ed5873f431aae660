//! The requests of clients, and a model of the store that says what each must do, on a plain map.

use std::ops::Bound;
use std::rc::Rc;

use im::OrdMap;
use metastore_core::api::key::KeyRange;
use metastore_core::api::membership::MembershipChange;
use metastore_core::state::concurrency;
use metastore_proto::mvccpb::KeyValue;

mod display;
mod range_query;
mod read_txn;
mod requests;
mod responses;

pub use range_query::{RangeQuery, RangeResult};
pub use read_txn::ReadTxn;

/// A key.
pub type Key = Rc<[u8]>;

/// All keys at one revision. Copies are cheap.
pub type Keys = OrdMap<Key, Rc<KeyValue>>;

/// What one revision did to one key: its new record, or none if it was deleted.
pub type KeyChange = (Key, Option<Rc<KeyValue>>);

/// A key and a range end, as in etcd's requests. An empty range end means the one key.
pub type Interval = (Vec<u8>, Vec<u8>);

/// The range end that stands for all keys from the first on.
pub const OPEN: &[u8] = &[0];

/// One request of a client.
#[derive(Debug, Clone, PartialEq)]
pub enum Op {
    /// Puts a value that no other request writes.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Vec<u8>,
        /// The lease of the key. 0 for none.
        lease: i64,
    },
    /// Deletes a range.
    Delete {
        /// The first key.
        key: Vec<u8>,
        /// The range end.
        end: Vec<u8>,
    },
    /// If all guards hold, puts some keys and deletes others. Otherwise reads the first guarded key.
    Txn {
        /// Keys with their expected mod revisions. 0 for a key that must not exist.
        guards: Vec<(Vec<u8>, i64)>,
        /// Keys with their new values.
        puts: Vec<(Vec<u8>, Vec<u8>)>,
        /// Keys to delete.
        deletes: Vec<Vec<u8>>,
    },
    /// Reads a range.
    Read {
        /// The first key.
        key: Vec<u8>,
        /// The range end.
        end: Vec<u8>,
        /// The revision to read at. 0 for the newest.
        revision: i64,
        /// Whether the member may answer from its own state.
        serializable: bool,
    },
    /// Compacts up to a revision.
    Compact {
        /// The revision.
        revision: i64,
        /// Whether the response waits until the records are removed.
        physical: bool,
    },
    /// Reads a range at a past revision and puts a key, in one transaction without guards.
    ReadAndPut {
        /// The first key to read.
        key: Vec<u8>,
        /// The range end.
        end: Vec<u8>,
        /// The revision to read at.
        revision: i64,
        /// The key to put.
        to: Vec<u8>,
        /// The value.
        value: Vec<u8>,
    },
    /// Puts a key and deletes it with all keys after it, in one transaction. The key changes twice in that revision.
    PutAndDelete {
        /// The key.
        key: Vec<u8>,
        /// The value that it has in between.
        value: Vec<u8>,
    },
    /// Puts a key and reads from it on, in one transaction. The read sees the new value.
    PutAndRead {
        /// The key.
        key: Vec<u8>,
        /// The range end of the read.
        end: Vec<u8>,
        /// The value to put.
        value: Vec<u8>,
    },
    /// Reads two ranges in a read-only transaction.
    ReadTxn(ReadTxn),
    /// Reads a range with filters, order and limit.
    Range(RangeQuery),
    /// Creates the client's key in the queue of a lock, unless it exists.
    Campaign {
        /// The name of the lock.
        name: Vec<u8>,
        /// The lease.
        lease: i64,
        /// The value of the key.
        value: Vec<u8>,
    },
    /// Deletes the client's key of a lock, if it is still the one that it created.
    Resign {
        /// The key.
        claim: Vec<u8>,
        /// The create revision of the client's key.
        revision: i64,
    },
    /// Puts a key if the client's key of a lock still exists.
    PutAsOwner {
        /// The client's key.
        claim: Vec<u8>,
        /// The create revision of the client's key.
        revision: i64,
        /// The key to put.
        key: Vec<u8>,
        /// The value.
        value: Vec<u8>,
    },
    /// Grants a lease.
    Grant {
        /// Its id, not 0.
        id: i64,
        /// The requested TTL.
        ttl_seconds: i64,
    },
    /// Revokes a lease.
    Revoke {
        /// Its id.
        id: i64,
    },
    /// Renews a lease.
    Renew {
        /// Its id.
        id: i64,
    },
    /// Requests the status of a lease.
    TimeToLive {
        /// Its id.
        id: i64,
        /// Whether its keys are requested, too.
        keys: bool,
    },
    /// Lists the leases that the member knows.
    Leases,
    /// A member publishes its attributes, as each does when it starts.
    Publish {
        /// Its id.
        id: u64,
    },
    /// Changes the membership.
    Change(MembershipChange),
    /// Lists the members.
    List {
        /// Whether the member may answer from its own state.
        serializable: bool,
    },
    /// Transfers leadership.
    Transfer {
        /// The new leader.
        to: u64,
    },
}

/// The effect of a write.
#[derive(Debug, Default, PartialEq)]
pub struct Effect {
    /// The changes in order.
    pub changes: Vec<KeyChange>,
    /// The number of deleted keys in the response.
    pub deleted: i64,
    /// Whether the guards of a transaction held.
    pub succeeded: bool,
}

impl Op {
    /// A put without a lease.
    pub fn put(key: Vec<u8>, value: Vec<u8>) -> Self {
        Op::Put {
            key,
            value,
            lease: 0,
        }
    }

    /// A linearizable read of the newest revision.
    pub fn read(key: Vec<u8>, end: Vec<u8>) -> Self {
        Op::Read {
            key,
            end,
            revision: 0,
            serializable: false,
        }
    }

    /// The revision to read at. 0 for the newest, and for requests that read nothing.
    pub fn reads_at(&self) -> i64 {
        match self {
            Op::Read { revision, .. } | Op::ReadAndPut { revision, .. } => *revision,
            Op::ReadTxn(read_txn) => read_txn.revision,
            Op::Range(range_query) => range_query.revision,
            _ => 0,
        }
    }

    /// The bytes that the request counts against the quota. 0 if it needs no space.
    pub fn quota_cost(&self) -> u64 {
        let put = |key: &[u8], value: &[u8]| PUT_BYTES + (key.len() + value.len()) as u64;
        match self {
            Op::Put { key, value, .. }
            | Op::ReadAndPut { to: key, value, .. }
            | Op::PutAndDelete { key, value }
            | Op::PutAndRead { key, value, .. }
            | Op::PutAsOwner { key, value, .. } => put(key, value),
            Op::Campaign { name, lease, value } => put(&concurrency::key(name, *lease), value),
            Op::Txn { puts, .. } => puts.iter().map(|(key, value)| put(key, value)).sum(),
            Op::Grant { .. } => GRANT_BYTES,
            _ => 0,
        }
    }

    /// Whether the member may answer from its own state.
    pub fn is_serializable(&self) -> bool {
        match self {
            Op::Read { serializable, .. } | Op::List { serializable } => *serializable,
            Op::ReadTxn(read_txn) => read_txn.is_serializable(),
            Op::Range(range_query) => range_query.serializable,
            _ => false,
        }
    }

    /// The effect on these keys if the request makes the revision after theirs.
    pub fn effect(&self, keys: &Keys, revision: i64) -> Effect {
        match self {
            Op::Read { .. }
            | Op::Range(_)
            | Op::Compact { .. }
            | Op::Grant { .. }
            | Op::Renew { .. }
            | Op::TimeToLive { .. }
            | Op::Leases
            | Op::Publish { .. }
            | Op::Change(_)
            | Op::List { .. }
            | Op::Transfer { .. } => Effect::default(),
            Op::ReadTxn(read_txn) => Effect {
                succeeded: hold(&read_txn.guards, keys),
                ..Effect::default()
            },
            Op::Put { key, value, lease } => Effect {
                changes: vec![put(keys, key, value, *lease, revision)],
                ..Effect::default()
            },
            Op::Delete { key, end } => {
                let deleted_keys = within(keys, key, end).map(|(key, _)| key);
                removal(deleted_keys.cloned().collect())
            }
            Op::Revoke { id } => {
                let deleted_keys = keys.iter().filter(|(_, kv)| kv.lease == *id);
                removal(deleted_keys.map(|(key, _)| Rc::clone(key)).collect())
            }
            Op::ReadAndPut { to, value, .. } => {
                changes_if(true, || vec![put(keys, to, value, 0, revision)])
            }
            Op::PutAndDelete { key, value } => {
                let mut changes = vec![put(keys, key, value, 0, revision)];
                let behind = within(keys, key, OPEN).map(|(key, _)| Rc::clone(key));
                let behind = behind.filter(|it| **it != **key);
                let gone = removal([Rc::from(&key[..])].into_iter().chain(behind).collect());
                changes.extend(gone.changes);
                Effect {
                    changes,
                    deleted: gone.deleted,
                    succeeded: true,
                }
            }
            Op::PutAndRead { key, value, .. } => {
                changes_if(true, || vec![put(keys, key, value, 0, revision)])
            }
            Op::Campaign { .. } | Op::Resign { .. } | Op::PutAsOwner { .. } => {
                self.effect_on_claims(keys, revision)
            }
            Op::Txn {
                guards,
                puts,
                deletes,
            } => {
                if !hold(guards, keys) {
                    return Effect::default();
                }
                txn_effect(keys, puts, deletes, revision)
            }
        }
    }

    /// The effect of requests for locks.
    fn effect_on_claims(&self, keys: &Keys, revision: i64) -> Effect {
        match self {
            Op::Campaign { name, lease, value } => {
                let key = concurrency::key(name, *lease);
                changes_if(created(keys, &key) == 0, || {
                    vec![put(keys, &key, value, *lease, revision)]
                })
            }
            Op::Resign {
                claim,
                revision: made,
            } => {
                if created(keys, claim) != *made {
                    return Effect::default();
                }
                Effect {
                    succeeded: true,
                    ..removal(vec![Rc::from(&claim[..])])
                }
            }
            Op::PutAsOwner {
                claim,
                revision: made,
                key,
                value,
            } => changes_if(created(keys, claim) == *made, || {
                vec![put(keys, key, value, 0, revision)]
            }),
            _ => unreachable!("only requests for locks come here"),
        }
    }

    /// The value that only this request writes.
    pub fn own_value(&self) -> Option<&[u8]> {
        match self {
            Op::Put { value, .. }
            | Op::ReadAndPut { value, .. }
            | Op::PutAndDelete { value, .. }
            | Op::PutAndRead { value, .. }
            | Op::Campaign { value, .. }
            | Op::PutAsOwner { value, .. } => Some(value),
            Op::Txn { puts, .. } => puts.first().map(|(_, value)| value.as_slice()),
            _ => None,
        }
    }
}

/// The keys after these changes.
///
/// # Errors
/// If a change is impossible, because its record does not follow from the one before.
pub fn fold(keys: &Keys, changes: &[KeyChange], revision: i64) -> Result<Keys, String> {
    let mut after = keys.clone();
    for (key, change) in changes {
        match change {
            Some(record) => {
                let (_, expected) = put(&after, key, &record.value, record.lease, revision);
                if expected.as_ref() != Some(record) {
                    return Err(format!("{record:?} should be {expected:?}"));
                }
                after.insert(Rc::clone(key), Rc::clone(record));
            }
            None if after.remove(key).is_none() => {
                return Err(format!(
                    "{} is deleted and was not there",
                    key.escape_ascii()
                ));
            }
            None => {}
        }
    }
    Ok(after)
}

/// The records of a range, in order.
pub fn read(keys: &Keys, key: &[u8], end: &[u8]) -> Vec<Rc<KeyValue>> {
    within(keys, key, end)
        .map(|(_, kv)| Rc::clone(kv))
        .collect()
}

fn within<'a>(
    keys: &'a Keys,
    key: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a Key, &'a Rc<KeyValue>)> {
    let range = KeyRange::new(key, end);
    at_or_after(keys, key).take_while(move |(key, _)| range.contains(key))
}

/// The records from a key on, in order.
pub fn at_or_after<'a>(
    keys: &'a Keys,
    key: &'a [u8],
) -> impl Iterator<Item = (&'a Key, &'a Rc<KeyValue>)> {
    keys.range::<_, [u8]>((Bound::Included(key), Bound::Unbounded))
}

/// The create revision of a key. 0 if it does not exist.
fn created(keys: &Keys, key: &[u8]) -> i64 {
    keys.get(key).map_or(0, |kv| kv.create_revision)
}

/// Whether the mod revisions of keys are these. 0 for a key that must not exist.
fn hold(guards: &[(Vec<u8>, i64)], keys: &Keys) -> bool {
    guards
        .iter()
        .all(|(key, at)| keys.get(key.as_slice()).map_or(0, |kv| kv.mod_revision) == *at)
}

fn changes_if(holds: bool, changes: impl FnOnce() -> Vec<KeyChange>) -> Effect {
    Effect {
        changes: if holds { changes() } else { Vec::new() },
        deleted: 0,
        succeeded: holds,
    }
}

/// The effect of a transaction whose guards hold.
fn txn_effect(
    keys: &Keys,
    puts: &[(Vec<u8>, Vec<u8>)],
    deletes: &[Vec<u8>],
    revision: i64,
) -> Effect {
    let changes = puts.iter();
    let changes = changes.map(|(key, value)| put(keys, key, value, 0, revision));
    let mut changes: Vec<KeyChange> = changes.collect();
    let deleted_keys = deletes
        .iter()
        .filter(|key| keys.contains_key(key.as_slice()));
    let gone: Vec<KeyChange> = deleted_keys.map(|key| (Rc::from(&key[..]), None)).collect();
    let deleted = gone.len() as i64;
    changes.extend(gone);
    Effect {
        deleted,
        changes,
        succeeded: true,
    }
}

fn removal(deleted_keys: Vec<Key>) -> Effect {
    Effect {
        deleted: deleted_keys.len() as i64,
        changes: deleted_keys.into_iter().map(|key| (key, None)).collect(),
        succeeded: false,
    }
}

fn put(keys: &Keys, key: &[u8], value: &[u8], lease: i64, revision: i64) -> KeyChange {
    let before = keys.get(key);
    let record = KeyValue {
        key: key.to_vec(),
        value: value.to_vec(),
        create_revision: before.map_or(revision, |kv| kv.create_revision),
        mod_revision: revision,
        version: before.map_or(1, |kv| kv.version + 1),
        lease,
    };
    (Rc::from(key), Some(Rc::new(record)))
}

/// The bytes that count against the quota for a put beside its key and value, and for a grant.
const PUT_BYTES: u64 = 256;
const GRANT_BYTES: u64 = 64;
