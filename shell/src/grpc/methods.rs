//! Every gRPC method, and the right that it needs while auth is enabled. A method that is not here is not served.

use crate::overload::CallKind::{self, KeepAlive, LongLived, Unary, Watch};
use Right::{AnyUser, Handler, NoBadToken, Nothing, Root};

/// One gRPC method.
#[derive(Debug)]
pub struct Method {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// What its caller needs.
    pub right: Right,
    pub(crate) kind: CallKind,
}

/// What the caller of a method needs. All but [`Right::Handler`] are checked before the request is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// A token is not looked at.
    Nothing,
    /// No token or a valid one.
    NoBadToken,
    /// A valid token or certificate.
    AnyUser,
    /// The role root.
    Root,
    /// It depends on the request, as the text says. The handler asks the core.
    Handler(&'static str),
}

const fn method(path: &'static str, kind: CallKind, right: Right) -> Method {
    Method { path, right, kind }
}

/// All methods, the most frequent ones first.
#[rustfmt::skip]
pub const METHODS: &[Method] = &[
    method("/etcdserverpb.KV/Range", Unary, Handler("READ on the range")),
    method("/etcdserverpb.KV/Put", Unary, Handler("WRITE on the key and on all keys of its lease; READ with prev_kv")),
    method("/etcdserverpb.KV/Txn", Unary, Handler("READ for compares, and what each operation of both branches needs")),
    method("/etcdserverpb.KV/DeleteRange", Unary, Handler("WRITE on the range; READ with prev_kv")),
    method("/etcdserverpb.KV/RangeStream", LongLived, Handler("READ on the range")),
    method("/etcdserverpb.KV/Compact", Unary, Root),
    method("/etcdserverpb.Watch/Watch", Watch, Handler("READ on the range of each watcher, for as long as it runs")),
    method("/etcdserverpb.Lease/LeaseGrant", Unary, AnyUser),
    method("/etcdserverpb.Lease/LeaseRevoke", Unary, Handler("WRITE on all keys of the lease")),
    method("/etcdserverpb.Lease/LeaseKeepAlive", KeepAlive, Handler("WRITE on all keys of each lease")),
    method("/etcdserverpb.Lease/LeaseTimeToLive", Unary, Handler("any user; READ on all keys of the lease if they are asked for")),
    method("/etcdserverpb.Lease/LeaseLeases", Unary, Handler("READ on all keys of all leases")),
    method("/etcdserverpb.Cluster/MemberList", Unary, AnyUser),
    method("/etcdserverpb.Cluster/MemberAdd", Unary, Root),
    method("/etcdserverpb.Cluster/MemberRemove", Unary, Root),
    method("/etcdserverpb.Cluster/MemberUpdate", Unary, Root),
    method("/etcdserverpb.Cluster/MemberPromote", Unary, Root),
    method("/etcdserverpb.Maintenance/Status", Unary, AnyUser),
    method("/etcdserverpb.Maintenance/Alarm", Unary, Handler("any user to list; root to raise or disarm")),
    method("/etcdserverpb.Maintenance/Defragment", Unary, Root),
    method("/etcdserverpb.Maintenance/Hash", Unary, Root),
    method("/etcdserverpb.Maintenance/HashKV", Unary, Root),
    method("/etcdserverpb.Maintenance/MoveLeader", Unary, Root),
    method("/etcdserverpb.Maintenance/Downgrade", Unary, Root),
    method("/etcdserverpb.Maintenance/Snapshot", LongLived, Root),
    method("/etcdserverpb.Auth/Authenticate", Unary, Nothing),
    method("/etcdserverpb.Auth/AuthStatus", Unary, NoBadToken),
    method("/etcdserverpb.Auth/UserGet", Unary, Handler("root, or that user")),
    method("/etcdserverpb.Auth/RoleGet", Unary, Handler("root, or a user with that role")),
    method("/etcdserverpb.Auth/AuthEnable", Unary, Root),
    method("/etcdserverpb.Auth/AuthDisable", Unary, Root),
    method("/etcdserverpb.Auth/UserAdd", Unary, Root),
    method("/etcdserverpb.Auth/UserList", Unary, Root),
    method("/etcdserverpb.Auth/UserDelete", Unary, Root),
    method("/etcdserverpb.Auth/UserChangePassword", Unary, Root),
    method("/etcdserverpb.Auth/UserGrantRole", Unary, Root),
    method("/etcdserverpb.Auth/UserRevokeRole", Unary, Root),
    method("/etcdserverpb.Auth/RoleAdd", Unary, Root),
    method("/etcdserverpb.Auth/RoleList", Unary, Root),
    method("/etcdserverpb.Auth/RoleDelete", Unary, Root),
    method("/etcdserverpb.Auth/RoleGrantPermission", Unary, Root),
    method("/etcdserverpb.Auth/RoleRevokePermission", Unary, Root),
    method("/v3lockpb.Lock/Lock", LongLived, Handler("READ below the name; WRITE on the key and on all keys of the lease")),
    method("/v3lockpb.Lock/Unlock", Unary, Handler("WRITE on the key")),
    method("/v3electionpb.Election/Campaign", LongLived, Handler("the same as Lock")),
    method("/v3electionpb.Election/Proclaim", Unary, Handler("READ and WRITE on the key; WRITE on all keys of the lease")),
    method("/v3electionpb.Election/Resign", Unary, Handler("READ and WRITE on the key")),
    method("/v3electionpb.Election/Leader", Unary, Handler("READ below the name")),
    method("/v3electionpb.Election/Observe", LongLived, Handler("READ below the name")),
    method("/grpc.health.v1.Health/Check", Unary, Nothing),
    method("/grpc.health.v1.Health/Watch", LongLived, Nothing),
    method("/grpc.health.v1.Health/List", Unary, Nothing),
];

pub(crate) fn find(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

/// The error for a path that is no method, in the words of grpc-go.
pub(super) fn unknown(path: &str) -> tonic::Status {
    let (service, method) = split(path);
    tonic::Status::unimplemented(match METHODS.iter().any(|it| split(it.path).0 == service) {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    })
}

/// The service and the method of a path.
pub(crate) fn split(path: &str) -> (&str, &str) {
    let path = path.get(1..).unwrap_or_default();
    path.split_once('/').unwrap_or((path, ""))
}
