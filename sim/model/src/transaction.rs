//! Executes the reads and writes of one request. All changes of a request have the same revision.

use std::rc::Rc;

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::response_op::Response;
use metastore_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, ResponseOp, TxnRequest,
    TxnResponse,
};

use crate::compare::branch;
use crate::keys::{KeyChange, Keys, apply, record_after_put, within};
use crate::{RangeResult, header};

/// Runs an accepted request on a copy of the keys. Each operation sees the changes of those before it.
pub struct Transaction<'a> {
    base: &'a Keys,
    base_revision: i64,
    changes: Vec<KeyChange>,
    /// `base` with the first `applied` changes. Most requests never read their changes, and so copy nothing.
    keys: Keys,
    applied: usize,
}

impl<'a> Transaction<'a> {
    /// Starts with the keys of a revision.
    pub fn new(base: &'a Keys, base_revision: i64) -> Self {
        Self {
            base,
            base_revision,
            changes: Vec::new(),
            keys: base.clone(),
            applied: 0,
        }
    }

    /// The changes in order.
    pub fn into_changes(self) -> Vec<KeyChange> {
        self.changes
    }

    /// Puts a key.
    pub fn put(&mut self, request: &PutRequest) -> PutResponse {
        let (key, revision) = (request.key.as_slice(), self.base_revision + 1);
        let keys = self.keys();
        let previous = keys.get(key).map(|kv| &**kv);
        let value = match request.ignore_value {
            true => previous.map_or(&[][..], |kv| &kv.value),
            false => &request.value,
        };
        let lease = match request.ignore_lease {
            true => previous.map_or(0, |kv| kv.lease),
            false => request.lease,
        };
        let record = record_after_put(keys, key, value, lease, revision);
        let prev_kv = previous.filter(|_| request.prev_kv).cloned();
        self.changes.push((Rc::from(key), Some(Rc::new(record))));
        PutResponse {
            header: header(revision),
            prev_kv,
        }
    }

    /// Deletes a range.
    pub fn delete_range(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut response = DeleteRangeResponse::default();
        let keys = self.keys().clone();
        for (key, kv) in within(&keys, &request.key, &request.range_end) {
            self.changes.push((Rc::clone(key), None));
            response.deleted += 1;
            if request.prev_kv {
                response.prev_kvs.push((**kv).clone());
            }
        }
        response.header = header(self.revision());
        response
    }

    /// Deletes the keys of a lease, in order.
    pub fn revoke(&mut self, lease: i64) {
        let keys = self.keys().clone();
        for (key, _) in keys.iter().filter(|(_, kv)| kv.lease == lease) {
            self.changes.push((Rc::clone(key), None));
        }
    }

    /// Runs a transaction. Compares at every nesting depth see the keys as they were before the transaction. `past`
    /// returns the keys at a given revision.
    ///
    /// Returns `None` if `past` lacks a requested revision, or if an operation is not set.
    pub fn txn(
        &mut self,
        request: &TxnRequest,
        past: &impl Fn(i64) -> Option<Keys>,
    ) -> Option<TxnResponse> {
        let (succeeded, operations) = branch(self.base, request);
        let mut responses = Vec::new();
        for operation in operations {
            let response = Some(match operation.request.as_ref()? {
                Request::RequestRange(range) => {
                    let result = match range.revision {
                        ..=0 => RangeResult::of(self.keys(), range),
                        revision => RangeResult::of(&past(revision)?, range),
                    };
                    Response::ResponseRange(result.into_response(self.revision()))
                }
                Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
                Request::RequestDeleteRange(delete) => {
                    Response::ResponseDeleteRange(self.delete_range(delete))
                }
                Request::RequestTxn(nested) => Response::ResponseTxn(TxnResponse {
                    header: header(0),
                    ..self.txn(nested, past)?
                }),
            });
            responses.push(ResponseOp { response });
        }
        Some(TxnResponse {
            header: header(self.revision()),
            succeeded,
            responses,
        })
    }

    /// From the first change on, responses have the new revision.
    fn revision(&self) -> i64 {
        self.base_revision + i64::from(!self.changes.is_empty())
    }

    fn keys(&mut self) -> &Keys {
        for change in &self.changes[self.applied..] {
            apply(&mut self.keys, change);
        }
        self.applied = self.changes.len();
        &self.keys
    }
}
