//! Sends every request to a store and to the model, and compares the results.

use metastore_core::api::error::KvError;
use metastore_core::api::lease::LeaseTerms;
use metastore_core::api::validate::{self, TxnLimits};
use metastore_core::mvcc::{Change, Changes, CompactionProgress, Record, Store};
use metastore_core::storage::checkpoint;
use metastore_model::{self as model, Error, Model};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest,
};
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};

use crate::{Domain, Key, around, everything};

/// The store and the model.
pub struct World {
    store: Store,
    model: Model,
    limits: TxnLimits,
    grants: u64,
}

impl World {
    /// An empty store and an empty model, with this limit for transactions.
    pub fn new(txn_operations_max: usize) -> Self {
        Self {
            store: Store::new(),
            model: Model::default(),
            limits: TxnLimits { txn_operations_max },
            grants: 0,
        }
    }

    /// The store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The model.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Many keys, and revisions around the newest.
    pub fn domain(&self) -> Domain {
        Domain::many(self.model.revision())
    }

    /// Whether the store has reached the maximum number of revisions, after which the rest of the input is skipped.
    pub fn is_full(&self) -> bool {
        self.model.revision() >= REVISIONS_MAX
    }

    /// Validates and runs a put.
    pub fn put(&mut self, request: &PutRequest) {
        let validated = validate::put(request, &self.limits).map_err(Error::of);
        assert_eq!(validated, model::validate::put(request), "{request:?}");
        if validated.is_ok() {
            let mut changes = Changes::new();
            let put = self.store.put(request, &mut changes);
            assert_eq!(put.map_err(Error::of), self.model.put(request));
            self.changed(&changes);
        }
    }

    /// Validates and runs a delete.
    pub fn delete_range(&mut self, request: &DeleteRangeRequest) {
        let validated = validate::delete_range(request, &self.limits).map_err(Error::of);
        assert_eq!(
            validated,
            model::validate::delete_range(request),
            "{request:?}"
        );
        if validated.is_ok() {
            let mut changes = Changes::new();
            let deleted = self.store.delete_range(request, &mut changes);
            assert_eq!(deleted, Ok(self.model.delete_range(request)));
            self.changed(&changes);
        }
    }

    /// Validates and runs a transaction.
    pub fn txn(&mut self, request: &TxnRequest) {
        let validated = validate::txn(request, &self.limits).map_err(Error::of);
        let expected = model::validate::txn(request, self.limits.txn_operations_max);
        assert_eq!(validated, expected, "{request:?}");
        if validated.is_ok() {
            let mut changes = Changes::new();
            let response = self.store.txn(request, &mut changes);
            // The model has no work limit. With these few keys, only a long transaction may reach that of the store.
            if response == Err(KvError::TooManyOperations) {
                assert!(steps(request) >= EXPENSIVE_STEPS, "{request:?}");
            } else {
                assert_eq!(response.map_err(Error::of), self.model.txn(request));
            }
            self.changed(&changes);
        }
    }

    /// Validates and reads a range, as one response and as a stream.
    pub fn range(&self, request: &RangeRequest, chunk_bytes: usize) {
        let validated = validate::range(request, &self.limits).map_err(Error::of);
        assert_eq!(validated, model::validate::range(request), "{request:?}");
        if validated.is_err() {
            return;
        }
        let whole = self.model.range(request);
        assert_eq!(self.store.view().range(request).map_err(Error::of), whole);
        let validated = validate::range_stream(request, &self.limits).map_err(Error::of);
        assert_eq!(
            validated,
            model::validate::range_stream(request),
            "{request:?}"
        );
        if validated.is_ok() {
            let pieces = self.pieces(request, chunk_bytes);
            let whole = whole.map(|it| (it.kvs, it.count, it.more));
            assert_eq!(
                pieces.map_err(Error::of),
                whole,
                "a stream equals the range"
            );
        }
    }

    fn pieces(
        &self,
        request: &RangeRequest,
        chunk_bytes: usize,
    ) -> Result<(Vec<KeyValue>, i64, bool), KvError> {
        let (mut kvs, mut count, mut more) = (Vec::new(), 0, false);
        for piece in self.store.view().range_stream(request, chunk_bytes)? {
            let piece = piece.read()?;
            kvs.extend(piece.kvs);
            count = count.max(piece.count);
            more |= piece.more;
        }
        Ok((kvs, count, more))
    }

    /// Puts of neighbouring keys, in one transaction or each by itself.
    pub fn fill(&mut self, first: Key, keys: u8, number: u8, together: bool) {
        let puts = self.domain().neighbours(first, keys, number);
        if together {
            let puts = puts.map(Request::RequestPut).map(operation);
            self.txn(&TxnRequest {
                success: puts.collect(),
                ..TxnRequest::default()
            });
        } else {
            puts.for_each(|put| self.put(&put));
        }
    }

    /// Puts one key many times, to fill more than one chunk of its history.
    pub fn again(&mut self, key: Key, times: u8) {
        for number in 0..times % 32 {
            self.put(&PutRequest {
                key: key.valid_in(self.domain()),
                value: vec![number],
                ..PutRequest::default()
            });
        }
    }

    /// Changes a key two or three times in one transaction. This is valid if the delete has an open end.
    pub fn twice(&mut self, key: Key, order: ChangeOrder) {
        let key = key.valid_in(self.domain());
        let put = Request::RequestPut(PutRequest {
            key: key.clone(),
            value: b"twice".to_vec(),
            prev_kv: true,
            ..PutRequest::default()
        });
        let delete = Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end: vec![0],
            prev_kv: true,
        });
        let requests = match order {
            ChangeOrder::PutAndDelete => vec![put, delete],
            ChangeOrder::DeleteAndPut => vec![delete, put],
            ChangeOrder::DeletePutDelete => vec![delete.clone(), put, delete],
        };
        self.txn(&TxnRequest {
            success: requests.into_iter().map(operation).collect(),
            ..TxnRequest::default()
        });
    }

    /// Compacts at a revision relative to the newest.
    pub fn compact(&mut self, number: u8) {
        let request = CompactionRequest {
            revision: around(self.model.revision(), number).max(0),
            physical: false,
        };
        let compacted = self.store.compact(&request).map_err(Error::of);
        assert_eq!(compacted, self.model.compact(request.revision));
    }

    /// Runs one step of background compaction.
    pub fn remove_compacted(&mut self, changes: u8) {
        let compacted = self.store.remove_compacted(usize::from(changes) + 1);
        assert_eq!(
            compacted == CompactionProgress::Done,
            self.store.is_compaction_finished()
        );
    }

    /// Grants a lease.
    pub fn grant(&mut self, id: i64) {
        let request = LeaseGrantRequest { id, ttl: 60 };
        let granted = self.store.grant_lease(self.grants, &request);
        assert_eq!(granted.map(|_| ()).map_err(Error::of), self.model.grant(id));
        self.grants += 1;
    }

    /// Revokes a lease.
    pub fn revoke(&mut self, id: i64) {
        let mut changes = Changes::new();
        let revoked = self.store.revoke_lease(id, &mut changes);
        let revoked = revoked.map(|it| it.header.map_or(0, |header| header.revision));
        assert_eq!(revoked.map_err(Error::of), self.model.revoke(id));
        self.changed(&changes);
    }

    /// Writes a snapshot and restores the store from it.
    pub fn reload(&mut self) {
        let frames = checkpoint::Encoder::new(self.store.view(), b"extra");
        let bytes: Vec<u8> = frames.flatten().collect();
        let (reloaded, extra) = checkpoint::decode(&bytes).expect("what was just written");
        assert_eq!(extra, b"extra");
        self.take(reloaded);
    }

    /// Replaces the store with one that was decoded from its snapshot.
    pub fn take(&mut self, mut reloaded: Store) {
        let restored = reloaded.restore_leases(&self.terms());
        assert_eq!(restored, Ok(()), "terms and keys fit together");
        assert_eq!(reloaded.leases(), self.store.leases());
        assert_eq!(reloaded.state_hash(), self.store.state_hash());
        if self.store.is_compaction_finished() {
            let bytes = (self.store.bytes_in_use(), reloaded.bytes_in_use());
            assert_eq!(bytes.0, bytes.1, "all compacted records are removed");
        }
        self.store = reloaded;
    }

    fn terms(&self) -> Vec<LeaseTerms> {
        let leases = self.store.leases().iter();
        let terms = leases.map(|(id, lease)| LeaseTerms {
            id,
            granted_index: lease.granted_index,
            ttl_seconds: lease.ttl_seconds,
            remaining_seconds: lease.remaining_seconds,
            owner: lease.owner,
        });
        terms.collect()
    }

    /// Checks that the changes of a command are empty, or those of the model's newest revision.
    fn changed(&self, changes: &Changes) {
        assert_eq!(self.store.revision(), self.model.revision());
        let expected = match changes.is_empty() {
            true => Vec::new(),
            false => self.model.changes(self.model.revision()).to_vec(),
        };
        assert!(changes.iter().map(event).eq(expected), "{changes:?}");
    }

    /// The final check: the store's invariants, past revisions, all events and all leases.
    pub fn validate(&self) {
        self.store.validate();
        let (view, model) = (self.store.view(), &self.model);
        let newest = model.revision();
        assert_eq!(view.revision(), newest);
        assert_eq!(view.compact_revision(), model.compact_revision());
        let first = model.compact_revision().max(1);
        let step = 1 + (newest - first) / REVISIONS_READ;
        for revision in (first..=newest).rev().step_by(place(step)) {
            let all = RangeRequest {
                revision,
                ..everything()
            };
            assert_eq!(
                view.range(&all).map_err(Error::of),
                model.range(&all),
                "at {revision}"
            );
        }
        let events = view.events(first, usize::MAX).expect("it is not compacted");
        let mut next = first.max(2);
        for events in events {
            assert_eq!(events.revision, next, "each revision has its events");
            let seen = events.changes.iter().map(event);
            assert!(seen.eq(model.events(next)), "the events of {next}");
            next += 1;
        }
        assert_eq!(next, newest.max(1) + 1, "up to the newest");
        let leases = || self.store.leases().iter();
        assert!(
            leases()
                .map(|(id, _)| id)
                .eq(model.leases().iter().copied())
        );
        for (id, lease) in leases() {
            assert!(lease.keys.iter().eq(model.keys_of(id)), "keys of {id}");
        }
    }
}

/// How a key changes more than once in a transaction.
#[derive(arbitrary::Arbitrary, Debug, Clone, Copy)]
pub enum ChangeOrder {
    /// The key is put and then deleted.
    PutAndDelete,
    /// The key is deleted and then created again.
    DeleteAndPut,
    /// The key is deleted, created again and deleted again.
    DeletePutDelete,
}

/// The number of compares and operations, including nested ones.
fn steps(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let steps = operations.map(|operation| match &operation.request {
        Some(Request::RequestTxn(nested)) => steps(nested),
        _ => 1,
    });
    request.compare.len() + steps.sum::<usize>()
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// Converts a change of the store to an event of the model.
pub fn event(change: &Change) -> Event {
    Event {
        r#type: match change.record.is_tombstone() {
            true => EventType::Delete.into(),
            false => EventType::Put.into(),
        },
        kv: Some(change.record.to_key_value()),
        prev_kv: change.previous.as_ref().map(Record::to_key_value),
    }
}

fn place(number: i64) -> usize {
    usize::try_from(number).expect("it is positive")
}

/// Fewer steps cannot reach the work limit: each reads a few dozen keys of at most a kilobyte.
const EXPENSIVE_STEPS: usize = 500;
/// An input ends at this revision.
const REVISIONS_MAX: i64 = 600;
/// How many past revisions are read at the end, about.
const REVISIONS_READ: i64 = 24;
