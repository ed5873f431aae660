//! Finds the evicted values that a log entry needs, so that they can be loaded before it is applied.
//!
//! Apply itself never reads a file and never fails for lack of a value. Its result therefore cannot depend on which values
//! a member has in memory, or on damage to its disk.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use metastore_proto::etcdserverpb::compare::CompareTarget;
use metastore_proto::etcdserverpb::range_request::SortTarget;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

use crate::api::command::Request;
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::record::{Position, Record};
use crate::mvcc::txn::cursor::Cursor;
use crate::mvcc::txn::{Branch, Operation};
use crate::mvcc::work::Work;
use crate::mvcc::write::Write;
use crate::mvcc::{Changes, Store, View, range};

/// Evicted records that an entry needs. It may need others once these are supplied.
#[derive(Debug)]
pub struct MissingValues {
    /// The records whose values are needed.
    pub records: Vec<Record>,
    /// What they are needed for.
    pub purpose: Purpose,
}

/// What an entry needs values for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A compare needs their order.
    Compare,
    /// Puts with `ignore_value` write them again.
    Rewrite,
    /// Only the response needs them.
    Response,
    /// None are listed, because the response would exceed its limit.
    OversizeResponse,
}

/// How the evicted values that an entry compares are ordered. The values themselves might not fit into memory.
#[derive(Debug, Default)]
pub(crate) struct ComparedValues {
    /// The values in the entry's compares, numbered from 1.
    given: BTreeMap<Arc<[u8]>, usize>,
    /// That of the last compare, with its number.
    current: (Arc<[u8]>, usize),
    orders: BTreeMap<usize, BTreeMap<Position, Ordering>>,
    /// The total length of the values that were read for `orders`.
    read_bytes: usize,
    /// The total length of those that the present trial of the entry has used. The limit on its work bounds this.
    used_bytes: usize,
    /// What `used_bytes` was when the last compare began.
    used_before_bytes: usize,
    /// Where the search for missing values goes on, once a trial has lacked one.
    cursor: Option<Cursor>,
    /// What the last failed call of `order` has lacked.
    pub(crate) missing: Option<MissingValues>,
}

impl ComparedValues {
    /// Begins a compare with this value.
    pub(crate) fn begin(&mut self, given: &[u8]) {
        let (given, next) = (Arc::<[u8]>::from(given), self.given.len() + 1);
        let number = *self.given.entry(Arc::clone(&given)).or_insert(next);
        (self.current, self.used_before_bytes) = ((given, number), self.used_bytes);
    }

    /// Takes a loaded value that the last compare has lacked.
    pub(crate) fn insert(&mut self, record: &Record) {
        let (given, number) = &self.current;
        self.read_bytes += record.value_len();
        if self.cursor.is_none() {
            (self.cursor, self.used_before_bytes) = (Some(Cursor::default()), 0);
        }
        let orders = self.orders.entry(*number).or_default();
        orders.insert(record.position(), record.value().cmp(given));
    }

    /// How the value of `record` compares with the given one. `rest` has this record and those that are compared after it.
    pub(crate) fn order<'a>(
        &mut self,
        record: &Record,
        rest: impl Iterator<Item = &'a Record>,
    ) -> Result<Ordering, KvError> {
        let orders = self.orders.get(&self.current.1);
        let known = |it: &Record| orders?.get(&it.position());
        if let Some(order) = known(record) {
            self.used_bytes += record.value_len();
            return Ok(*order);
        }
        // A compare ends at its first mismatch. Reading at most twice what is used keeps both the rounds and the unnecessary
        // reads few.
        let ahead_bytes = (2 * self.used_bytes).saturating_sub(self.read_bytes);
        let mut taken_bytes = 0;
        let is_affordable = |it: &&Record| {
            let before = taken_bytes;
            taken_bytes += it.value_len();
            before <= ahead_bytes
        };
        let missing = rest.filter(|it| it.is_evicted() && known(it).is_none());
        self.missing = Some(MissingValues {
            records: missing.take_while(is_affordable).cloned().collect(),
            purpose: Purpose::Compare,
        });
        Err(KvError::Unreadable)
    }
}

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
        let compared = work.compared.as_mut()?;
        let (mut cursor, Request::Txn(txn)) = (compared.cursor.take()?, request) else {
            return None;
        };
        compared.used_bytes = compared.used_before_bytes;
        cursor.resume(&self.view, txn, work).err()?;
        let compared = work.compared.as_mut()?;
        let missing = compared.missing.take()?;
        compared.cursor = Some(cursor);
        Some(missing)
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
            compared.used_bytes = 0;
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
                let evicted = records.into_iter().filter(|it| it.is_evicted());
                returned.extend(evicted.map(|it| (it.position(), it.clone())));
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
        rewritten.try_for_each(|it| work.load(self, it).map(drop))
    }

    /// The evicted records on which the effect of `request` may depend, in this state or a later one without further
    /// evictions. `None` if it compares the values of a range, which may be too many to list.
    pub fn possible_inputs(&self, request: &Request) -> Option<Vec<&Record>> {
        let mut found = Vec::new();
        match request {
            _ if !self.has_evicted => {}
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
        Some(self.history(key)?.newest()).filter(|it| it.is_evicted())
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
