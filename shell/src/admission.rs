//! Decides whether a call may run, and when. The direct path, tonic and the JSON gateway all come through here.
//!
//! A call passes these steps in this order:
//!
//! 1. [`count`] charges it to the budgets of its connection as soon as its headers arrive.
//! 2. [`admit`] runs every check that does not need the request message, and returns an [`AdmittedRequest`].
//! 3. Its handler has the message checked by the core. A write does so with [`AdmittedRequest::write`] or
//!    [`AdmittedRequest::propose`], and a read with [`AdmittedRequest::admit_read`].

mod authentication;
mod authorization;
mod availability;
pub(crate) mod blocking_read;
mod budgets;
mod context;
mod no_space;
mod rate_limit;
mod request;
pub(crate) mod timeouts;
mod write_permit;

use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::error::RequestError;
use metastore_core::api::lock::LockRequest;
use metastore_core::api::response::CommandResponse;
use metastore_core::member::admission::Operation;
use tonic::Status;

pub(crate) use self::availability::pass_on;
pub(crate) use self::context::{Context, HeaderIds, RequestLimits};
pub(crate) use self::request::{AdmittedRequest, LINEARIZABLE};
pub(crate) use self::write_permit::txn_of;
use crate::access_log::Entry;
use crate::auth::ConnectionAuth;
use crate::member::lock_call::LockCall;
use crate::overload::{Call, ConnectionLoad, Overloaded, Pool};
use crate::rpc::methods::{Method, Permission};
use crate::rpc::status;

/// Charges a call whose headers have just arrived to the budgets of its likely caller. It never waits, so a rejection
/// is cheap. `method` is `None` for probes and other plain HTTP.
///
/// # Errors
/// If the connection has used up its budget, or sends writes faster than they are committed.
pub(crate) fn count<B>(
    context: &Context,
    load: &Arc<ConnectionLoad>,
    method: Option<&'static Method>,
    request: &http::Request<B>,
    connection: &ConnectionAuth,
) -> Result<Arc<Call>, Overloaded> {
    let pool = budgets::first_pool(context, method, request.headers(), connection);
    match budgets::charge(load, pool, request, method) {
        // An overloaded member is alive and must tell its probes so. Each connection is guaranteed a call in this pool.
        Err(Overloaded) if method.is_none() && request.version() < http::Version::HTTP_2 => {
            budgets::charge(load, Pool::Anonymous, request, None)
        }
        charged => charged,
    }
}

/// Admits a counted call before its request message is decoded.
///
/// # Errors
/// etcd's status for the first check that fails. The call has had no effect.
pub(crate) async fn admit(
    context: &Arc<Context>,
    call: &Arc<Call>,
    method: &'static Method,
    headers: &HeaderMap,
    connection: &ConnectionAuth,
) -> Result<AdmittedRequest, Status> {
    // 1. Does this member serve the method in its present state?
    let has_auth = {
        let published = context.published();
        availability::check(context, &published, (call, method), headers)?;
        published.auth.is_enabled()
    };
    let mut request = AdmittedRequest {
        context: Arc::clone(context),
        call: Arc::clone(call),
        caller: Caller::Anonymous,
        method,
    };
    if method.permission == Permission::Nothing {
        return Ok(request);
    }
    // 2. Who is the caller?
    request.caller = authentication::identify(&request, headers, connection).await?;
    // 3. Does the call fit into the budgets of that caller?
    if has_auth || call.pool() == Pool::Anonymous {
        budgets::assign_pool(&request, connection).await?;
    }
    // 4. Does the caller have the permission that the method needs?
    if let Some(access) = authorization::required_access(method) {
        authorization::check(&request, access).await?;
        // The check may have waited until this member knew the user.
        if call.denial().is_some() {
            budgets::assign_pool(&request, connection).await?;
        }
    }
    // 5. Is the caller within its rate limit? A token from before a password change names the user too, but it is in
    // the anonymous pool and must not use up that user's rate.
    if let Caller::User(name, _) = &request.caller
        && call.pool() == Pool::Users
    {
        let quotas = &context.published().quotas;
        context.rate_limits.check(quotas, method, name)?;
    }
    Ok(request)
}

impl AdmittedRequest {
    /// Checks a put or a delete, waits for its write permit, proposes it, and returns its response.
    ///
    /// # Errors
    /// See [`Self::check`], [`Self::wait_for_write_permit`] and [`Self::propose_checked`].
    pub(crate) async fn write(&self, command: Command) -> Result<CommandResponse, Status> {
        self.check(Operation::Command(&command)).await?;
        self.call.request_decoded(command.encoded_len())?;
        self.wait_for_write_permit(&command).await?;
        self.propose_checked(command).await
    }

    /// Checks and proposes a command without a write permit. Only the KV and Batch services take those.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandResponse, Status> {
        self.check(Operation::Command(&command)).await?;
        self.propose_checked(command).await
    }

    /// Puts a command that has passed [`Self::check`] into the member's queue, and waits until it is applied.
    ///
    /// # Errors
    /// The error of applying it. After a timeout or a change of leaders it may still be applied.
    pub(crate) async fn propose_checked(
        &self,
        command: Command,
    ) -> Result<CommandResponse, Status> {
        let entry = self.context.access_log.command(&self.call, &command);
        let proposing = self.context.member.propose(Some(&self.call), command);
        self.end_proposal(entry, proposing.await)
    }

    /// Like [`Self::propose`] for the transaction that begins a Lock or Campaign call. Also returns that call.
    pub(crate) async fn propose_lock_key(
        &self,
        request: LockRequest,
    ) -> Result<(LockCall, CommandResponse), Status> {
        let (context, call) = (&self.context, &self.call);
        self.check(Operation::Command(&request.create)).await?;
        let entry = context.access_log.command(call, &request.create);
        // The member waits for the result however long that takes, but the client must get its answer in time.
        let limit = context.limits.request_timeout + Duration::from_millis(500);
        let locked = tokio::time::timeout(limit, context.member.lock(call, request)).await;
        let (lock_call, response) = match locked.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(locked) => locked,
            Err(error) => return Err(self.end_proposal(entry, Err(error)).expect_err("it failed")),
        };
        let created = self.end_proposal(entry, Ok(response.created))?;
        if let Some((command, written)) = response.rewrite {
            self.end_proposal(context.access_log.command(call, &command), Ok(written))?;
        }
        Ok((lock_call, created))
    }

    #[inline]
    fn end_proposal(
        &self,
        entry: Option<Box<Entry<'_>>>,
        result: Result<CommandResponse, RequestError>,
    ) -> Result<CommandResponse, Status> {
        let result = result.map_err(|error| match error {
            RequestError::NoSpace(error) => self.no_space(&error),
            error => status::from_write_error(&error),
        });
        if let Some(mut entry) = entry {
            entry.end_command(&result);
        }
        result
    }
}
