//! Transactions: evaluate the compares, choose a branch at every depth, check it, then apply it as a whole.

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::response_op::Response;
use metastore_proto::etcdserverpb::{
    Compare, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};

use crate::api::error::KvError;
use crate::mvcc::work::Work;
use crate::mvcc::write::{Write, count_delete, count_put};
use crate::mvcc::{Changes, Store, View, header, range};
use crate::sizes::Size;

mod compare;
pub(super) mod cursor;

/// Whether both branches of a transaction only read. Such a transaction needs no log entry.
///
/// A transaction with nested ones counts as a write, even if they only read.
pub fn is_read_only(request: &TxnRequest) -> bool {
    operations(request).all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}

/// Whether a read-only transaction may be answered without a read index, which requires all its ranges to be
/// serializable. A transaction without operations qualifies, so its compares may read stale data.
pub fn is_serializable(request: &TxnRequest) -> bool {
    operations(request).all(|operation| {
        matches!(&operation.request, Some(Request::RequestRange(range)) if range.serializable)
    })
}

/// Whether a transaction may cost far more than its size suggests. Key ranges and nested transactions make that
/// possible, for example by reading one large value many times.
pub fn may_be_expensive(request: &TxnRequest) -> bool {
    let is_nested = |it: &RequestOp| matches!(it.request, Some(Request::RequestTxn(_)));
    operations(request).any(is_nested) || ranges(request) > 0
}

/// Number of key ranges in a transaction, at every depth.
pub fn ranges(request: &TxnRequest) -> usize {
    let compares = |compare: &&Compare| !compare.range_end.is_empty();
    let in_operation = |operation: &RequestOp| match &operation.request {
        Some(Request::RequestRange(range)) => usize::from(!range.range_end.is_empty()),
        Some(Request::RequestDeleteRange(delete)) => usize::from(!delete.range_end.is_empty()),
        Some(Request::RequestTxn(nested)) => ranges(nested),
        Some(Request::RequestPut(_)) | None => 0,
    };
    let in_compares = request.compare.iter().filter(compares).count();
    in_compares + operations(request).map(in_operation).sum::<usize>()
}

/// Number of compares and operations in a transaction, at every depth.
pub fn parts(request: &TxnRequest) -> usize {
    let of_operation = |it: &RequestOp| match &it.request {
        Some(Request::RequestTxn(nested)) => 1 + parts(nested),
        _ => 1,
    };
    request.compare.len() + operations(request).map(of_operation).sum::<usize>()
}

fn operations(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

impl Store {
    /// Applies a transaction: the whole branch that its compares choose, or nothing.
    ///
    /// All compares, including nested ones, use the state before the transaction. Operations see the changes of earlier
    /// ones.
    ///
    /// # Errors
    /// Errors that depend on the state, and [`KvError::TooManyOperations`] if it costs more than [`Work::ENTRY_MAX`].
    pub fn txn(
        &mut self,
        request: &TxnRequest,
        changes: &mut Changes,
    ) -> Result<TxnResponse, KvError> {
        self.txn_with_limit(request, changes, &mut Work::for_entry(), true)
    }

    /// Like [`Store::txn`], but adds the cost to `work`. Ranges are read only if `with_response` is set, but are
    /// charged either way.
    pub(crate) fn txn_with_limit(
        &mut self,
        request: &TxnRequest,
        changes: &mut Changes,
        work: &mut Work,
        with_response: bool,
    ) -> Result<TxnResponse, KvError> {
        let branch = Branch::choose(&self.view, request, work)?;
        branch.check(&self.view, &|put| self.check_put(put))?;
        let no_limit = &mut Work::unbounded();
        let (work, before) = if branch.has_known_cost() {
            let mut operations = branch.operations.iter();
            operations.try_for_each(|operation| operation.count_work(&self.view, work))?;
            (no_limit, None)
        } else {
            (work, Some((self.savepoint(), changes.len())))
        };
        let mut write = Write::begin(self, changes).with_response(with_response);
        match branch.apply(&mut write, work, with_response) {
            Ok(response) => {
                let revision = write.revision();
                write.commit();
                Ok(TxnResponse {
                    header: header(revision),
                    ..response
                })
            }
            Err(error) => {
                if let Some((savepoint, length)) = before {
                    Size::EntryWork.counted(true);
                    self.roll_back(savepoint);
                    changes.truncate(length);
                }
                Err(error)
            }
        }
    }
}

impl View {
    /// Evaluates the compares of a read-only transaction. Returns their result and the ranges of the chosen branch.
    pub(super) fn chosen_ranges<'a>(
        &self,
        request: &'a TxnRequest,
        work: &mut Work,
    ) -> Result<(bool, Vec<&'a RangeRequest>), KvError> {
        assert!(is_read_only(request), "the transaction only reads");
        let branch = Branch::choose(self, request, work)?;
        branch.check(self, &|_| {
            unreachable!("a read-only transaction has no put")
        })?;
        let ranges = branch.operations.iter().map(|operation| match operation {
            Operation::Range(request) => *request,
            _ => unreachable!("only ranges are read-only"),
        });
        Ok((branch.succeeded, ranges.collect()))
    }

    /// Whether a transaction is certain to cost more than `work_max` on this state. The server uses this to reject
    /// transactions above [`Work::ENTRY_MAX`] before they enter the log, where every member would have to run them.
    ///
    /// Operations after the first write are not counted, because the write may reduce their cost.
    pub fn txn_exceeds(&self, request: &TxnRequest, work_max: u64) -> bool {
        let work = &mut Work::blocking(work_max);
        let branch = match Branch::choose(self, request, work) {
            Ok(branch) => branch,
            Err(error) => return error == KvError::TooManyOperations,
        };
        // If another check rejects it, it costs nothing.
        let is_valid = branch.check(self, &|_| Ok(())).is_ok();
        is_valid && branch.count_until_write(self, work).is_err()
    }
}

/// The chosen branch of a transaction, with the chosen branches of its nested transactions.
pub(super) struct Branch<'a> {
    succeeded: bool,
    operations: Vec<Operation<'a>>,
}

pub(super) enum Operation<'a> {
    Range(&'a RangeRequest),
    Put(&'a metastore_proto::etcdserverpb::PutRequest),
    DeleteRange(&'a metastore_proto::etcdserverpb::DeleteRangeRequest),
    Txn(Branch<'a>),
    Unset,
}

impl<'a> Branch<'a> {
    /// Evaluates all compares, including nested ones, on the state before the transaction.
    pub(super) fn choose(
        view: &View,
        request: &'a TxnRequest,
        work: &mut Work,
    ) -> Result<Branch<'a>, KvError> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && compare::holds(view, compare, work)?;
        }
        let list = if succeeded {
            &request.success
        } else {
            &request.failure
        };
        let operations = list.iter().map(|operation| {
            Ok(match &operation.request {
                Some(Request::RequestRange(request)) => Operation::Range(request),
                Some(Request::RequestPut(request)) => Operation::Put(request),
                Some(Request::RequestDeleteRange(request)) => Operation::DeleteRange(request),
                Some(Request::RequestTxn(request)) => {
                    Operation::Txn(Branch::choose(view, request, work)?)
                }
                None => Operation::Unset,
            })
        });
        let operations = operations.collect::<Result<_, KvError>>()?;
        Ok(Branch {
            succeeded,
            operations,
        })
    }

    /// The operations in the order in which they run, with those of nested transactions in their place.
    pub(super) fn flatten(self) -> Vec<Operation<'a>> {
        let mut all = Vec::with_capacity(self.operations.len());
        for operation in self.operations {
            match operation {
                Operation::Txn(nested) => all.extend(nested.flatten()),
                operation => all.push(operation),
            }
        }
        all
    }

    /// Whether no operation changes the cost of another. Then the whole cost is known before the first change, so no
    /// savepoint is needed. A savepoint shares the keyspace, so that every change must copy.
    fn has_known_cost(&self) -> bool {
        match self.operations.as_slice() {
            [Operation::Txn(_)] => false,
            [_] => true,
            all => all.iter().all(Operation::only_writes),
        }
    }

    /// Adds the cost of the operations up to and including the first write. Returns whether there is no write.
    fn count_until_write(&self, view: &View, work: &mut Work) -> Result<bool, KvError> {
        for operation in &self.operations {
            operation.count_work(view, work)?;
            let only_reads = match operation {
                Operation::Txn(branch) => branch.count_until_write(view, work)?,
                Operation::Range(_) => true,
                Operation::Put(_) | Operation::DeleteRange(_) | Operation::Unset => false,
            };
            if !only_reads {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks all operations of the branch on the state before the transaction.
    pub(super) fn check(
        &self,
        view: &View,
        check_put: &dyn Fn(&metastore_proto::etcdserverpb::PutRequest) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        for operation in &self.operations {
            match operation {
                Operation::Range(request) => check_revision(view, request.revision)?,
                Operation::Put(request) => check_put(request)?,
                Operation::DeleteRange(_) => {}
                Operation::Txn(branch) => branch.check(view, check_put)?,
                Operation::Unset => return Err(KvError::KeyNotFound),
            }
        }
        Ok(())
    }

    /// Runs the branch and adds the cost of each operation before running it. The header is empty; it stays so in
    /// nested responses.
    fn apply(
        &self,
        write: &mut Write<'_>,
        work: &mut Work,
        with_response: bool,
    ) -> Result<TxnResponse, KvError> {
        let mut responses = Vec::with_capacity(self.operations.len());
        for operation in &self.operations {
            operation.count_work(write.view(), work)?;
            if let Operation::Range(_) = operation {
                write.count_range();
            }
            let response = match operation {
                Operation::Range(request) => with_response.then(|| {
                    #[cfg(any(test, debug_assertions))]
                    RANGES_READ.set(RANGES_READ.get() + 1);
                    Response::ResponseRange(write.range(request))
                }),
                Operation::Put(request) => Some(Response::ResponsePut(write.put(request))),
                Operation::DeleteRange(request) => {
                    Some(Response::ResponseDeleteRange(write.delete_range(request)))
                }
                Operation::Txn(branch) => {
                    let response = branch.apply(write, work, with_response)?;
                    Some(Response::ResponseTxn(response))
                }
                Operation::Unset => unreachable!("rejected by the check"),
            };
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded: self.succeeded,
            responses,
        })
    }
}

impl Operation<'_> {
    /// Whether the operation changes one key without reading it.
    pub(super) fn only_writes(&self) -> bool {
        match self {
            Operation::Put(request) => !request.prev_kv && !request.ignore_value,
            Operation::DeleteRange(request) => !request.prev_kv && request.range_end.is_empty(),
            Operation::Range(_) | Operation::Txn(_) | Operation::Unset => false,
        }
    }

    /// Adds the cost of the operation on this state. Nested transactions add their operations one at a time when they
    /// run, because these see each other's changes.
    pub(super) fn count_work(&self, view: &View, work: &mut Work) -> Result<(), KvError> {
        match self {
            Operation::Range(request) => range::count_work(view, request, work),
            Operation::Put(request) => count_put(view, request, work),
            Operation::DeleteRange(request) => count_delete(view, request, work),
            Operation::Txn(_) | Operation::Unset => Ok(()),
        }
    }
}

/// Checks the revision of a range in a transaction. 0 is the newest. Negative ones are compared like any other.
fn check_revision(view: &View, revision: i64) -> Result<(), KvError> {
    match revision {
        0 => Ok(()),
        _ if revision > view.revision() => Err(KvError::FutureRevision),
        _ if revision < view.compact_revision() => Err(KvError::Compacted),
        _ => Ok(()),
    }
}

#[cfg(any(test, debug_assertions))]
thread_local! {
    /// The number of ranges that transactions have read on this thread. Tests use it to see work that has no other effect.
    pub static RANGES_READ: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub(crate) mod tests;
