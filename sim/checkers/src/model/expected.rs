//! The expected effect and responses of a request. The reference model computes both.

use metastore_core::api::command::Request;
use metastore_core::state::concurrency;
use metastore_model::Transaction;
use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request::{
    self as OpRequest, RequestDeleteRange, RequestPut, RequestRange,
};
use metastore_proto::etcdserverpb::{Compare, RequestOp, ResponseOp, TxnRequest};

use super::requests::{delete_request, put_request, read_request};
use super::{Effect, Keys, Op};

impl Op {
    /// The effect that the request has on `keys` if it creates the next revision.
    pub fn effect(&self, keys: &Keys, revision: i64) -> Effect {
        let mut transaction = Transaction::new(keys, revision - 1);
        let mut succeeded = false;
        match self.model_request() {
            Some(Request::Put(put)) => drop(transaction.put(&put)),
            Some(Request::DeleteRange(delete)) => drop(transaction.delete_range(&delete)),
            Some(Request::LeaseRevoke(revoke)) => transaction.revoke(revoke.id),
            Some(Request::Txn(mut txn)) => {
                for branch in [&mut txn.success, &mut txn.failure] {
                    branch.retain(|op| !matches!(op.request, Some(RequestRange(_))));
                }
                let response = transaction.txn(&txn, &|_| None);
                succeeded = response.expect("it reads no revision").succeeded;
            }
            _ => {}
        }
        let changes = transaction.into_changes();
        Effect {
            deleted: changes.iter().filter(|(_, kv)| kv.is_none()).count() as i64,
            changes,
            succeeded,
        }
    }

    /// The expected responses to a transaction's operations, in order, if it runs on `keys` at `revision`. `past`
    /// returns the keys of an earlier revision.
    ///
    /// Returns `None` if a requested revision is missing, and an empty list if the request is not a transaction.
    pub fn responses(
        &self,
        keys: &Keys,
        revision: i64,
        past: impl Fn(i64) -> Option<Keys>,
    ) -> Option<Vec<ResponseOp>> {
        let Some(Request::Txn(txn)) = self.model_request() else {
            return Some(Vec::new());
        };
        Some(Transaction::new(keys, revision).txn(&txn, &past)?.responses)
    }

    /// The request for the model. Members get the transactions of locks from the core. They are written again here, so
    /// that a mistake in them is found.
    fn model_request(&self) -> Option<Request> {
        Some(Request::Txn(match self {
            Op::Campaign {
                name, lease, value, ..
            } => {
                let key = concurrency::key(name, *lease);
                let put = RequestPut(put_request(&key, value, *lease));
                if_created_at(&key, 0, put, Some(RequestRange(read_request(&key, &[], 0))))
            }
            Op::Resign { claim, revision } => {
                let delete = RequestDeleteRange(delete_request(claim, &[]));
                if_created_at(claim, *revision, delete, None)
            }
            Op::PutAsOwner {
                claim,
                revision,
                key,
                value,
            } => {
                let put = RequestPut(put_request(key, value, 0));
                if_created_at(claim, *revision, put, None)
            }
            Op::ReadTxn(read_txn) => read_txn.request(),
            _ => return self.request(),
        }))
    }
}

/// A transaction that compares the create revision of a key.
fn if_created_at(
    key: &[u8],
    revision: i64,
    success: OpRequest,
    failure: Option<OpRequest>,
) -> TxnRequest {
    let op = |op| RequestOp { request: Some(op) };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: key.to_vec(),
            range_end: Vec::new(),
            target_union: Some(TargetUnion::CreateRevision(revision)),
        }],
        success: vec![op(success)],
        failure: failure.into_iter().map(op).collect(),
    }
}
