//! The reserve: which writes may exceed a quota, and by how much.
//!
//! Recovering from a full store takes some writes. Kubernetes updates an object before it deletes it, and writes
//! `compact_rev_key` before it compacts. Clients that use leader election must also be able to renew their keys.
//!
//! | write | may exceed a quota by |
//! |---|---|
//! | overwrites that do not make any value much larger | the reserve |
//! | an existing `compact_rev_key` under any prefix | twice the reserve |
//! | `compact_rev_key` at the root, or directly under a prefix with a quota | any amount, for a few versions |
//!
//! The last case is unlimited because deletes are never rejected, and their tombstones could use up any reserve.

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp};

use super::charge::live;
use super::quota::Space;
use crate::api::command::Request;
use crate::mvcc::View;

/// The key that Kubernetes API servers use to agree on which one compacts. They write it before each compaction. If the
/// write fails, they do not compact.
const COMPACTION_KEY: &[u8] = b"compact_rev_key";

/// The most uncompacted versions of that key in a full store. Kubernetes needs three, and one for each failed attempt.
const COMPACTION_KEY_VERSIONS_MAX: usize = 64;

/// The most characters of a revision.
const REVISION_DIGITS_MAX: usize = 20;

/// An overwrite may add this many bytes to a value, or an eighth of the value if that is more.
const GROWTH_BYTES: usize = 2048;

/// The reserve of a small quota, in bytes: about a dozen updates of large Kubernetes objects.
const SMALL_RESERVE_BYTES: u64 = 256 << 10;

/// The bytes by which overwrites may exceed a quota: 5%, but at least 256 KiB or a quarter, whichever is less.
fn bytes(quota: u64) -> u64 {
    (quota / 20).max(SMALL_RESERVE_BYTES.min(quota / 4))
}

/// Whether a request that exceeds `quota` is allowed anyway. `after` is the usage in bytes including the request's
/// charge.
pub(super) fn admits(space: &Space<'_>, request: &Request, after: u64, quota: u64) -> bool {
    let is_within = |reserves: u64| after <= quota.saturating_add(reserves * bytes(quota));
    if let Some((key, prefix)) = announced_compaction(space.view, request) {
        let is_known = prefix.is_empty() || space.prefix_sizes.position(prefix).is_some();
        if is_known || is_within(2) && live(space.view, key).is_some() {
            return true;
        }
    }
    is_within(1)
        && match request {
            Request::Put(put) => overwrites(space.view, put),
            Request::Txn(txn) => all_overwrite(space.view, [&txn.success, &txn.failure]),
            _ => false,
        }
}

fn overwrites(view: &View, put: &PutRequest) -> bool {
    let old = live(view, &put.key).map(|record| record.value_len());
    old.is_some_and(|old| put.value.len() <= old + GROWTH_BYTES.max(old / 8))
}

fn all_overwrite(view: &View, branches: [&[RequestOp]; 2]) -> bool {
    let mut operations = branches.into_iter().flatten();
    operations.all(|operation| match &operation.request {
        Some(Op::RequestPut(put)) => overwrites(view, put),
        Some(Op::RequestTxn(nested)) => all_overwrite(view, [&nested.success, &nested.failure]),
        _ => true,
    })
}

/// The key and its prefix, if a request only writes the revision that is about to be compacted, and the key has few
/// versions. There may be a prefix because proxies add one to all keys of a client.
fn announced_compaction<'a>(view: &View, request: &'a Request) -> Option<(&'a [u8], &'a [u8])> {
    let Request::Txn(txn) = request else {
        return None;
    };
    let [
        RequestOp {
            request: Some(Op::RequestPut(put)),
        },
    ] = txn.success.as_slice()
    else {
        return None;
    };
    let prefix = put.key.strip_suffix(COMPACTION_KEY)?;
    let reads = |it: &RequestOp| matches!(it.request, Some(Op::RequestRange(_)));
    let has_many_versions = view.history(&put.key).is_some_and(|history| {
        let mut uncompacted = history.since(view.compact_revision());
        uncompacted.nth(COMPACTION_KEY_VERSIONS_MAX - 1).is_some()
    });
    (is_revision(&put.value) && txn.failure.iter().all(reads) && !has_many_versions)
        .then_some((&put.key, prefix))
}

fn is_revision(value: &[u8]) -> bool {
    (1..=REVISION_DIGITS_MAX).contains(&value.len()) && value.iter().all(u8::is_ascii_digit)
}
