//! Walks through the compares of a transaction, and goes on where it last lacked a value.
//!
//! Each of many thousand compares may need its own load. To begin again after each would take quadratic time. The walk only
//! chooses what is loaded: the transaction itself evaluates all its compares afterwards.

use metastore_proto::etcdserverpb::TxnRequest;
use metastore_proto::etcdserverpb::request_op::Request;

use super::compare;
use crate::api::error::KvError;
use crate::mvcc::View;
use crate::mvcc::values::demand::{Cursor, Level};
use crate::mvcc::work::Work;

impl Cursor {
    /// Evaluates the remaining compares. `work` must have counted nothing yet.
    pub(crate) fn resume(
        &mut self,
        view: &View,
        txn: &TxnRequest,
        work: &mut Work,
    ) -> Result<(), KvError> {
        work.add(self.work)?;
        self.walk(view, txn, 0, work)
    }

    fn walk(
        &mut self,
        view: &View,
        txn: &TxnRequest,
        depth: usize,
        work: &mut Work,
    ) -> Result<(), KvError> {
        if self.levels.len() == depth {
            self.levels.push(Level::default());
        }
        let level = &mut self.levels[depth];
        while !level.has_failed
            && let Some(compare) = txn.compare.get(level.compares)
        {
            level.has_failed = !compare::holds(view, compare, work)?;
            (level.compares, self.work) = (level.compares + 1, work.done());
        }
        let branch = if level.has_failed {
            &txn.failure
        } else {
            &txn.success
        };
        while let Some(operation) = branch.get(self.levels[depth].operations) {
            if let Some(Request::RequestTxn(nested)) = &operation.request {
                self.walk(view, nested, depth + 1, work)?;
            }
            self.levels[depth].operations += 1;
        }
        self.levels.truncate(depth);
        Ok(())
    }
}
