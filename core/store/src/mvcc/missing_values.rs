//! Finds the evicted values that a log entry needs, so that they can be loaded before it is applied.
//!
//! Apply itself never reads a file and never fails for lack of a value. Its result therefore cannot depend on which values
//! a member has in memory, or on damage to its disk.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::compare::CompareTarget;
use metastore_proto::etcdserverpb::range_request::SortTarget;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

use crate::api::command::Request;
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::record::Record;
use crate::mvcc::txn::{Branch, Operation};
use crate::mvcc::values::{MissingValues, Purpose, unloaded};
use crate::mvcc::work::Work;
use crate::mvcc::write::Write;
use crate::mvcc::{Changes, Store, View, range};

/// Calls `visit` for every put in a request, in both branches and at every depth.
pub fn for_each_put<'a>(request: &'a Request, visit: &mut impl FnMut(&'a PutRequest)) {
    fn in_txn<'a>(txn: &'a TxnRequest, visit: &mut impl FnMut(&'a PutRequest)) {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Op::RequestPut(put)) => visit(put),
                Some(Op::RequestTxn(nested)) => in_txn(nested, visit),
                _ => {}
            }
        }
    }
    match request {
        Request::Put(put) => visit(put),
        Request::Txn(txn) => in_txn(txn, visit),
        _ => {}
    }
}

impl Store {
    /// After a load for a compare, the next values that the compares of `request` need. `None` proves nothing, because
    /// other values may have been evicted meanwhile.
    pub(crate) fn next_compared_values(
        &self,
        request: &Request,
        work: &mut Work,
    ) -> Option<MissingValues> {
        let (mut cursor, Request::Txn(txn)) = (work.compared.as_mut()?.resume()?, request) else {
            return None;
        };
        cursor.resume(&self.view, txn, work).err()?;
        work.compared.as_mut()?.suspend(cursor)
    }

    /// The next values that `request` needs, or `None` if it can be applied. `work` must have the compared values so far.
    /// `response_bytes_max` limits the records that its response returns or sorts, and is `None` if it needs no response.
    pub(crate) fn missing_values(
        &self,
        request: &Request,
        response_bytes_max: Option<u64>,
        work: &mut Work,
    ) -> Option<MissingValues> {
        let (with_response, mut response_bytes) = (response_bytes_max.is_some(), 0);
        if let Some(compared) = &mut work.compared {
            compared.restart();
        }
        let Ok(operations) = self
            .view
            .operations(request, work, &|put| self.check_put(put))
        else {
            return work.compared.as_mut()?.missing.take();
        };
        let reads = |it: &Operation<'_>| {
            with_response && !it.only_writes() || self.view.rewritten_by(it).is_some()
        };
        if !operations.iter().any(reads) {
            return None;
        }
        let mut unlimited = Work::unbounded();
        let work = if matches!(request, Request::Txn(_)) {
            work
        } else {
            &mut unlimited
        };
        // What an operation reads and costs depends on the writes before it, so these are tried on a copy.
        let mut fork = reads_after_a_write(&operations).then(|| self.fork());
        let mut changes = Changes::new();
        let mut trial = fork
            .as_mut()
            .map(|it| Write::begin(it, &mut changes).with_response(false));
        let (mut rewritten, mut returned) = (Vec::new(), BTreeMap::new());
        for operation in &operations {
            let view = trial.as_ref().map_or(&self.view, Write::view);
            if operation.count_work(view, work).is_err() {
                break;
            }
            rewritten.extend(view.rewritten_by(operation).cloned());
            if with_response {
                let records = view.returned_by(operation);
                response_bytes += records.iter().map(|it| it.size()).sum::<u64>();
                returned.extend(unloaded(records).map(|it| (it.position(), it.clone())));
            }
            match (&mut trial, operation) {
                // The copy gets an empty value instead of the missing one. That can only lower later costs.
                (Some(write), Operation::Put(put)) if !rewritten.is_empty() => {
                    drop(write.put(&PutRequest {
                        ignore_value: false,
                        ..PutRequest::clone(put)
                    }))
                }
                (Some(write), Operation::Put(put)) => drop(write.put(put)),
                (Some(write), Operation::DeleteRange(delete)) => drop(write.delete_range(delete)),
                _ => {}
            }
        }
        if response_bytes_max.is_some_and(|it| response_bytes > it) {
            let (records, purpose) = (Vec::new(), Purpose::OversizeResponse);
            return Some(MissingValues { records, purpose });
        }
        let (records, purpose) = match rewritten.is_empty() {
            true => (returned.into_values().collect(), Purpose::Response),
            false => (rewritten, Purpose::Rewrite),
        };
        (!records.is_empty()).then_some(MissingValues { records, purpose })
    }
}

fn reads_after_a_write(operations: &[Operation<'_>]) -> bool {
    let from_a_write = operations
        .iter()
        .skip_while(|it| matches!(it, Operation::Range(_)));
    from_a_write.skip(1).any(|it| !it.only_writes())
}

impl View {
    /// Reads the values on which the effect of `request` depends. A member without peers does this before it proposes the
    /// request, because it would have to stop at an entry that needs a damaged value.
    ///
    /// # Errors
    /// Those of [`Work::load`].
    pub fn check_inputs(&self, request: &Request, work: &mut Work) -> Result<(), KvError> {
        let operations = match self.operations(request, work, &|_| Ok(())) {
            Err(error @ (KvError::Unreadable | KvError::TooManyOperations)) => return Err(error),
            other => other.unwrap_or_default(),
        };
        let mut rewritten = operations.iter().filter_map(|it| self.rewritten_by(it));
        rewritten.try_for_each(|it| work.load(&self.files, it).map(drop))
    }

    /// The evicted records on which the effect of `request` may depend, in this state or a later one without further
    /// evictions. `None` if it compares the values of a range, which may be too many to list.
    pub fn possible_inputs(&self, request: &Request) -> Option<Vec<&Record>> {
        let mut found = Vec::new();
        match request {
            _ if !self.may_lack_values() => {}
            Request::Put(put) => found.extend(self.rewritten_by(&Operation::Put(put))),
            Request::Txn(txn) => self.add_possible_inputs(txn, &mut found)?,
            _ => {}
        }
        Some(found)
    }

    fn add_possible_inputs<'a>(
        &'a self,
        txn: &TxnRequest,
        found: &mut Vec<&'a Record>,
    ) -> Option<()> {
        for compare in txn
            .compare
            .iter()
            .filter(|it| it.target == CompareTarget::Value as i32)
        {
            compare.range_end.is_empty().then_some(())?;
            found.extend(self.evicted_value_of(&compare.key));
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Op::RequestPut(put)) => found.extend(self.rewritten_by(&Operation::Put(put))),
                Some(Op::RequestTxn(nested)) => self.add_possible_inputs(nested, found)?,
                _ => {}
            }
        }
        Some(())
    }

    /// The operations that `request` runs on this state.
    fn operations<'a>(
        &self,
        request: &'a Request,
        work: &mut Work,
        check_put: &dyn Fn(&PutRequest) -> Result<(), KvError>,
    ) -> Result<Vec<Operation<'a>>, KvError> {
        Ok(match request {
            Request::Put(put) => vec![Operation::Put(put)],
            Request::DeleteRange(delete) => vec![Operation::DeleteRange(delete)],
            Request::Txn(txn) => {
                let branch = Branch::choose(self, txn, work)?;
                branch.check(self, check_put)?;
                branch.flatten()
            }
            _ => Vec::new(),
        })
    }

    fn evicted_value_of(&self, key: &[u8]) -> Option<&Record> {
        unloaded([self.history(key)?.newest()]).next()
    }

    fn rewritten_by(&self, operation: &Operation<'_>) -> Option<&Record> {
        match operation {
            Operation::Put(put) if put.ignore_value => self.evicted_value_of(&put.key),
            _ => None,
        }
    }

    /// The records whose values the response to an operation needs.
    fn returned_by<'a>(&'a self, operation: &Operation<'a>) -> Vec<&'a Record> {
        let live = |key, end, at| {
            self.histories(KeyRange::new(key, end))
                .filter_map(|it| it.live_at(at))
                .collect()
        };
        match *operation {
            Operation::Put(put) if put.prev_kv => live(&put.key, &[], i64::MAX),
            Operation::DeleteRange(delete) if delete.prev_kv => {
                live(&delete.key, &delete.range_end, i64::MAX)
            }
            Operation::Range(RangeRequest {
                count_only: true, ..
            }) => Vec::new(),
            Operation::Range(request) if request.sort_target == SortTarget::Value as i32 => live(
                &request.key,
                &request.range_end,
                range::at_revision(request),
            ),
            Operation::Range(request) if !request.keys_only => {
                let found = range::find(
                    self,
                    range::at_revision(request),
                    request,
                    None,
                    &mut Work::for_entry(),
                );
                found.expect("only an order by value reads values").records
            }
            _ => Vec::new(),
        }
    }
}
