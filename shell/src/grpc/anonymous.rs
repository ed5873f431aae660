//! Keeps callers without credentials out of the budgets of users while auth is enabled.
//!
//! A call is counted when its headers arrive, but identifying its caller may take a signature check or a read index. So
//! the call starts in the budgets of its likely caller, and moves when the caller is known, before its request is read.
//! Only a valid token or certificate makes a user the likely caller.

use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::api::error::AuthError;
use metastore_core::auth::Access;
use tonic::Status;

use super::authorization::token_of;
use super::methods::{Method, Right};
use super::{Context, status};
use crate::auth::ConnectionAuth;
use crate::overload::{Call, Overloaded, Pool};

/// A longer request of a caller who is not a user is denied without being decoded. Shorter ones are decoded, because
/// etcd reports an invalid request before a missing user.
const REQUEST_BYTES_MAX: usize = 64 << 10;

impl Context {
    /// The budgets in which a call starts. `method` is `None` for probes and other plain HTTP.
    #[inline]
    pub(crate) fn first_pool(
        &self,
        method: Option<&Method>,
        headers: &HeaderMap,
        connection: &ConnectionAuth,
    ) -> Pool {
        let is_likely_user = || {
            method.is_some_and(|it| it.right != Right::Nothing)
                && (connection.had_user()
                    || token_of(headers).is_some_and(|it| self.auth.knows(it)))
        };
        match !self.published().auth.is_enabled() || is_likely_user() {
            true => Pool::Users,
            false => Pool::Anonymous,
        }
    }

    /// Moves a call to the budgets of its caller.
    ///
    /// # Errors
    /// If those have no capacity for it.
    pub(super) async fn assign_pool(
        &self,
        call: &Call,
        method: &Method,
        caller: &Caller,
        connection: &ConnectionAuth,
    ) -> Result<(), Status> {
        let find_denial = || self.published().authorize(caller, Access::AnyUser).err();
        let mut denial = find_denial();
        let mut moved = move_call(call, caller, denial, connection);
        // This member may be behind. Calls of the other methods have their denial confirmed before they are read.
        if denial.is_some() && matches!(method.right, Right::Handler(_)) {
            // A call that did not fit must not wait in the budgets of users.
            moved.map_err(|Overloaded| rejection(call))?;
            self.catch_up().await?;
            denial = find_denial();
            moved = move_call(call, caller, denial, connection);
        }
        moved.map_err(|Overloaded| rejection(call))
    }

    /// The same for a call of the gateway, whose request is read before its service is called.
    pub(crate) async fn assign_pool_early(
        &self,
        call: &Call,
        method: &Method,
        headers: &HeaderMap,
        connection: &ConnectionAuth,
    ) -> Result<(), Status> {
        if method.right == Right::Nothing || !self.published().auth.is_enabled() {
            return Ok(());
        }
        let caller = self.identify(headers, connection).await?;
        self.assign_pool(call, method, &caller, connection).await
    }
}

fn move_call(
    call: &Call,
    caller: &Caller,
    denial: Option<AuthError>,
    connection: &ConnectionAuth,
) -> Result<(), Overloaded> {
    connection.set_had_user(denial.is_none() && matches!(caller, Caller::User(..)));
    let pool = denial.map_or(Pool::Users, |_| Pool::Anonymous);
    call.move_to(pool, denial)
}

/// Reserves memory for a message of so many bytes.
///
/// # Errors
/// If the budget has no capacity for it, or if it is too long for a caller who is not a user.
pub(crate) fn reserve_request(call: &Call, bytes: usize) -> Result<(), Status> {
    if bytes > REQUEST_BYTES_MAX && call.denial().is_some() {
        return Err(rejection(call));
    }
    call.reserve_request(bytes)
        .map_err(|Overloaded| rejection(call))
}

/// A caller who is not a user gets the error that the call would have ended with, so that clients log in again.
fn rejection(call: &Call) -> Status {
    call.denial()
        .map_or_else(|| Overloaded.into(), status::from_auth)
}
