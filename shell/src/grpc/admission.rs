//! Admission of calls: which gRPC methods this member serves now, and the core's decision about a request as a status.

use std::sync::Arc;

use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::member::admission::{Admission, AdmissionError, Operation, admit};
use metastore_core::state::prefix_quota::rate_limit;
use metastore_proto::etcdserverpb::TxnRequest;
use tokio::time::Instant;
use tonic::Status;

use super::context::Context;
use super::methods::Method;
use super::{metadata, require_leader, status};
use crate::auth::ConnectionAuth;
use crate::metrics;

/// The calls that a learner serves beside those of operators; of ranges only the serializable ones.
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

/// The same for a member that has never caught up with its cluster.
const SERVED_BEFORE_JOINING: [&str; 3] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Cluster/MemberList",
    "/grpc.health.v1.Health/",
];

impl Context {
    /// The rules for every call, by whichever way it comes, before its request is decoded. Returns its caller.
    pub(super) async fn check_call(
        &self,
        method: &Method,
        headers: &HeaderMap,
        connection: &ConnectionAuth,
    ) -> Result<Caller, Status> {
        self.check_served(method, headers)?;
        let caller = self.authenticate(method, headers, connection).await?;
        if let Caller::User(name, _) = &caller {
            self.check_rate(method, name)?;
        }
        Ok(caller)
    }

    /// Clients give up their leases and watches after this error, and root must be able to lift its own limit.
    fn check_rate(&self, method: &Method, user: &Arc<str>) -> Result<(), Status> {
        match rate_limit(&self.published().quotas, user) {
            Some(limit)
                if !method.kind.has_request_stream()
                    && !method.is_admin
                    && !self.rate_limits.allows(user, limit, Instant::now()) =>
            {
                metrics::OVER_QUOTA.with_label_values(&["rate"]).inc();
                Err(status::rate_exceeded(user, limit))
            }
            _ => Ok(()),
        }
    }

    /// Rejects a call that this member does not serve now, whatever its request says.
    fn check_served(&self, method: &Method, headers: &HeaderMap) -> Result<(), Status> {
        let (path, published) = (method.path, self.published());
        if self.is_learner(&published) && !SERVED_BY_LEARNERS.contains(&path) && !method.is_admin {
            return Err(status::not_supported_for_learner());
        }
        let mut versions = metadata::get_all(headers, "client-api-version");
        if versions.any(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(status::invalid_client_api_version());
        }
        if let Some(error) = &published.rejection
            && !method.is_admin
            && !SERVED_WITHOUT_DATA.iter().any(|it| path.starts_with(it))
        {
            return Err(status::from_request_error(error));
        }
        // The first entries that a new member gets are from before auth was enabled.
        if !self.has_joined(&published)
            && !SERVED_BEFORE_JOINING.iter().any(|it| path.starts_with(it))
        {
            return Err(status::no_leader());
        }
        if published.leader.is_none() && require_leader::is_required(headers) {
            return Err(status::no_leader());
        }
        Ok(())
    }

    /// Decides what an operation needs. A rejection that may be due to a stale view is checked again in a current one.
    pub(super) async fn admit(&self, operation: Operation<'_>) -> Result<Admission, Status> {
        use AdmissionError::{Denied, NoSpace, NotCapable};
        let limits = &self.limits.admission;
        let mut admitted = admit(operation, &self.published(), limits);
        if let Err(Denied(_) | NotCapable | NoSpace(_)) = admitted {
            self.catch_up().await?;
            admitted = admit(operation, &self.published(), limits);
        }
        admitted.map_err(|error| self.reject(operation, error))
    }

    fn reject(&self, operation: Operation<'_>, error: AdmissionError) -> Status {
        let command = match operation {
            Operation::Command(command) | Operation::Batch(command) => Some(command),
            _ => None,
        };
        let status = match error {
            AdmissionError::Invalid(error) => status::from_kv(&error),
            AdmissionError::Denied(error) => status::from_auth(error),
            AdmissionError::TooLarge => status::request_too_large(),
            AdmissionError::NoSpace(error) => {
                self.no_space(&error, command.map_or(&Caller::Anonymous, Command::caller))
            }
            AdmissionError::NotCapable => Status::failed_precondition("etcdserver: not capable"),
        };
        if let Some(mut access) = command.and_then(|it| self.access_log.command(it)) {
            access.end_with(status.code());
        }
        status
    }

    /// Admits a read, and waits until the published view may answer it.
    pub(crate) async fn admit_read(&self, operation: Operation<'_>) -> Result<(), Status> {
        if matches!(operation, Operation::Range(range, _) if !range.serializable)
            && self.is_learner(&self.published())
        {
            return Err(status::not_supported_for_learner());
        }
        let admission = self.admit(operation).await?;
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
