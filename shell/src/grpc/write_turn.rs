//! When a write of the KV service is proposed: each connection has a window, and a write takes its cost of it.

use std::pin::pin;

use futures_util::FutureExt;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::KvError;
use metastore_core::mvcc::txn;
use metastore_core::mvcc::work::{BYTES_PER_UNIT, Work};
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::TxnRequest;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::admission::{LINEARIZABLE, txn_of};
use super::blocking_read::{self, WORK_HERE_MAX};
use super::{Context, status};
use crate::overload::{Call, FREE_BYTES};

impl Context {
    /// Waits until a write has its turn on its connection, and reserves memory for its response.
    ///
    /// # Errors
    /// If it is too expensive, if there is no memory for it, or if its time is nearly over. It has no effect then.
    pub(super) async fn wait_for_write_turn(&self, command: &Command) -> Result<(), Status> {
        let call = Call::current();
        let deadline = call.start_deadline();
        let mut waiting = pin!(self.take_turn(&call, command));
        // Most writes need no timer.
        match waiting.as_mut().now_or_never() {
            Some(result) => result?,
            None => Box::pin(timeout_at(deadline, waiting))
                .await
                .map_err(|_| status::deadline_exceeded())??,
        }
        match Instant::now() < deadline {
            true => Ok(()),
            false => Err(status::deadline_exceeded()),
        }
    }

    async fn take_turn(&self, call: &Call, command: &Command) -> Result<(), Status> {
        let (request_bytes, reads) = (command.encoded_len(), reads(command.request()));
        // The cost is estimated again after a wait: the writes in between may have made the response larger.
        loop {
            let work = self.write_cost(call, command).await?;
            let bytes = usize::try_from(work * BYTES_PER_UNIT).unwrap_or(usize::MAX);
            // So may those that are still in progress. Therefore every read costs something, even of a missing key.
            let cost = bytes.max(request_bytes).max(reads * FREE_BYTES);
            if call.try_write_turn(cost) {
                if reads > 0 {
                    call.reserve_response(bytes.saturating_sub(request_bytes))?;
                }
                return Ok(());
            }
            Box::pin(call.wait_for_write_turn(cost)).await;
        }
    }

    /// The estimated work of a write, at most [`Work::ENTRY_MAX`].
    async fn write_cost(&self, call: &Call, command: &Command) -> Result<u64, Status> {
        // Without ranges, counting is one lookup for each operation, however large the values are.
        let work = &mut Work::at_most(match command.request() {
            Request::DeleteRange(delete) if !delete.range_end.is_empty() => WORK_HERE_MAX,
            Request::Txn(request) if txn::may_be_expensive(request) => WORK_HERE_MAX,
            _ => Work::ENTRY_MAX,
        });
        if let Ok(work) = self.published().view.write_cost(command.request(), work) {
            return Ok(work);
        }
        let own = command.clone();
        let count = move |published: &Published, work: &mut Work| match published
            .view
            .write_cost(own.request(), work)
        {
            _ if work.done() > Work::ENTRY_MAX => Ok(Work::ENTRY_MAX),
            counted => Ok(counted?),
        };
        let work = Box::pin(blocking_read::run_from(self, 0, count)).await?;
        if work == Work::ENTRY_MAX && matches!(command.request(), Request::Txn(_)) {
            Box::pin(self.reject_expensive_txn(command)).await?;
        }
        call.end_read_turn();
        Ok(work)
    }

    /// Rejects a transaction that does too much work, as far as the published view tells. Once it is in the log, every
    /// member has to count its work.
    async fn reject_expensive_txn(&self, command: &Command) -> Result<(), Status> {
        let count = || {
            let command = command.clone();
            blocking_read::run(self, move |published, work| {
                work.add(Work::ENTRY_MAX)?;
                Ok(published
                    .view
                    .txn_exceeds(txn_of(&command), Work::ENTRY_MAX))
            })
        };
        if count().await? {
            // This member may be behind, and have keys that were deleted through another member before.
            self.admit_read(LINEARIZABLE).await?;
            if count().await? {
                return Err(status::from_kv(&KvError::TooManyOperations));
            }
        }
        Ok(())
    }
}

/// The number of operations that return records.
fn reads(request: &Request) -> usize {
    match request {
        Request::Put(put) => put.prev_kv.into(),
        Request::DeleteRange(delete) => delete.prev_kv.into(),
        Request::Txn(txn) => reads_of_txn(txn),
        _ => 0,
    }
}

fn reads_of_txn(txn: &TxnRequest) -> usize {
    let operations = txn.success.iter().chain(&txn.failure);
    let reads = operations.map(|operation| match &operation.request {
        Some(Op::RequestPut(put)) => put.prev_kv.into(),
        Some(Op::RequestDeleteRange(delete)) => delete.prev_kv.into(),
        Some(Op::RequestTxn(nested)) => reads_of_txn(nested),
        Some(Op::RequestRange(_)) | None => 1,
    });
    reads.sum()
}
