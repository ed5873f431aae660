//! The keys behind locks and elections. Each client creates one key under the name, its lock key, and attaches it to
//! its lease. The oldest key owns the name. When that key is deleted, ownership passes to the next oldest.

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::response_op::Response as Done;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest,
};
use metastore_proto::mvccpb::KeyValue;

use crate::api::error::KvError;
use crate::api::key::prefix_end;
use crate::mvcc::View;
use crate::mvcc::work::Work;

/// The key of one client in the queue for a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockKey {
    /// The prefix of all lock keys on the name.
    pub prefix: Vec<u8>,
    /// The key.
    pub key: Vec<u8>,
    /// The lease of the key.
    pub lease: i64,
    /// The create revision of the key. It decides the position in the queue.
    pub revision: i64,
}

/// The position of a lock key in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueuePosition {
    /// The key is the oldest lock key and owns the name.
    Owner,
    /// The key waits for this one, the next older lock key.
    WaitingFor(Vec<u8>),
    /// The key was deleted, by a client or because its lease expired or was revoked.
    Lost,
}

impl LockKey {
    /// The lock key that the transaction of [`create_key`] has created or found.
    pub fn from_response(name: &[u8], lease: i64, response: &TxnResponse) -> Self {
        let revision = response.header.map_or(0, |header| header.revision);
        Self {
            prefix: prefix(name),
            key: key(name, lease),
            lease,
            revision: found_key(response).map_or(revision, |kv| kv.create_revision),
        }
    }

    /// The position of the lock key in a view. The view must not be older than the response to its creation.
    ///
    /// # Errors
    /// [`KvError::TooManyOperations`] if reading all keys under the name exceeds the limit of `work`.
    pub fn place(&self, view: &View, work: &mut Work) -> Result<QueuePosition, KvError> {
        let own = view.range(&RangeRequest {
            key: self.key.clone(),
            keys_only: true,
            ..RangeRequest::default()
        })?;
        let still = own.kvs.first().map(|kv| kv.create_revision) == Some(self.revision);
        if !still {
            return Ok(QueuePosition::Lost);
        }
        let older = RangeRequest {
            max_create_revision: self.revision - 1,
            keys_only: true,
            ..first_by_creation(&self.prefix, SortOrder::Descend)
        };
        let older = view.select_range(&older, work)?.into_response();
        let before = older.kvs.into_iter().next();
        Ok(before.map_or(QueuePosition::Owner, |kv| QueuePosition::WaitingFor(kv.key)))
    }

    /// Two watches, starting at revision `from`, for the deletion of the next older lock key `before` and of this key.
    pub fn watches(&self, before: &[u8], from: i64) -> [WatchCreateRequest; 2] {
        [before, &self.key].map(|key| WatchCreateRequest {
            key: key.to_vec(),
            start_revision: from,
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        })
    }
}

/// A transaction that creates the lease's lock key for `name`, or reads the key if it already exists.
pub fn create_key(name: &[u8], lease: i64, value: Vec<u8>) -> TxnRequest {
    let key = key(name, lease);
    let get = RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    };
    TxnRequest {
        failure: vec![op(Op::RequestRange(get))],
        ..update_value(&key, 0, lease, value)
    }
}

/// Changes the value of a lock key, if it still has this create revision.
pub fn update_value(key: &[u8], revision: i64, lease: i64, value: Vec<u8>) -> TxnRequest {
    let put = PutRequest {
        key: key.to_vec(),
        value,
        lease,
        ..PutRequest::default()
    };
    TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![op(Op::RequestPut(put))],
        failure: Vec::new(),
    }
}

/// Writes a lock key again if it still has this create revision, and returns the record that it replaces. Without a
/// `value` the key keeps its own.
///
/// A call does this with a key that an earlier call of the same lease has created. If that call was abandoned, the new mod
/// revision keeps its cleanup from deleting the key.
pub fn rewrite_key(key: &[u8], revision: i64, lease: i64, value: Option<Vec<u8>>) -> TxnRequest {
    let put = PutRequest {
        key: key.to_vec(),
        ignore_value: value.is_none(),
        ignore_lease: value.is_none(),
        lease: if value.is_some() { lease } else { 0 },
        value: value.unwrap_or_default(),
        prev_kv: true,
    };
    TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![op(Op::RequestPut(put))],
        failure: Vec::new(),
    }
}

/// The record that a lock key had before the transaction of [`create_key`] or [`rewrite_key`].
pub fn found_key(response: &TxnResponse) -> Option<&KeyValue> {
    let mut responses = response.responses.iter();
    responses.find_map(|done| match done.response.as_ref()? {
        Done::ResponseRange(range) => range.kvs.first(),
        Done::ResponsePut(put) => put.prev_kv.as_ref(),
        _ => None,
    })
}

/// Deletes a lock key, if it still has this create revision.
pub fn delete_key(key: &[u8], revision: i64) -> TxnRequest {
    TxnRequest {
        compare: vec![created_at(key, revision)],
        success: vec![deletion(key)],
        failure: Vec::new(),
    }
}

/// Deletes the lock key of a cancelled call, if it still has this mod revision.
pub fn delete_unchanged_key(key: &[u8], written: i64) -> TxnRequest {
    let unwritten = Compare {
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(written)),
        ..created_at(key, 0)
    };
    TxnRequest {
        compare: vec![unwritten],
        success: vec![deletion(key)],
        failure: Vec::new(),
    }
}

/// Reads the oldest or the newest lock key below a prefix.
pub fn first_by_creation(prefix: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: prefix.to_vec(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// The prefix of all lock keys on a name.
pub fn prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// The lock key of a lease for a name.
pub fn key(name: &[u8], lease: i64) -> Vec<u8> {
    [&prefix(name)[..], hexadecimal(lease).as_bytes()].concat()
}

/// The name of the lock or election, if `key` is a lock key of `lease`.
pub fn name_of(key: &[u8], lease: i64) -> Option<&[u8]> {
    key.strip_suffix(hexadecimal(lease).as_bytes())?
        .strip_suffix(b"/")
}

/// Lower case without padding. Negative numbers have a sign.
fn hexadecimal(lease: i64) -> String {
    let sign = if lease < 0 { "-" } else { "" };
    format!("{sign}{:x}", lease.unsigned_abs())
}

fn created_at(key: &[u8], revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.to_vec(),
        range_end: Vec::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

fn deletion(key: &[u8]) -> RequestOp {
    op(Op::RequestDeleteRange(DeleteRangeRequest {
        key: key.to_vec(),
        ..DeleteRangeRequest::default()
    }))
}

fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::LeaseGrantRequest;

    use super::*;
    use crate::mvcc::{Changes, Store};

    #[test]
    fn a_lock_key_is_the_name_and_the_lease_in_hexadecimal() {
        assert_eq!(key(b"name", 0x3269_57F0), b"name/326957f0");
        assert_eq!(key(b"name", -255), b"name/-ff");
        assert_eq!(hexadecimal(i64::MIN), "-8000000000000000");
    }

    #[test]
    fn the_range_of_lock_keys_ends_before_other_names() {
        let (prefix, end) = (prefix(b"a"), prefix_end(&prefix(b"a")));
        assert!(prefix.as_slice() <= b"a/ffff".as_slice() && b"a/ffff".as_slice() < end.as_slice());
        assert!(end.as_slice() <= b"a0/1".as_slice());
    }

    #[test]
    fn a_lock_key_renewed_by_another_call_is_not_retracted() {
        let mut store = Store::new();
        store
            .grant_lease(1, &LeaseGrantRequest { id: 7, ttl: 60 })
            .expect("a lease");
        let mut txn = |request: &TxnRequest| {
            let response = store
                .txn(request, &mut Changes::new())
                .expect("a valid transaction");
            let revision = response.header.as_ref().map_or(0, |it| it.revision);
            let left = store
                .view()
                .range(&first_by_creation(b"n/", SortOrder::Ascend));
            let left = left.expect("the newest").kvs.pop();
            (response.succeeded, revision, left)
        };
        let (made, created, _) = txn(&create_key(b"n", 7, b"v".to_vec()));
        assert!(made);
        // The same lease campaigns for the name again and finds its lock key.
        let (made, _, left) = txn(&create_key(b"n", 7, Vec::new()));
        let found = left.expect("a lock key");
        assert_eq!((made, found.create_revision), (false, created));
        let (still, written, left) = txn(&rewrite_key(&found.key, created, 7, None));
        let renewed = left.expect("a lock key");
        assert!(still && written > created);
        assert_eq!(
            (renewed.create_revision, renewed.lease, &renewed.value[..]),
            (created, 7, &b"v"[..])
        );
        let (late, _, left) = txn(&delete_unchanged_key(&found.key, created));
        assert!(!late && left.is_some());
        let (deleted, _, left) = txn(&delete_unchanged_key(&found.key, written));
        assert!(deleted && left.is_none());
        assert!(!txn(&rewrite_key(&found.key, created, 7, None)).0);
    }

    #[test]
    fn lock_keys_are_ordered_by_create_revision() {
        let mut store = Store::new();
        let mut put = |key: &[u8]| {
            let request = PutRequest {
                key: key.to_vec(),
                ..PutRequest::default()
            };
            let put = store.put(&request, &mut Changes::new());
            put.expect("a valid put");
            store.view()
        };
        let lock_key = |lease, revision| LockKey {
            prefix: prefix(b"n"),
            key: key(b"n", lease),
            lease,
            revision,
        };
        let before = put(b"n/2");
        let after = put(b"n/1");
        assert_eq!(
            lock_key(2, 2).place(&before, &mut Work::unbounded()),
            Ok(QueuePosition::Owner)
        );
        assert_eq!(
            lock_key(1, 3).place(&after, &mut Work::unbounded()),
            Ok(QueuePosition::WaitingFor(b"n/2".to_vec()))
        );
        assert_eq!(
            lock_key(2, 2).place(&after, &mut Work::unbounded()),
            Ok(QueuePosition::Owner)
        );
        assert_eq!(
            lock_key(3, 4).place(&after, &mut Work::unbounded()),
            Ok(QueuePosition::Lost)
        );
        assert_eq!(
            lock_key(1, 2).place(&after, &mut Work::unbounded()),
            Ok(QueuePosition::Lost)
        );
    }
}
