//! The requests that clients send, and their expected effects according to the reference model.

use std::rc::Rc;

use metastore_core::api::membership::MembershipChange;
use metastore_core::state::concurrency;
use metastore_model::record_after_put;

mod display;
mod expected;
mod range_query;
mod read_txn;
mod requests;

pub(crate) use display::changes_in_words;
pub use metastore_model::{Key, KeyChange, Keys, RangeResult, at_or_after};
pub use range_query::RangeQuery;
pub use read_txn::ReadTxn;

/// A key and a range end, as in etcd's requests. An empty range end selects only the key.
pub type Interval = (Vec<u8>, Vec<u8>);

/// The range end that selects all keys from the start key onwards.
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
    /// A transaction. If all guards (etcd's compares) hold, it puts some keys and deletes others. Otherwise it reads
    /// the first guarded key.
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
    /// Puts a key, then deletes it and all keys after it, in one transaction. The key changes twice in that revision.
    PutAndDelete {
        /// The key.
        key: Vec<u8>,
        /// The value that it has in between.
        value: Vec<u8>,
    },
    /// Puts a key, then reads a range that starts at it, in one transaction. The read sees the new value.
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
    /// Creates the client's key in the queue of a lock. If the key exists, the member writes the value in a second entry.
    Campaign {
        /// The id of the call, by which the client ends it.
        call: u64,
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
    },
    /// Lists the leases that the member knows.
    Leases,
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

    /// The revision to read at. Returns 0 for the newest revision, and for requests that read nothing.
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
            Op::Campaign {
                name, lease, value, ..
            } => put(&concurrency::key(name, *lease), value),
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

/// Applies the changes of `revision` to `keys`, and returns the resulting keys.
///
/// # Errors
/// Fails if a record does not follow from the previous record of its key.
pub fn fold(keys: &Keys, changes: &[KeyChange], revision: i64) -> Result<Keys, String> {
    let mut after = keys.clone();
    for (key, change) in changes {
        match change {
            Some(record) => {
                let expected = record_after_put(&after, key, &record.value, record.lease, revision);
                if expected != **record {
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

/// The bytes that count against the quota for a put beside its key and value, and for a grant.
const PUT_BYTES: u64 = 256;
const GRANT_BYTES: u64 = 64;
