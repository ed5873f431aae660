//! Charges calls to the budgets of `overload`, and keeps callers without credentials out of the budgets of users while
//! auth is enabled.
//!
//! A call is counted when its headers arrive, but identifying its caller may take a signature check or a read index. So
//! the call starts in the budgets of its likely caller, and moves when the caller is known, before its request is read.
//! Only a valid token or certificate makes a user the likely caller.

use std::sync::{Arc, LazyLock};

use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::auth::Access;
use parking_lot::Mutex;
use tonic::Status;

use super::context::Context;
use super::request::AdmittedRequest;
use crate::auth::ConnectionAuth;
use crate::logging::rate_limit::LogRateLimit;
use crate::metrics::{REJECTED_CALLS, Rpc};
use crate::overload::{Call, CallKind, ConnectionLoad, Overloaded, Pool};
use crate::rpc::methods::{Method, Permission};
use crate::rpc::{deadline, metadata, status};

/// The memory that a header takes beside its text, in bytes.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// The pool in which a call starts.
#[inline]
pub(super) fn first_pool(
    context: &Context,
    method: Option<&Method>,
    headers: &HeaderMap,
    connection: &ConnectionAuth,
) -> Pool {
    let is_likely_user = || {
        method.is_some_and(|it| it.permission != Permission::Nothing)
            && (connection.had_user()
                || metadata::token(headers).is_some_and(|it| context.auth.knows(it)))
    };
    match !context.published().auth.is_enabled() || is_likely_user() {
        true => Pool::Users,
        false => Pool::Anonymous,
    }
}

/// Charges a new call and its headers to a pool, and starts its metrics.
pub(super) fn charge<B>(
    connection: &Arc<ConnectionLoad>,
    pool: Pool,
    request: &http::Request<B>,
    method: Option<&'static Method>,
) -> Result<Arc<Call>, Overloaded> {
    let (uri, headers) = (request.uri(), request.headers());
    let kind = method.map_or(CallKind::Unary, |method| method.kind);
    let fields = headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES);
    let target = uri.path_and_query().map_or(0, |it| it.as_str().len());
    let start = |it: &'static Method| {
        Rpc::start(
            &it.details().metrics,
            it.path,
            kind == CallKind::Unary,
            connection.address,
            request,
        )
    };
    connection.call_rate.count();
    let backpressure = match method.is_some_and(|it| it.waits.for_write_permit) {
        true => connection.admit_write(),
        false => Ok(()),
    };
    let call = backpressure.and_then(|()| {
        let (bytes, timeout) = (
            target + fields.sum::<usize>(),
            deadline::client_timeout(headers),
        );
        Call::new(connection, pool, kind, bytes, timeout)
    });
    match (&call, method) {
        (Ok(call), Some(it)) => _ = call.rpc.get_or_init(|| start(it)),
        (Err(Overloaded), Some(it)) => start(it).finish(status::overloaded(method).code()),
        (_, None) => {}
    }
    call.inspect_err(|_| report_rejection(connection))
}

/// Names the client. The budget has logged which limit it is.
#[cold]
fn report_rejection(connection: &ConnectionLoad) {
    static LOG_LIMIT: LazyLock<Mutex<LogRateLimit>> = LazyLock::new(Mutex::default);
    REJECTED_CALLS.inc();
    if LOG_LIMIT
        .try_lock()
        .is_some_and(|mut it| it.allows("client", tokio::time::Instant::now()))
    {
        tracing::warn!(
            remote = connection.address.map(|it| it.to_string()),
            "a client sends too many requests"
        );
    }
}

/// Moves a call to the pool of its caller.
///
/// # Errors
/// If that pool has no capacity for it.
pub(super) async fn assign_pool(
    request: &AdmittedRequest,
    connection: &ConnectionAuth,
) -> Result<(), Status> {
    let (call, caller) = (&request.call, &request.caller);
    let move_call = || {
        let denial = request
            .context
            .published()
            .authorize(caller, Access::AnyUser)
            .err();
        connection.set_had_user(denial.is_none() && matches!(caller, Caller::User(..)));
        let moved = call.move_to(denial.map_or(Pool::Users, |_| Pool::Anonymous), denial);
        moved
            .map(|()| denial)
            .map_err(|Overloaded| status::over_budget(call))
    };
    // This member may be behind, so it confirms a denial. For other methods the authorization that follows does that.
    if move_call()?.is_some() && matches!(request.method.permission, Permission::Handler(_)) {
        request.catch_up().await?;
        move_call()?;
    }
    Ok(())
}
