//! Checks the permissions of a caller.
//!
//! This member may be behind the cluster. A permission that it still sees, although it was revoked, is checked again at
//! the log index of a write and in the view that answers a read. A permission that it does not see yet is found because
//! every denial is confirmed after a read index. So the first request after a change observes it, on any member.

use http_body_util::BodyExt;
use metastore_core::auth::Access;
use tonic::Status;
use tonic::body::Body;

use super::request::AdmittedRequest;
use crate::rpc::methods::{Method, Permission};
use crate::rpc::request_body::RequestBody;
use crate::rpc::status;

/// The access that every call of a method needs, or `None` if that depends on the request or there is none.
pub(super) fn required_access(method: &Method) -> Option<Access<'static>> {
    match method.permission {
        Permission::Nothing | Permission::Handler(_) => None,
        Permission::NoBadToken => Some(Access::Public),
        Permission::AnyUser => Some(Access::AnyUser),
        Permission::Root => Some(Access::Root),
    }
}

/// Checks the access that [`required_access`] returned.
pub(super) async fn check(request: &AdmittedRequest, access: Access<'_>) -> Result<(), Status> {
    let authorizing = request.authorize(access);
    if !request.method.is_admin() {
        return authorizing.await;
    }
    // An operator must not wait for a quorum that is being lost. After an election timeout this member decides by what
    // it knows, as it does without a leader.
    let timeout = request.context.limits.election_timeout;
    match Box::pin(tokio::time::timeout(timeout, authorizing)).await {
        Ok(Ok(())) => Ok(()),
        _ => request.authorize_locally(access),
    }
}

impl AdmittedRequest {
    /// Wraps the body of this request so that the method's permission is checked again when the body ends. A client
    /// could otherwise hold its message back, and have it served after the permission was revoked. The published view
    /// is enough here, because a member that has not applied the revocation has no later data either.
    pub(crate) fn authorize_at_end(&self, body: RequestBody) -> Body {
        let Some(access) = required_access(self.method) else {
            return Body::new(body);
        };
        let request = self.clone();
        let denial = async move { request.authorize_locally(access).err().map(Err) };
        Body::new(body.with_trailers(denial))
    }

    /// Checks that the caller has an access. Access as root is always checked after a read index, because not
    /// everything that root does passes through the raft log.
    ///
    /// # Errors
    /// etcd's auth error, or the error of the read index.
    pub(crate) async fn authorize(&self, access: Access<'_>) -> Result<(), Status> {
        let needs_root =
            matches!(access, Access::Root) && self.context.published().auth.is_enabled();
        if needs_root || self.authorize_locally(access).is_err() {
            self.catch_up().await?;
            return self.authorize_locally(access);
        }
        Ok(())
    }

    /// Checks an access in the published view, which may be stale.
    pub(crate) fn authorize_locally(&self, access: Access<'_>) -> Result<(), Status> {
        let authorized = self.context.published().authorize(&self.caller, access);
        authorized.map_err(status::from_auth)
    }
}
