//! Rejects the calls that this member cannot serve in its present condition, whatever their requests say, and passes those of
//! etcd's Go client on to its next endpoint.
//!
//! That client (3.7.4) calls all its endpoints in turn, and never repeats a write after `no leader`. But it repeats any unary
//! call after DEADLINE_EXCEEDED while its caller still has time, and resumes a stream after a plain UNAVAILABLE.

use std::time::Duration;

use http::HeaderMap;
use metastore_core::state::published::Published;
use tonic::Status;

use super::context::Context;
use crate::overload::{Call, CallKind};
use crate::rpc::methods::Method;
use crate::rpc::{metadata, status};

/// The client makes 100 attempts, 25 ms apart. With this pause, one that has no other endpoint keeps trying for 22 seconds.
const PASS_ON_PAUSE: Duration = Duration::from_millis(200);

/// Runs the checks in the order of etcd's interceptors, and marks the call if it may be passed on.
pub(super) fn check(
    context: &Context,
    published: &Published,
    (call, method): (&Call, &Method),
    headers: &HeaderMap,
) -> Result<(), Status> {
    if !method.served.by_learners && context.is_learner(published) {
        return Err(status::not_supported_for_learner());
    }
    let condition = &published.condition;
    let lacks_leader = published.leader.is_none()
        && metadata::requires_leader(headers)
        && !may_be_resumed(context, method, headers);
    for version in metadata::get_all(headers, "client-api-version") {
        if std::str::from_utf8(version.as_bytes()).is_err() {
            return Err(status::invalid_client_api_version());
        }
        // The caller has asked for etcd's error, but a member that is closed would not have answered at all.
        if (!lacks_leader || condition.is_closed()) && is_repeated(method) && is_go(headers) {
            call.allow_passing_on(
                method.kind == CallKind::Watch && metadata::token(headers).is_some(),
            );
        }
    }
    if let Some(error) = condition.rejection()
        && !method.served.without_data
    {
        return Err(
            match call.may_be_passed_on() && condition.passes_calls_on() {
                true => status::no_leader(),
                false => status::from_request_error(&error),
            },
        );
    }
    // Its users and permissions may be as old as its keys.
    let is_withheld = condition.is_closed() && method.served.shows_keys;
    // The first entries that a new member receives are from before auth was enabled.
    let is_early = !method.served.before_joining && !context.has_joined(published);
    match is_withheld || is_early || lacks_leader {
        true => Err(status::no_leader()),
        false => Ok(()),
    }
}

/// Whether the Go client repeats or resumes such a call, and any member will do. A call that is served without data is an
/// operator's, and is meant for this member.
fn is_repeated(method: &Method) -> bool {
    let is_lock = method.waits.for_other_clients && !method.waits.forever;
    (method.kind != CallKind::LongLived || is_lock) && !method.served.without_data
}

/// Whether a watch may be one that this member has just passed on, and that has come back because its client has no other
/// endpoint. Had it stayed, it would have got `no leader` only after three election timeouts without one. Passing on begins
/// after the first of them, so the watch is admitted during the other two.
fn may_be_resumed(context: &Context, method: &Method, headers: &HeaderMap) -> bool {
    let is_recent = |time| time <= 2 * context.limits.election_timeout;
    method.kind == CallKind::Watch
        && is_go(headers)
        && context.member.passing_for().is_some_and(is_recent)
}

fn is_go(headers: &HeaderMap) -> bool {
    let agent = metadata::get(headers, "user-agent").map_or(&[][..], |it| it.as_bytes());
    agent
        .split(|it| *it == b' ')
        .any(|it| it.starts_with(b"grpc-go/"))
}

/// The status that makes the client of a marked call try its next endpoint. `None` unless the call has failed with `no leader`,
/// which means that it has had no effect.
pub(crate) async fn pass_on(call: &Call, failure: &Status) -> Option<Status> {
    if !call.may_be_passed_on() || failure.message() != status::NO_LEADER {
        return None;
    }
    tokio::time::sleep_until(call.arrived() + PASS_ON_PAUSE).await;
    Some(match call.kind.has_request_stream() {
        true => status::passed_on(),
        false => status::deadline_exceeded(),
    })
}
