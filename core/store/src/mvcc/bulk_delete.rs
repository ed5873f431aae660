//! Bulk delete: deletes many keys in one revision, but in small steps. The steps work on a private copy of the store,
//! which replaces the original when the delete is complete.

use metastore_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, LeaseRevokeResponse};
use metastore_proto::mvccpb::KeyValue;

use super::{Record, Store, header, range};
use crate::api::key::{Key, KeyRange, Keys};

/// A delete in progress. Nothing else may change the store until [`Store::finish_delete`].
pub(crate) struct BulkDelete {
    /// The store after the delete.
    store: Store,
    target: DeleteTarget,
    /// The key to continue at. `None` when nothing is left to delete.
    next: Option<Key>,
    tombstones: Vec<Record>,
    prev_kvs: Vec<KeyValue>,
}

/// The keys to delete.
enum DeleteTarget {
    Range(DeleteRangeRequest),
    /// All keys attached to a lease.
    Lease(i64, Keys),
}

impl Store {
    /// Starts deleting a range, if that deletes more than `keys_max` keys. Previous values are kept only if
    /// `with_response`.
    pub(crate) fn begin_delete_range(
        &self,
        request: &DeleteRangeRequest,
        with_response: bool,
        keys_max: usize,
    ) -> Option<BulkDelete> {
        let range = KeyRange::new(&request.key, &request.range_end);
        if matches!(range, KeyRange::One(_)) {
            return None;
        }
        let mut keys = 0;
        let mut runs = self.view.keyspace.runs(range);
        let is_large = runs.any(|run| {
            keys += run.live_at(i64::MAX);
            keys > keys_max
        });
        is_large.then(|| {
            let request = DeleteRangeRequest {
                prev_kv: request.prev_kv && with_response,
                ..request.clone()
            };
            let first = Key::from(request.key.as_slice());
            self.begin_delete(DeleteTarget::Range(request), Some(first))
        })
    }

    /// Starts revoking a lease, if more than `keys_max` keys are attached to it.
    pub(crate) fn begin_revoke(&self, id: i64, keys_max: usize) -> Option<BulkDelete> {
        let lease = self.leases.get(id)?;
        if lease.keys.len() <= keys_max {
            return None;
        }
        let first = lease.keys.next(&Key::from(&[][..])).cloned();
        let mut delete = self.begin_delete(DeleteTarget::Lease(id, lease.keys.clone()), first);
        let removed = delete.store.leases.remove(id);
        assert!(removed.is_ok(), "the lease was just found");
        Some(delete)
    }

    fn begin_delete(&self, target: DeleteTarget, next: Option<Key>) -> BulkDelete {
        BulkDelete {
            store: self.fork(),
            target,
            next,
            tombstones: Vec::new(),
            prev_kvs: Vec::new(),
        }
    }

    /// Commits a finished delete (see [`BulkDelete::is_done`]) as one revision.
    pub(crate) fn finish_delete(&mut self, delete: BulkDelete) -> BulkDeleteResponse {
        assert!(delete.is_done(), "an unfinished delete is not committed");
        assert!(
            self.view.revision == delete.store.view.revision
                && self.view.compact_revision == delete.store.view.compact_revision,
            "nothing else changes the store during a delete"
        );
        let deleted = range::key_count(delete.tombstones.len());
        let before = std::mem::replace(self, delete.store);
        let fork = std::mem::replace(&mut self.usage, before.usage);
        self.usage.join(fork);
        // A checkpoint may have ended during the delete.
        (self.view.files, self.view.moves) = (before.view.files, before.view.moves);
        self.view.released_bytes = before.view.released_bytes;
        (self.residency, self.eviction) = (before.residency, before.eviction);
        self.view.log.push(delete.tombstones);
        self.view.revision += 1;
        let header = header(self.view.revision);
        match delete.target {
            DeleteTarget::Range(_) => BulkDeleteResponse::Range(DeleteRangeResponse {
                header,
                deleted,
                prev_kvs: delete.prev_kvs,
            }),
            DeleteTarget::Lease(..) => BulkDeleteResponse::Lease(LeaseRevokeResponse { header }),
        }
    }
}

/// The response to a finished delete.
pub(crate) enum BulkDeleteResponse {
    Range(DeleteRangeResponse),
    Lease(LeaseRevokeResponse),
}

impl BulkDelete {
    pub(crate) fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// Deletes about `keys_max` more keys and returns their tombstones.
    pub(crate) fn delete_some(&mut self, keys_max: usize) -> &[Record] {
        let first = self.tombstones.len();
        let mut leaves = 0;
        // Reading a leaf takes time too, even if none of its keys is deleted.
        while self.tombstones.len() + leaves < first + keys_max.max(1)
            && let Some(from) = self.next.take()
        {
            self.next = self.delete_in_leaf(&from);
            leaves += 1;
        }
        &self.tombstones[first..]
    }

    /// Deletes the matching keys of one leaf and returns the key to continue at.
    fn delete_in_leaf(&mut self, from: &Key) -> Option<Key> {
        let Store {
            view,
            packer,
            leases,
            bytes_in_use,
            usage,
            ..
        } = &mut self.store;
        let (tombstones, prev_kvs) = (&mut self.tombstones, &mut self.prev_kvs);
        let (target, revision) = (&self.target, view.revision + 1);
        let next = view.keyspace.push_to_leaf(from.as_bytes(), |newest| {
            if newest.is_tombstone() || !target.contains(newest) {
                return None;
            }
            let sub = u32::try_from(tombstones.len());
            let sub = sub.expect("a command changes fewer than 2^32 keys");
            let tombstone = packer.tombstone(newest.key(), (revision, sub));
            *bytes_in_use += tombstone.size();
            usage.add(&tombstone, Some(newest));
            if let DeleteTarget::Range(request) = target {
                leases.move_key(newest.key(), newest.lease(), 0);
                if request.prev_kv {
                    prev_kvs.push(newest.to_key_value());
                }
            }
            tombstones.push(tombstone.clone());
            Some(tombstone)
        });
        self.target.first_from(next?)
    }
}

impl DeleteTarget {
    fn contains(&self, newest: &Record) -> bool {
        match self {
            Self::Range(request) => {
                KeyRange::new(&request.key, &request.range_end).contains(newest.key())
            }
            Self::Lease(id, _) => newest.lease() == *id,
        }
    }

    /// The first key at or after the start of a leaf that may have to be deleted.
    fn first_from(&self, leaf: Key) -> Option<Key> {
        match self {
            Self::Range(request) => match KeyRange::new(&request.key, &request.range_end) {
                KeyRange::Between(_, end) if end <= leaf.as_bytes() => None,
                _ => Some(leaf),
            },
            Self::Lease(_, keys) => keys.next(&leaf).cloned(),
        }
    }
}
