//! Quota: how much a request may add to the store, and whether there is space for it.
//!
//! There are two limits. The backend quota of this member limits the size of the records. The memory quota limits
//! everything that the state needs in memory. Each member publishes its own memory quota when it starts, and the
//! smallest one applies to all. A member that cannot hold the state could not even restart.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{AlarmType, PutRequest, RequestOp, TxnRequest};

use crate::api::command::Request;
use crate::api::key::KeyRange;
use crate::mvcc::{Record, View};
use crate::state::published::Published;

/// The memory that a member has for the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryQuota {
    /// The member id.
    pub member: u64,
    /// Bytes. Never 0.
    pub bytes: u64,
}

/// The limit that rejects a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaError {
    /// The store has reached the backend quota.
    Quota,
    /// The state would not fit into the memory of this member.
    Memory(MemoryQuota),
    /// An operator has raised a NOSPACE alarm.
    Alarm,
}

/// Charged for a put in addition to its key and value, in bytes.
const PUT_OVERHEAD_BYTES: u64 = 256;

/// Charged for granting a lease, in bytes.
const GRANT_BYTES: u64 = 64;

/// The key that Kubernetes API servers use to agree on which one compacts. They write it before each compaction. If the
/// write fails, they do not compact.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The write before a compaction may use this many times the quota. Deletes are never rejected, and their tombstones
/// can double the size of a full store until it is compacted.
pub(super) const QUOTAS_FOR_COMPACTION: u64 = 2;

/// Small overwrites may exceed a quota by this part of it, so that leaders of clients can still renew their keys.
const RESERVE_DIVISOR: u64 = 20;
/// The largest charge of such a request, in bytes.
const SMALL_BYTES_MAX: u64 = 2048;

/// The bytes that a request may add to the store. 0 if it adds nothing; such requests are never rejected.
pub fn charge(request: &Request) -> u64 {
    match request {
        Request::Put(put) => charge_put(put),
        Request::Txn(txn) => charge_txn(txn),
        Request::LeaseGrant(_) => GRANT_BYTES,
        Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::Publish(_)
        | Request::NewHistory(_)
        | Request::Auth(_)
        | Request::Login(_)
        | Request::Alarm(_)
        | Request::Quotas(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(_)
        | Request::LeaseRemaining(_) => 0,
    }
}

/// Checks whether there is space for a request in the published state.
///
/// `quota_bytes` is the backend quota of this member, `None` for no limit. `pending_bytes` is the charge of other
/// requests that are not finished. It counts only against the memory quota, because those requests already use memory.
///
/// # Errors
/// The limit that the request would exceed.
pub fn check(
    published: &Published,
    request: &Request,
    quota_bytes: Option<u64>,
    pending_bytes: u64,
) -> Result<(), QuotaError> {
    let charge = charge(request);
    if charge == 0 {
        return Ok(());
    }
    let mut alarms = published
        .alarms()
        .filter(|it| it.kind() == AlarmType::Nospace)
        .peekable();
    let is_alarmed = alarms.peek().is_some();
    if alarms.any(|it| it.until_bytes.is_none()) {
        return Err(QuotaError::Alarm);
    }
    let fits = |bytes: u64, quota: u64| {
        let after = bytes.saturating_add(charge);
        after < quota && !(is_alarmed && is_near(bytes, quota))
            || after < quota.saturating_add(quota / RESERVE_DIVISOR)
                && charge <= SMALL_BYTES_MAX
                && only_overwrites(&published.view, request)
            || after < quota.saturating_mul(QUOTAS_FOR_COMPACTION) && announces_compaction(request)
    };
    if quota_bytes.is_some_and(|quota| !fits(published.bytes_in_use, quota)) {
        return Err(QuotaError::Quota);
    }
    let taken = published.memory_bytes.saturating_add(pending_bytes);
    match published.memory_quota {
        Some(quota) if !fits(taken, quota.bytes) => Err(QuotaError::Memory(quota)),
        _ => Ok(()),
    }
}

/// The first limit that is at least 90% used.
pub fn nearly_full(published: &Published, quota_bytes: Option<u64>) -> Option<QuotaError> {
    if quota_bytes.is_some_and(|quota| is_near(published.bytes_in_use, quota)) {
        return Some(QuotaError::Quota);
    }
    let least = published.memory_quota?;
    is_near(published.memory_bytes, least.bytes).then_some(QuotaError::Memory(least))
}

fn is_near(bytes: u64, quota: u64) -> bool {
    bytes >= quota - quota / 10
}

/// The prefix under which reports count a key. It ends at the second slash after the first byte, like
/// `/registry/pods/`, or else at the first.
pub fn reported_prefix(key: &[u8]) -> &[u8] {
    let end = (1..key.len()).filter(|at| key[*at] == b'/').take(2).last();
    &key[..end.map_or(0, |at| at + 1)]
}

/// The [`reported_prefix`]es with the most bytes, history included, largest first. It reads the whole store.
pub fn largest_prefixes(view: &View, count: usize) -> Vec<(u64, &[u8])> {
    let mut sizes = BTreeMap::<&[u8], u64>::new();
    for history in view.histories(KeyRange::ALL) {
        *sizes.entry(reported_prefix(history.key())).or_default() +=
            history.iter().map(Record::size).sum::<u64>();
    }
    let mut sizes: Vec<_> = sizes
        .into_iter()
        .map(|(prefix, bytes)| (bytes, prefix))
        .collect();
    sizes.sort_unstable();
    sizes.into_iter().rev().take(count).collect()
}

/// Whether all keys that a request may put exist.
fn only_overwrites(view: &View, request: &Request) -> bool {
    let exists = |put: &PutRequest| {
        view.keyspace
            .get(&put.key)
            .is_some_and(|it| !it.newest().is_tombstone())
    };
    match request {
        Request::Put(put) => exists(put),
        Request::Txn(txn) => txn
            .success
            .iter()
            .chain(&txn.failure)
            .all(|op| match &op.request {
                Some(Op::RequestPut(put)) => exists(put),
                other => !matches!(other, Some(Op::RequestTxn(_))),
            }),
        _ => false,
    }
}

/// The value of `bytes_in_use` at which the memory is full, if new data is like the existing data.
pub fn size_max(published: &Published) -> u64 {
    published.memory_quota.map_or(u64::MAX, |quota| {
        let room = quota.bytes.saturating_sub(published.memory_bytes);
        published.bytes_in_use.saturating_add(room)
    })
}

/// Whether a request writes only the revision that is about to be compacted. The key may have a prefix, because some
/// clients get a prefix for all their keys.
pub(super) fn announces_compaction(request: &Request) -> bool {
    let Request::Txn(txn) = request else {
        return false;
    };
    let announces = |op: &RequestOp| match &op.request {
        Some(Op::RequestPut(put)) => {
            put.key.ends_with(COMPACTION_KEY)
                && std::str::from_utf8(&put.value).is_ok_and(is_revision)
        }
        Some(Op::RequestRange(_)) => true,
        _ => false,
    };
    txn.success.iter().chain(&txn.failure).all(announces)
}

fn is_revision(text: &str) -> bool {
    text.parse::<i64>().is_ok()
}

pub(super) fn charge_put(put: &PutRequest) -> u64 {
    PUT_OVERHEAD_BYTES + (put.key.len() + put.value.len()) as u64
}

/// The charge of the more expensive branch.
fn charge_txn(txn: &TxnRequest) -> u64 {
    let branch = |ops: &[RequestOp]| -> u64 {
        ops.iter()
            .map(|op| match &op.request {
                Some(Op::RequestPut(put)) => charge_put(put),
                Some(Op::RequestTxn(nested)) => charge_txn(nested),
                _ => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

    use super::*;
    use crate::mvcc::Store;

    fn op(request: Op) -> RequestOp {
        RequestOp {
            request: Some(request),
        }
    }

    fn put_to(key: &[u8], value: &[u8]) -> RequestOp {
        op(Op::RequestPut(PutRequest {
            key: key.to_vec(),
            value: value.to_vec(),
            ..PutRequest::default()
        }))
    }

    fn put(value: usize) -> RequestOp {
        put_to(b"a", &vec![0; value])
    }

    fn published(bytes_in_use: u64, memory_bytes: u64, least: Option<u64>) -> Published {
        Published {
            memory_bytes,
            memory_quota: least.map(|bytes| MemoryQuota { member: 7, bytes }),
            ..Published::at_start(Store::new().view(), bytes_in_use)
        }
    }

    #[test]
    fn a_transaction_is_charged_for_its_more_expensive_branch() {
        let nested = op(Op::RequestTxn(TxnRequest {
            success: vec![put(10)],
            ..TxnRequest::default()
        }));
        let txn = TxnRequest {
            success: vec![put(1)],
            failure: vec![
                put(100),
                nested,
                op(Op::RequestRange(RangeRequest::default())),
            ],
            ..TxnRequest::default()
        };
        assert_eq!(charge_txn(&txn), (256 + 1 + 100) + (256 + 1 + 10));
    }

    #[test]
    fn requests_that_add_nothing_are_never_rejected() {
        let delete = Request::DeleteRange(DeleteRangeRequest::default());
        let full = published(u64::MAX, u64::MAX, Some(1));
        assert_eq!(check(&full, &delete, Some(1), u64::MAX), Ok(()));
        let put = |value: usize| {
            Request::Put(PutRequest {
                value: vec![0; value],
                ..PutRequest::default()
            })
        };
        let quota = |in_use, request| check(&published(in_use, 0, None), &request, Some(1000), 0);
        assert_eq!(quota(99, put(900 - 256)), Ok(()));
        assert_eq!(quota(100, put(900 - 256)), Err(QuotaError::Quota));
        assert_eq!(quota(u64::MAX, put(0)), Err(QuotaError::Quota));
        assert_eq!(
            check(&full, &put(0), None, 0),
            Err(QuotaError::Memory(MemoryQuota {
                member: 7,
                bytes: 1
            }))
        );
    }

    #[test]
    fn pending_bytes_count_only_against_the_memory_quota() {
        let state = published(0, 100, Some(1000));
        let put = Request::Put(PutRequest::default());
        for (pending_bytes, fits) in [(0, true), (643, true), (644, false), (u64::MAX, false)] {
            let found = check(&state, &put, Some(500), pending_bytes);
            assert_eq!(found.is_ok(), fits, "{pending_bytes}: {found:?}");
        }
    }

    #[test]
    fn the_write_before_a_compaction_is_accepted_by_a_full_store() {
        let announce = |key: &[u8], value: &[u8]| {
            Request::Txn(TxnRequest {
                success: vec![put_to(key, value)],
                failure: vec![op(Op::RequestRange(RangeRequest::default()))],
                ..TxnRequest::default()
            })
        };
        let full = published(8000, 8000, Some(8000));
        for (request, is_accepted) in [
            (announce(b"compact_rev_key", b"0"), true),
            (announce(b"/tenant/compact_rev_key", b"123456789"), true),
            (announce(b"compact_rev_key", &[b'1'; 400]), false),
            (announce(b"compact_rev_key", b"a value"), false),
            (announce(b"another", b"0"), false),
            (Request::Put(PutRequest::default()), false),
        ] {
            assert_eq!(check(&full, &request, Some(8000), 0).is_ok(), is_accepted);
            assert_eq!(check(&full, &request, None, 0).is_ok(), is_accepted);
        }
        // The exception is limited too.
        let request = announce(b"compact_rev_key", b"1");
        assert_eq!(
            check(&published(16_000, 0, None), &request, Some(8000), 0),
            Err(QuotaError::Quota)
        );
    }
}
