//! The request that admission hands to a handler, and the checks of its message, which the core decides.

use std::sync::Arc;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::{RequestError, SpaceError};
use metastore_core::member::admission::{Admission, AdmissionError, Operation, admit};
use tonic::Status;

use super::context::Context;
use crate::overload::Call;
use crate::rpc::methods::Method;
use crate::rpc::status;
use crate::traces::{Span, operations};

/// A linearizable read of anything but keys.
pub(crate) const LINEARIZABLE: Operation<'_> = Operation::Read {
    serializable: false,
};

/// A call that has passed [`admit`](super::admit). Cloning it copies pointers.
#[derive(Clone)]
pub(crate) struct AdmittedRequest {
    pub(crate) context: Arc<Context>,
    /// The budgets and deadlines of the call. They are released when the last clone is dropped.
    pub(crate) call: Arc<Call>,
    pub(crate) caller: Caller,
    /// Private to admission, so that nothing else can build a request.
    pub(super) method: &'static Method,
}

impl AdmittedRequest {
    pub(crate) fn method(&self) -> &'static Method {
        self.method
    }

    /// The command that executes `request` with the permissions of the caller.
    pub(crate) fn command(&self, request: Request) -> Command {
        Command::new(request, self.caller.clone())
    }

    /// This request for a stream or a long wait, which outlives the expiry of its token. See [`Caller::long_lived`].
    pub(crate) fn long_lived(&self) -> Self {
        Self {
            caller: self.caller.clone().long_lived(),
            ..self.clone()
        }
    }

    /// Begins the span of one request of a stream, if the call is traced.
    pub(crate) fn span(&self, operation: impl FnOnce() -> operations::Operation) -> Option<Span> {
        self.call.rpc.get()?.child(operation)
    }

    /// Logs a change that an administrator has made through this member.
    pub(crate) fn log_change(&self, what: &str) {
        match &self.caller {
            Caller::User(name, _) => tracing::info!(by = &**name, "{what}"),
            _ => tracing::info!("{what}"),
        }
    }

    /// Asks the core whether an operation is valid and allowed, and whether it needs a read index or a proposal.
    ///
    /// # Errors
    /// etcd's status for the rejection. One that a stale view may have caused is first confirmed in a current view.
    pub(crate) async fn check(&self, operation: Operation<'_>) -> Result<Admission, Status> {
        use AdmissionError::{Denied, NoSpace, NotCapable};
        let (context, limits) = (&*self.context, &self.context.limits.admission);
        self.call
            .rpc
            .get()
            .inspect(|it| it.describe(operation, &self.caller));
        let mut admitted = admit(operation, &context.published(), limits);
        if let Err(Denied(_) | NotCapable | NoSpace(_)) = admitted {
            self.catch_up().await?;
            admitted = admit(operation, &context.published(), limits);
        }
        admitted.map_err(|error| self.reject(operation, error))
    }

    fn reject(&self, operation: Operation<'_>, error: AdmissionError) -> Status {
        let status = match error {
            AdmissionError::Invalid(error) => status::from_kv(&error),
            AdmissionError::Denied(error) => status::from_auth(error),
            AdmissionError::TooLarge => status::request_too_large(),
            AdmissionError::NoSpace(error) => self.no_space(&error),
            AdmissionError::NotCapable => Status::failed_precondition("etcdserver: not capable"),
        };
        if let Operation::Command(command) | Operation::Batch(command) = operation
            && let Some(mut entry) = self.context.access_log.command(&self.call, command)
        {
            entry.end_with(status.code());
        }
        status
    }

    pub(super) fn no_space(&self, error: &SpaceError) -> Status {
        let report = &self.context.space_report;
        report.status(error, &self.caller, &self.context.published())
    }

    /// Checks a read, and waits until the published view may answer it.
    pub(crate) async fn admit_read(&self, operation: Operation<'_>) -> Result<(), Status> {
        if matches!(operation, Operation::Range(range, _) if !range.serializable)
            && self.context.is_learner(&self.context.published())
        {
            return Err(status::not_supported_for_learner());
        }
        let admission = self.check(operation).await?;
        self.prepare_read(admission).await
    }

    /// Waits until the published view may answer a read that has passed [`Self::check`].
    pub(crate) async fn prepare_read(&self, admission: Admission) -> Result<(), Status> {
        if admission != Admission::ReadIndex {
            return Ok(());
        }
        let read_index = self.context.member.read_index(Some(&self.call)).await;
        read_index.map_err(|error| status::from_request_error(&error))
    }

    /// Waits until the published view has every acknowledged change of permissions. A member that is corrupt or has no
    /// leader does not wait, because an operator has to be able to reach it.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let context = &self.context;
        if context.published().reads_need_no_quorum || context.published().leader.is_none() {
            return Ok(());
        }
        self.catch_up_with_leader().await
    }

    /// Like [`Self::catch_up`], but waits for a leader if there is none.
    pub(crate) async fn catch_up_with_leader(&self) -> Result<(), Status> {
        // Boxed, so that this rare wait does not enlarge the future of every call.
        match Box::pin(self.context.member.read_index(Some(&self.call))).await {
            Ok(()) | Err(RequestError::Corrupt) => Ok(()),
            Err(error) => Err(status::from_request_error(&error)),
        }
    }
}

#[cfg(test)]
impl AdmittedRequest {
    /// An anonymous unary call on a connection of its own.
    pub(crate) fn alone(context: &Context) -> Self {
        Self {
            context: Arc::new(context.clone()),
            call: Call::alone(),
            caller: Caller::Anonymous,
            method: &crate::rpc::methods::METHODS[0],
        }
    }
}
