//! Admission of calls: which gRPC methods this member serves now, and the core's decision about a request as a status.

use http::HeaderMap;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::KvError;
use metastore_core::member::admission::{Admission, AdmissionError, Operation};
use metastore_core::mvcc::work::{BYTES_PER_UNIT, Work};
use metastore_core::mvcc::{View, txn};
use metastore_proto::etcdserverpb::TxnRequest;
use tonic::Status;

use super::context::Context;
use super::quota::QuotaReservation;
use super::{blocking_read, status};
use crate::overload::Call;

/// The calls that a learner serves; of ranges only the serializable ones.
const SERVED_BY_LEARNERS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// The beginnings of the paths that a member serves although it serves no data: operators need its state.
const SERVED_WITHOUT_DATA: [&str; 5] = [
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Cluster/",
    "/grpc.health.v1.Health/",
];

impl Context {
    /// Rejects a call that this member does not serve now, whatever its request says.
    pub(super) fn admit_call(
        &self,
        path: &str,
        headers: &HeaderMap,
        requires_leader: bool,
    ) -> Result<(), Status> {
        if self.is_learner() && !SERVED_BY_LEARNERS.contains(&path) {
            return Err(status::not_supported_for_learner());
        }
        let mut versions = headers.get_all("client-api-version").iter();
        if versions.any(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(status::invalid_client_api_version());
        }
        let published = self.published();
        if let Some(error) = &published.rejection
            && !SERVED_WITHOUT_DATA.iter().any(|it| path.starts_with(it))
        {
            return Err(status::from_request_error(error));
        }
        if requires_leader && published.leader.is_none() {
            return Err(status::no_leader());
        }
        Ok(())
    }

    /// Decides what an operation needs. Keep the reservation until its proposal has ended.
    pub(super) fn admit(
        &self,
        operation: Operation<'_>,
    ) -> Result<(Admission, QuotaReservation<'_>), Status> {
        let limits = &self.limits.admission;
        let admitted = self.quota.admit(operation, &self.published(), limits);
        admitted.map_err(|error| match error {
            AdmissionError::Invalid(error) => status::from_kv(&error),
            AdmissionError::TooLarge => status::request_too_large(),
            AdmissionError::NoSpace(_) => status::space_exceeded(),
        })
    }

    /// Admits a read, and waits until the published view may answer it.
    pub(crate) async fn admit_read(&self, operation: Operation<'_>) -> Result<(), Status> {
        if matches!(operation, Operation::Range(range) if !range.serializable) && self.is_learner()
        {
            return Err(status::not_supported_for_learner());
        }
        let (admission, _) = self.admit(operation)?;
        self.prepare_read(admission).await
    }

    /// Waits until the published view may answer an admitted read.
    pub(super) async fn prepare_read(&self, admission: Admission) -> Result<(), Status> {
        if admission != Admission::ReadIndex {
            return Ok(());
        }
        let read_index = self.member.read_index().await;
        read_index.map_err(|error| status::from_request_error(&error))
    }

    /// Waits until a write of the KV service has its turn on its connection, and reserves memory for its response.
    pub(super) async fn wait_for_write_turn(&self, command: &Command) -> Result<(), Status> {
        let call = Call::current();
        let work = self.write_cost(command).await?;
        if work == Work::ENTRY_MAX && matches!(command.request(), Request::Txn(_)) {
            Box::pin(self.reject_expensive_txn(command)).await?;
        }
        let bytes = usize::try_from(work * BYTES_PER_UNIT).unwrap_or(usize::MAX);
        if !call
            .wait_for_write_turn(bytes.max(command.encoded_len()))
            .await
        {
            return Err(status::deadline_exceeded());
        }
        let returns_records = match command.request() {
            Request::Put(put) => put.prev_kv,
            Request::DeleteRange(delete) => delete.prev_kv,
            _ => true,
        };
        if returns_records {
            call.reserve_response(bytes.saturating_sub(command.encoded_len()))?;
        }
        Ok(())
    }

    /// The estimated work of a write, at most [`Work::ENTRY_MAX`].
    async fn write_cost(&self, command: &Command) -> Result<u64, Status> {
        // Without ranges, counting is one lookup for each operation, however large the values are.
        let max = match command.request() {
            Request::DeleteRange(delete) if !delete.range_end.is_empty() => {
                blocking_read::WORK_HERE_MAX
            }
            Request::Txn(request) if txn::may_be_expensive(request) => blocking_read::WORK_HERE_MAX,
            _ => Work::ENTRY_MAX,
        };
        let work = &mut Work::at_most(max);
        if let Ok(work) = self.published().view.write_cost(command.request(), work) {
            return Ok(work);
        }
        let command = command.clone();
        let count =
            move |view: &View, work: &mut Work| match view.write_cost(command.request(), work) {
                _ if work.done() > Work::ENTRY_MAX => Ok(Work::ENTRY_MAX),
                counted => counted,
            };
        Box::pin(blocking_read::run_from(self, 0, count)).await
    }

    /// Rejects a transaction that does too much work, as far as the published view tells. Once it is in the log, every
    /// member has to count its work.
    async fn reject_expensive_txn(&self, command: &Command) -> Result<(), Status> {
        let count = || {
            let command = command.clone();
            blocking_read::run(self, move |view, work| {
                work.add(Work::ENTRY_MAX)?;
                Ok(view.txn_exceeds(txn_of(&command), Work::ENTRY_MAX))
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

/// A linearizable read of the server itself.
pub(super) const LINEARIZABLE: Operation<'_> = Operation::Read {
    serializable: false,
};

/// The transaction of a command that was made from one.
pub(super) fn txn_of(command: &Command) -> &TxnRequest {
    match command.request() {
        Request::Txn(request) => request,
        _ => unreachable!("the command is a transaction"),
    }
}
