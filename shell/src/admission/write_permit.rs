//! Applies backpressure to writes. Each connection has a fixed amount of write permits, measured in bytes, and a write
//! is proposed only once it holds a permit for its estimated cost.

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

use super::blocking_read::{self, WORK_HERE_MAX};
use super::request::{AdmittedRequest, LINEARIZABLE};
use crate::overload::FREE_BYTES;
use crate::rpc::status;

impl AdmittedRequest {
    /// Waits for a write permit, and reserves memory for the response.
    ///
    /// # Errors
    /// If the write is too expensive, if there is no memory for its response, or if its deadline is too close. It has
    /// had no effect then.
    pub(crate) async fn wait_for_write_permit(&self, command: &Command) -> Result<(), Status> {
        let deadline = self.call.start_deadline();
        let mut waiting = pin!(self.take_permit(command));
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

    async fn take_permit(&self, command: &Command) -> Result<(), Status> {
        let (request_bytes, reads) = (command.encoded_len(), reads(command.request()));
        // The cost is estimated again after a wait: the writes in between may have made the response larger.
        loop {
            let work = self.write_cost(command).await?;
            let bytes = usize::try_from(work * BYTES_PER_UNIT).unwrap_or(usize::MAX);
            // Writes in flight can also enlarge the response, so every read has a cost, even that of a missing key.
            let cost = bytes.max(request_bytes).max(reads * FREE_BYTES);
            if reads > 0 && bytes.saturating_sub(request_bytes) >= self.call.response_bytes_max() {
                Box::pin(self.call.wait_for_oversize_permit()).await;
            }
            if self.call.try_write_permit(cost) {
                if reads > 0 {
                    self.call
                        .reserve_response(bytes.saturating_sub(request_bytes))?;
                }
                if has_evicted_inputs(&self.context.published(), command) {
                    Box::pin(check_inputs(self, command.clone())).await?;
                }
                return Ok(());
            }
            Box::pin(self.call.wait_for_write_permit(cost)).await;
        }
    }

    /// The estimated work of a write, at most [`Work::ENTRY_MAX`].
    async fn write_cost(&self, command: &Command) -> Result<u64, Status> {
        // Without ranges, counting is one lookup for each operation, however large the values are.
        let work = &mut Work::at_most(match command.request() {
            Request::DeleteRange(delete) if !delete.range_end.is_empty() => WORK_HERE_MAX,
            Request::Txn(request) if txn::may_be_expensive(request) => WORK_HERE_MAX,
            _ => Work::ENTRY_MAX,
        });
        if let Ok(work) = self
            .context
            .published()
            .view
            .write_cost(command.request(), work)
        {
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
        self.call.release_read_permit();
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

/// Whether a write must pass [`check_inputs`] before it is proposed.
fn has_evicted_inputs(published: &Published, command: &Command) -> bool {
    published
        .view
        .possible_inputs(command.request())
        .is_none_or(|it| !it.is_empty())
}

/// Fails if the effect of a write depends on a value that is lost, because apply could not pass its entry. This also brings
/// the values into the page cache, so that other writes do not wait for them.
async fn check_inputs(request: &AdmittedRequest, command: Command) -> Result<(), Status> {
    let check = move |published: &Published, work: &mut _| {
        Ok(published.view.check_inputs(command.request(), work)?)
    };
    blocking_read::run(request, check).await?;
    request.call.release_read_permit();
    Ok(())
}

/// The transaction inside a command that was built from one.
pub(crate) fn txn_of(command: &Command) -> &TxnRequest {
    match command.request() {
        Request::Txn(request) => request,
        _ => unreachable!("the command is a transaction"),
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
