//! Converts errors to etcd's statuses, with the exact code and text. Clients recognise an error by its text.

use metastore_core::api::error::NoResponse;
use metastore_core::api::error::{
    AuthError, KvError, LeaseError, MembershipError, RequestError, SpaceError, TransferError,
};
use tonic::{Code, Status};

use super::methods::{Method, Permission};
use crate::overload::{Call, Overloaded};

pub(crate) const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

impl From<Overloaded> for Status {
    fn from(_: Overloaded) -> Self {
        from_request_error(&RequestError::TooManyRequests)
    }
}

/// The error for a call of this method that has no capacity.
pub(crate) fn overloaded(method: Option<&Method>) -> Status {
    match method.is_some_and(|it| it.permission == Permission::Nothing) {
        true => too_many_logins(),
        false => Overloaded.into(),
    }
}

/// The error for a call that does not fit into its budget. A caller who is not a user gets the auth error that the call
/// would have ended with, so that its client logs in again.
pub(crate) fn over_budget(call: &Call) -> Status {
    call.denial().map_or_else(|| Overloaded.into(), from_auth)
}

/// The error for a login that has no capacity. etcd's Go client logs in for each stream, and gives up its watches after
/// any code other than `Unavailable`.
pub(crate) fn too_many_logins() -> Status {
    Status::unavailable(TOO_MANY_REQUESTS)
}

/// The response is longer than etcd lets a gRPC message be.
pub(crate) fn message_too_large(bytes: usize) -> Status {
    Status::resource_exhausted(format!(
        "grpc: trying to send message larger than max ({bytes} vs. {})",
        i32::MAX
    ))
}

/// The request that would be proposed exceeds `--max-request-bytes`.
pub(crate) fn request_too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// The outcome belongs to another kind of request, so a member of the cluster has a bug.
pub(crate) fn unexpected_response(what: &str) -> Status {
    Status::internal(format!("{what} got the answer to another kind of request"))
}

/// The transaction was executed, but its response is too large for the raft log and for gRPC. The code is the one that
/// gRPC uses for a message that is too large to send.
pub(crate) fn response_too_large() -> Status {
    Status::resource_exhausted(
        "the transaction was executed, and its answer is too large to be sent",
    )
}

/// A quota is used up.
pub(crate) fn from_space(error: &SpaceError) -> Status {
    Status::resource_exhausted(error.to_string())
}

/// A user is beyond its rate limit.
pub(crate) fn rate_exceeded(user: &str, calls_per_second: u32) -> Status {
    Status::resource_exhausted(format!(
        "{TOO_MANY_REQUESTS}: user {user:?} is allowed {calls_per_second} calls a second"
    ))
}

/// The peer URLs of a member are invalid.
pub(crate) fn bad_member_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

/// This member is a learner.
pub(crate) fn not_supported_for_learner() -> Status {
    Status::failed_precondition("etcdserver: rpc not supported for learner")
}

/// This member knows no leader.
pub(crate) fn no_leader() -> Status {
    Status::unavailable(NO_LEADER)
}

pub(crate) const NO_LEADER: &str = "etcdserver: no leader";

/// Ends a stream of etcd's Go client, which resumes it elsewhere. Its `KeepAliveOnce` gives up after any of etcd's own texts.
pub(crate) fn passed_on() -> Status {
    Status::unavailable("this member cannot serve; try another one")
}

/// The server is shutting down.
pub(crate) fn server_stopped() -> Status {
    Status::unavailable(SERVER_STOPPED)
}

const SERVER_STOPPED: &str = "etcdserver: server stopped";

/// Changes the code of a status to `Unknown`, as etcd's Lock and Election services do with the errors that they pass
/// on.
///
/// An exceeded deadline keeps its code. So does a server shutdown, because that code tells clients to use another
/// member.
pub(crate) fn as_unknown(status: Status) -> Status {
    match status.code() {
        Code::DeadlineExceeded => status,
        _ if status.message() == SERVER_STOPPED => status,
        _ => Status::unknown(status.message()),
    }
}

/// The deadline of the call has passed, and it has had no effect.
pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The status of an error of auth.
pub(crate) fn from_auth(error: AuthError) -> Status {
    let code = match error {
        AuthError::InvalidToken => Code::Unauthenticated,
        AuthError::PermissionDenied => Code::PermissionDenied,
        AuthError::NoPasswordUser => Code::Unknown,
        AuthError::UserEmpty
        | AuthError::OldRevision
        | AuthError::AuthFailed
        | AuthError::RoleEmpty
        | AuthError::PermissionNotGiven
        | AuthError::InvalidManagement => Code::InvalidArgument,
        AuthError::NotEnabled
        | AuthError::RootUserMissing
        | AuthError::RootRoleMissing
        | AuthError::UserExists
        | AuthError::UserNotFound
        | AuthError::RoleExists
        | AuthError::RoleNotFound
        | AuthError::RoleNotGranted
        | AuthError::PermissionNotGranted => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

/// Converts an error of tonic to the status that grpc-go returns, or returns `None` if both are the same. They differ
/// for a message that is too large, before or after decompression, and for an unknown compression.
pub(crate) fn from_transport(error: &Status) -> Option<Status> {
    let text = error.message();
    match error.code() {
        Code::OutOfRange => {
            let numbers = text.strip_prefix("Error, decoded message length too large: found ")?;
            let (found, rest) = numbers.split_once(" bytes, the limit is: ")?;
            let limit = rest.strip_suffix(" bytes")?;
            let (found, limit): (u64, u64) = (found.parse().ok()?, limit.parse().ok()?);
            Some(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({found} vs. {limit})"
            )))
        }
        Code::ResourceExhausted => {
            let limit = text.strip_prefix("Error decompressing: size limit, of ")?;
            let (limit, _) = limit.split_once(" bytes, exceeded")?;
            Some(Status::resource_exhausted(format!(
                "grpc: received message after decompression larger than max {limit}"
            )))
        }
        Code::Unimplemented => {
            let encoding = text.strip_prefix("Content is compressed with `")?;
            let encoding = encoding.strip_suffix("` which isn't supported")?;
            Some(Status::unimplemented(format!(
                "grpc: Decompressor is not installed for grpc-encoding \"{encoding}\""
            )))
        }
        _ => None,
    }
}

/// The status of an error in a stream of requests.
pub(crate) fn from_request_stream(error: Status) -> Status {
    from_transport(&error).unwrap_or(error)
}

/// The status of an error of a key-value request.
pub(crate) fn from_kv(error: &KvError) -> Status {
    let code = match error {
        KvError::EmptyKey
        | KvError::KeyNotFound
        | KvError::ValueProvided
        | KvError::LeaseProvided
        | KvError::TooManyOperations
        | KvError::DuplicateKey
        | KvError::InvalidSortOption => Code::InvalidArgument,
        KvError::Compacted | KvError::FutureRevision => Code::OutOfRange,
        KvError::LeaseNotFound => Code::NotFound,
        KvError::Unreadable => Code::DataLoss,
        KvError::StreamSortUnsupported | KvError::StreamFilterUnsupported => Code::Unimplemented,
    };
    Status::new(code, error.to_string())
}

/// The status of an error of a lease request.
pub(crate) fn from_lease(error: &LeaseError) -> Status {
    let code = match error {
        LeaseError::NotFound => Code::NotFound,
        LeaseError::Exists => Code::FailedPrecondition,
        LeaseError::TtlTooLarge => Code::OutOfRange,
    };
    Status::new(code, error.to_string())
}

/// The status of an error of a membership change.
pub(crate) fn from_membership(error: MembershipError) -> Status {
    let code = match error {
        MembershipError::IdExists
        | MembershipError::UrlExists
        | MembershipError::NotLearner
        | MembershipError::NotInSync
        | MembershipError::TooManyLearners => Code::FailedPrecondition,
        MembershipError::NotFound => Code::NotFound,
        // The code etcd really sends: its own table says FailedPrecondition, the wire says Unknown.
        MembershipError::NotEnoughStarted => Code::Unknown,
        MembershipError::Unhealthy => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

/// The header `client-api-version` is not UTF-8.
pub(crate) fn invalid_client_api_version() -> Status {
    Status::invalid_argument("etcdserver: invalid client api version")
}

/// The status of an error of a leader transfer.
pub(crate) fn from_transfer(error: TransferError) -> Status {
    let code = match error {
        TransferError::NotLeader | TransferError::BadTransferee => Code::FailedPrecondition,
        TransferError::TooLong => Code::Unknown,
    };
    Status::new(code, error.to_string())
}

/// The status of a failed write. Clients retry after "leader changed", but a write whose leader changed may have been
/// executed, so it gets a timeout status instead.
pub(crate) fn from_write_error(error: &RequestError) -> Status {
    match error {
        RequestError::LeaderChanged => from_request_error(&RequestError::TimedOutLeaderLost),
        other => from_request_error(other),
    }
}

/// The status of an error of any request to the member.
pub(crate) fn from_request_error(error: &RequestError) -> Status {
    match error {
        RequestError::Kv(error) => from_kv(error),
        RequestError::Lease(error) => from_lease(error),
        RequestError::Membership(error) => from_membership(*error),
        RequestError::Transfer(error) => from_transfer(*error),
        RequestError::Auth(error) => from_auth(*error),
        RequestError::NoSpace(error) => from_space(error),
        RequestError::Corrupt => Status::data_loss("etcdserver: corrupt cluster"),
        RequestError::NotLeader { .. } => no_leader(),
        RequestError::LeaderChanged => Status::unavailable("etcdserver: leader changed"),
        // The code etcd really sends: its own table says ResourceExhausted, the wire says Unknown.
        RequestError::TooManyRequests => Status::unknown(TOO_MANY_REQUESTS),
        RequestError::TimedOut => Status::unavailable("etcdserver: request timed out"),
        RequestError::TimedOutLeaderLost => Status::unavailable(
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        RequestError::TimedOutDisconnected => {
            Status::unavailable("etcdserver: request timed out, possibly due to connection lost")
        }
        RequestError::Stopped => server_stopped(),
        RequestError::NoResponse(NoResponse::Damaged) => Status::data_loss(error.to_string()),
        RequestError::NoResponse(NoResponse::TooLarge) => {
            Status::resource_exhausted(error.to_string())
        }
        RequestError::DeadlineExceeded => deadline_exceeded(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KV_ERRORS: [(KvError, Code, &str); 12] = [
        (
            KvError::EmptyKey,
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        ),
        (
            KvError::KeyNotFound,
            Code::InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            KvError::ValueProvided,
            Code::InvalidArgument,
            "etcdserver: value is provided",
        ),
        (
            KvError::LeaseProvided,
            Code::InvalidArgument,
            "etcdserver: lease is provided",
        ),
        (
            KvError::TooManyOperations,
            Code::InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
        (
            KvError::DuplicateKey,
            Code::InvalidArgument,
            "etcdserver: duplicate key given in txn request",
        ),
        (
            KvError::InvalidSortOption,
            Code::InvalidArgument,
            "etcdserver: invalid sort option",
        ),
        (
            KvError::Compacted,
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            KvError::FutureRevision,
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            KvError::LeaseNotFound,
            Code::NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            KvError::StreamSortUnsupported,
            Code::Unimplemented,
            "RangeStream does not support custom sort orders",
        ),
        (
            KvError::StreamFilterUnsupported,
            Code::Unimplemented,
            "RangeStream does not support revision filters",
        ),
    ];

    const LEASE_ERRORS: [(LeaseError, Code, &str); 3] = [
        (
            LeaseError::NotFound,
            Code::NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            LeaseError::Exists,
            Code::FailedPrecondition,
            "etcdserver: lease already exists",
        ),
        (
            LeaseError::TtlTooLarge,
            Code::OutOfRange,
            "etcdserver: too large lease TTL",
        ),
    ];

    const MEMBERSHIP_ERRORS: [(MembershipError, Code, &str); 8] = [
        (
            MembershipError::IdExists,
            Code::FailedPrecondition,
            "etcdserver: member ID already exist",
        ),
        (
            MembershipError::UrlExists,
            Code::FailedPrecondition,
            "etcdserver: Peer URLs already exists",
        ),
        (
            MembershipError::NotFound,
            Code::NotFound,
            "etcdserver: member not found",
        ),
        (
            MembershipError::NotLearner,
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member",
        ),
        (
            MembershipError::NotInSync,
            Code::FailedPrecondition,
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        (
            MembershipError::TooManyLearners,
            Code::FailedPrecondition,
            "etcdserver: too many learner members in cluster",
        ),
        (
            MembershipError::NotEnoughStarted,
            Code::Unknown,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (
            MembershipError::Unhealthy,
            Code::Unavailable,
            "etcdserver: unhealthy cluster",
        ),
    ];

    const TRANSFER_ERRORS: [(TransferError, Code, &str); 3] = [
        (
            TransferError::NotLeader,
            Code::FailedPrecondition,
            "etcdserver: not leader",
        ),
        (
            TransferError::BadTransferee,
            Code::FailedPrecondition,
            "etcdserver: bad leader transferee",
        ),
        (
            TransferError::TooLong,
            Code::Unknown,
            "etcdserver: request timed out, leader transfer took too long",
        ),
    ];

    /// Without `LeaderChanged`, whose status depends on the request.
    const MEMBER_ERRORS: [(RequestError, Code, &str); 10] = [
        (
            RequestError::NoSpace(SpaceError::Backend),
            Code::ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            RequestError::DeadlineExceeded,
            Code::DeadlineExceeded,
            "context deadline exceeded",
        ),
        (
            RequestError::Corrupt,
            Code::DataLoss,
            "etcdserver: corrupt cluster",
        ),
        (
            RequestError::NotLeader { leader: None },
            Code::Unavailable,
            "etcdserver: no leader",
        ),
        (
            RequestError::NotLeader { leader: Some(7) },
            Code::Unavailable,
            "etcdserver: no leader",
        ),
        (
            RequestError::TooManyRequests,
            Code::Unknown,
            "etcdserver: too many requests",
        ),
        (
            RequestError::TimedOut,
            Code::Unavailable,
            "etcdserver: request timed out",
        ),
        (
            RequestError::TimedOutLeaderLost,
            Code::Unavailable,
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        (
            RequestError::TimedOutDisconnected,
            Code::Unavailable,
            "etcdserver: request timed out, possibly due to connection lost",
        ),
        (
            RequestError::Stopped,
            Code::Unavailable,
            "etcdserver: server stopped",
        ),
    ];

    #[test]
    fn every_error_has_etcds_code_and_text() {
        let keys = KV_ERRORS.map(|(error, code, text)| (RequestError::Kv(error), code, text));
        let leases =
            LEASE_ERRORS.map(|(error, code, text)| (RequestError::Lease(error), code, text));
        let members = MEMBERSHIP_ERRORS
            .map(|(error, code, text)| (RequestError::Membership(error), code, text));
        let transfers =
            TRANSFER_ERRORS.map(|(error, code, text)| (RequestError::Transfer(error), code, text));
        let all = keys.into_iter().chain(leases).chain(members);
        for (error, code, text) in all.chain(transfers).chain(MEMBER_ERRORS) {
            for status in [from_request_error(&error), from_write_error(&error)] {
                assert_eq!((status.code(), status.message()), (code, text), "{error:?}");
            }
        }
        for (status, code, text) in [
            (
                request_too_large(),
                Code::InvalidArgument,
                "etcdserver: request is too large",
            ),
            (
                from_space(&SpaceError::Memory),
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
            ),
            (
                bad_member_urls(),
                Code::InvalidArgument,
                "etcdserver: given member URLs are invalid",
            ),
            (
                not_supported_for_learner(),
                Code::FailedPrecondition,
                "etcdserver: rpc not supported for learner",
            ),
            (no_leader(), Code::Unavailable, "etcdserver: no leader"),
            (
                server_stopped(),
                Code::Unavailable,
                "etcdserver: server stopped",
            ),
            (
                invalid_client_api_version(),
                Code::InvalidArgument,
                "etcdserver: invalid client api version",
            ),
            (
                as_unknown(bad_member_urls()),
                Code::Unknown,
                "etcdserver: given member URLs are invalid",
            ),
            (
                as_unknown(server_stopped()),
                Code::Unavailable,
                "etcdserver: server stopped",
            ),
            (
                from_auth(AuthError::NotEnabled),
                Code::FailedPrecondition,
                "etcdserver: authentication is not enabled",
            ),
        ] {
            assert_eq!((status.code(), status.message()), (code, text));
        }
    }

    #[test]
    fn only_a_read_has_the_status_after_which_clients_repeat_it() {
        let write = from_write_error(&RequestError::LeaderChanged);
        let read = from_request_error(&RequestError::LeaderChanged);
        assert_eq!(
            (write.code(), write.message()),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure"
            )
        );
        assert_eq!(
            (read.code(), read.message()),
            (Code::Unavailable, "etcdserver: leader changed")
        );
        let other = from_write_error(&RequestError::TimedOut);
        assert_eq!(other.message(), "etcdserver: request timed out");
    }
}
