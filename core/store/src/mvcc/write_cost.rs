//! Estimates the cost of a write before it is proposed. The server uses the estimate to divide the member's capacity
//! fairly among its clients.

use metastore_proto::etcdserverpb::TxnRequest;
use metastore_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request as Op;

use super::work::Work;
use super::write::{count_delete, count_put};
use super::{INLINE_BYTES_MAX, View, range};
use crate::api::command::Request;
use crate::api::error::KvError;
use crate::api::key::KeyRange;

impl View {
    /// The [`Work`] of applying a request to this state and building its response. Both branches of a transaction are
    /// counted, because its compares may evaluate differently by the time it is applied.
    ///
    /// # Errors
    /// [`KvError::TooManyOperations`] if the cost exceeds the limit of `work`.
    pub fn write_cost(&self, request: &Request, work: &mut Work) -> Result<u64, KvError> {
        match request {
            Request::Put(put) => count_put(self, put, work)?,
            Request::DeleteRange(delete) => count_delete(self, delete, work)?,
            Request::Txn(txn) => self.count_both_branches(txn, work)?,
            _ => work.add(Work::WRITE)?,
        }
        Ok(work.done())
    }

    fn count_both_branches(&self, txn: &TxnRequest, work: &mut Work) -> Result<(), KvError> {
        for compare in &txn.compare {
            let keys = match KeyRange::new(&compare.key, &compare.range_end) {
                KeyRange::One(_) => work.add(Work::SCAN).map(|()| 1)?,
                range => {
                    let before = work.done();
                    self.count_scan(range, work)?;
                    (work.done() - before) / Work::SCAN
                }
            };
            if let Some(TargetUnion::Value(value)) = &compare.target_union {
                work.add(keys * Work::for_bytes(value.len() as u64))?;
            }
            if compare.target == CompareTarget::Value as i32 {
                let records = self.newest_retained(KeyRange::new(&compare.key, &compare.range_end));
                for record in records.filter(|it| it.value_len() > INLINE_BYTES_MAX) {
                    work.add(Work::for_bytes(record.value_len() as u64))?;
                }
            }
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            work.add(Work::READ)?;
            match &operation.request {
                Some(Op::RequestRange(request)) => range::count_work(self, request, work)?,
                Some(Op::RequestPut(request)) => count_put(self, request, work)?,
                Some(Op::RequestDeleteRange(request)) => count_delete(self, request, work)?,
                Some(Op::RequestTxn(nested)) => self.count_both_branches(nested, work)?,
                None => {}
            }
        }
        Ok(())
    }
}
