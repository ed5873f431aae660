//! Who makes a call, and whether that caller may.
//!
//! This member may be behind. A right that it still sees is checked again where it counts: at the log index of a write,
//! and in the view that answers a read. A right that it does not see yet is why every denial is confirmed after a read
//! index. So the first request after a change finds that change, on any member.

use http::{HeaderMap, HeaderValue};
use metastore_core::api::auth::Caller;
use metastore_core::api::error::RequestError;
use metastore_core::auth::Access;
use metastore_core::auth::token::{self, SimpleToken};
use tokio::task::futures::TaskLocalFuture;
use tonic::Status;

use super::methods::{Method, Right};
use super::{Context, metadata, status};
use crate::auth::ConnectionAuth;

tokio::task_local! {
    static CALLER: Caller;
}

/// Runs a handler for a caller.
pub(super) fn scope<F: Future>(caller: Caller, handler: F) -> TaskLocalFuture<Caller, F> {
    CALLER.scope(caller, handler)
}

/// The caller of the running handler. Streams and spawned tasks have to take it with them, or they are anonymous.
pub(super) fn caller() -> Caller {
    CALLER.try_with(Caller::clone).unwrap_or_default()
}

/// Logs what an administrator has done, on the member that was asked.
pub(super) fn log_change(what: &str) {
    match caller() {
        Caller::User(name, _) => tracing::info!(by = &*name, "{what}"),
        _ => tracing::info!("{what}"),
    }
}

/// The token in the metadata of a call.
pub(super) fn token_of(headers: &HeaderMap) -> Option<&[u8]> {
    let value = |name| metadata::get(headers, name).map(HeaderValue::as_bytes);
    token::from_metadata(value("token"), value("authorization"))
}

impl Context {
    /// Checks the right of a method that does not depend on the request.
    pub(super) async fn authorize_method(
        &self,
        method: &Method,
        caller: &Caller,
    ) -> Result<(), Status> {
        let access = match method.right {
            Right::Nothing | Right::Handler(_) => return Ok(()),
            Right::NoBadToken => Access::Public,
            Right::AnyUser => Access::AnyUser,
            Right::Root if method.is_admin => {
                return Box::pin(self.authorize_operator(caller)).await;
            }
            Right::Root => Access::Root,
        };
        self.authorize(caller, access).await
    }

    /// Like any check for root. But an operator must not wait for a quorum that is being lost: after an election timeout
    /// this member goes by what it knows, as it does without a leader.
    async fn authorize_operator(&self, caller: &Caller) -> Result<(), Status> {
        let authorizing = self.authorize(caller, Access::Root);
        match tokio::time::timeout(self.limits.election_timeout, authorizing).await {
            Ok(Ok(())) => Ok(()),
            _ => self
                .published()
                .authorize(caller, Access::Root)
                .map_err(status::from_auth),
        }
    }

    /// Finds the caller by its token or its certificate.
    pub(super) async fn identify(
        &self,
        headers: &HeaderMap,
        connection: &ConnectionAuth,
    ) -> Result<Caller, Status> {
        let Some(token) = token_of(headers) else {
            return Ok(connection.by_certificate.clone());
        };
        let caller = self.auth.identify(token, connection).await;
        if caller != Caller::InvalidToken {
            return Ok(caller);
        }
        let Some(simple) = SimpleToken::parse(token) else {
            return Ok(caller);
        };
        if self.published().applied < simple.index {
            self.catch_up().await?;
        }
        Ok(self.auth.identify(token, connection).await)
    }

    /// Checks an access. What needs root is always checked after a read index: not all of it passes through the log.
    pub(super) async fn authorize(
        &self,
        caller: &Caller,
        access: Access<'_>,
    ) -> Result<(), Status> {
        let needs_root = matches!(access, Access::Root) && self.published().auth.is_enabled();
        if needs_root || self.published().authorize(caller, access).is_err() {
            self.catch_up().await?;
            return self
                .published()
                .authorize(caller, access)
                .map_err(status::from_auth);
        }
        Ok(())
    }

    /// Waits until the published view has all acknowledged changes of rights. A member without a leader, and a corrupt
    /// one, go by what they know: an operator has to reach them.
    pub(super) async fn catch_up(&self) -> Result<(), Status> {
        if self.published().reads_need_no_quorum || self.published().leader.is_none() {
            return Ok(());
        }
        self.wait_for_rights().await
    }

    /// The same, but it waits for a leader.
    pub(super) async fn wait_for_rights(&self) -> Result<(), Status> {
        // Boxed, so that this rare wait adds nothing to the size of every call.
        match Box::pin(self.member.read_index()).await {
            Ok(()) | Err(RequestError::Corrupt) => Ok(()),
            Err(error) => Err(status::from_request_error(&error)),
        }
    }
}
