//! Finds out who makes a call, from its token or else from the client certificate of its connection.

use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::auth::token::SimpleToken;
use tonic::Status;

use super::request::AdmittedRequest;
use crate::auth::ConnectionAuth;
use crate::rpc::metadata;

/// Returns the caller. A bad token is not an error here: it yields [`Caller::InvalidToken`], which authorization denies.
///
/// # Errors
/// If the token may be newer than this member's state, and the member cannot catch up.
pub(super) async fn identify(
    request: &AdmittedRequest,
    headers: &HeaderMap,
    connection: &ConnectionAuth,
) -> Result<Caller, Status> {
    let Some(token) = metadata::token(headers) else {
        return Ok(connection.by_certificate.clone());
    };
    let authenticator = &request.context.auth;
    let caller = authenticator.identify(token, connection).await;
    if caller != Caller::InvalidToken {
        return Ok(caller);
    }
    let Some(simple) = SimpleToken::parse(token) else {
        return Ok(caller);
    };
    // Another member may have issued the token at a log index that this one has not applied yet.
    if request.context.published().applied < simple.index {
        request.catch_up().await?;
    }
    Ok(authenticator.identify(token, connection).await)
}
