//! Rejects the calls that this member cannot serve in its present state, whatever their requests say.

use http::HeaderMap;
use metastore_core::state::published::Published;
use tonic::Status;

use super::context::Context;
use crate::rpc::methods::Method;
use crate::rpc::{metadata, status};

/// Runs the checks in the order of etcd's interceptors.
pub(super) fn check(
    context: &Context,
    published: &Published,
    method: &Method,
    headers: &HeaderMap,
) -> Result<(), Status> {
    if !method.served.by_learners && context.is_learner(published) {
        return Err(status::not_supported_for_learner());
    }
    let mut versions = metadata::get_all(headers, "client-api-version");
    if versions.any(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
        return Err(status::invalid_client_api_version());
    }
    if let Some(error) = &published.rejection
        && !method.served.without_data
    {
        return Err(status::from_request_error(error));
    }
    // The first entries that a new member receives are from before auth was enabled.
    if !method.served.before_joining && !context.has_joined(published) {
        return Err(status::no_leader());
    }
    if published.leader.is_none() && metadata::requires_leader(headers) {
        return Err(status::no_leader());
    }
    Ok(())
}
