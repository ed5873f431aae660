//! Every gRPC method, and the right that it needs while auth is enabled. A method that is not here is not served.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::metrics::RpcMetrics;
use crate::overload::CallKind::{self, KeepAlive, LongLived, Unary, Watch};
use Right::{AnyUser, Handler, NoBadToken, Nothing, Root};

/// One gRPC method.
#[derive(Debug)]
pub struct Method {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Its path in the JSON gateway, after `/v3/`. Empty if it has none.
    pub json_path: &'static str,
    /// What its caller needs.
    pub right: Right,
    pub(crate) kind: CallKind,
    /// Whether operators look after a member with it. It is served by a learner, by a member that serves no data, beyond any
    /// rate limit, and without waiting long for a quorum. Pages of other origins may call it only if `--cors` names them.
    pub(crate) is_admin: bool,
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

const fn method(
    path: &'static str,
    json_path: &'static str,
    kind: CallKind,
    right: Right,
) -> Method {
    Method {
        path,
        json_path,
        right,
        kind,
        is_admin: false,
    }
}

const fn admin(path: &'static str, json_path: &'static str) -> Method {
    Method {
        is_admin: true,
        ..method(path, json_path, Unary, Root)
    }
}

/// All methods, the most frequent ones first.
#[rustfmt::skip]
pub static METHODS: &[Method] = &[
    method("/etcdserverpb.KV/Range", "kv/range", Unary, Handler("READ on the range")),
    method("/etcdserverpb.KV/Put", "kv/put", Unary, Handler("WRITE on the key and on all keys of its lease; READ with prev_kv")),
    method("/etcdserverpb.KV/Txn", "kv/txn", Unary, Handler("READ for compares, and what each operation of both branches needs")),
    method("/etcdserverpb.KV/DeleteRange", "kv/deleterange", Unary, Handler("WRITE on the range; READ with prev_kv")),
    method("/etcdserverpb.KV/RangeStream", "", LongLived, Handler("READ on the range")),
    method("/etcdserverpb.KV/Compact", "kv/compaction", Unary, Root),
    method("/etcdserverpb.Watch/Watch", "watch", Watch, Handler("READ on the range of each watcher, for as long as it runs")),
    method("/etcdserverpb.Lease/LeaseGrant", "lease/grant", Unary, AnyUser),
    method("/etcdserverpb.Lease/LeaseRevoke", "lease/revoke", Unary, Handler("WRITE on all keys of the lease")),
    method("/etcdserverpb.Lease/LeaseKeepAlive", "lease/keepalive", KeepAlive, Handler("WRITE on all keys of each lease")),
    method("/etcdserverpb.Lease/LeaseTimeToLive", "lease/timetolive", Unary, Handler("any user; READ on all keys of the lease if they are asked for")),
    method("/etcdserverpb.Lease/LeaseLeases", "lease/leases", Unary, Handler("READ on all keys of all leases")),
    method("/etcdserverpb.Cluster/MemberList", "cluster/member/list", Unary, AnyUser),
    method("/etcdserverpb.Cluster/MemberAdd", "cluster/member/add", Unary, Root),
    method("/etcdserverpb.Cluster/MemberRemove", "cluster/member/remove", Unary, Root),
    method("/etcdserverpb.Cluster/MemberUpdate", "cluster/member/update", Unary, Root),
    method("/etcdserverpb.Cluster/MemberPromote", "cluster/member/promote", Unary, Root),
    method("/etcdserverpb.Maintenance/Status", "maintenance/status", Unary, AnyUser),
    method("/etcdserverpb.Maintenance/Alarm", "maintenance/alarm", Unary, Handler("any user to list; root to raise or disarm")),
    method("/etcdserverpb.Maintenance/Defragment", "maintenance/defragment", Unary, Root),
    method("/etcdserverpb.Maintenance/Hash", "maintenance/hash", Unary, Root),
    method("/etcdserverpb.Maintenance/HashKV", "maintenance/hashkv", Unary, Root),
    method("/etcdserverpb.Maintenance/MoveLeader", "maintenance/transfer-leadership", Unary, Root),
    method("/etcdserverpb.Maintenance/Downgrade", "maintenance/downgrade", Unary, Root),
    method("/etcdserverpb.Maintenance/Snapshot", "maintenance/snapshot", LongLived, Root),
    method("/etcdserverpb.Auth/Authenticate", "auth/authenticate", Unary, Nothing),
    method("/etcdserverpb.Auth/AuthStatus", "auth/status", Unary, NoBadToken),
    method("/etcdserverpb.Auth/UserGet", "auth/user/get", Unary, Handler("root, or that user")),
    method("/etcdserverpb.Auth/RoleGet", "auth/role/get", Unary, Handler("root, or a user with that role")),
    method("/etcdserverpb.Auth/AuthEnable", "auth/enable", Unary, Root),
    method("/etcdserverpb.Auth/AuthDisable", "auth/disable", Unary, Root),
    method("/etcdserverpb.Auth/UserAdd", "auth/user/add", Unary, Root),
    method("/etcdserverpb.Auth/UserList", "auth/user/list", Unary, Root),
    method("/etcdserverpb.Auth/UserDelete", "auth/user/delete", Unary, Root),
    method("/etcdserverpb.Auth/UserChangePassword", "auth/user/changepw", Unary, Root),
    method("/etcdserverpb.Auth/UserGrantRole", "auth/user/grant", Unary, Root),
    method("/etcdserverpb.Auth/UserRevokeRole", "auth/user/revoke", Unary, Root),
    method("/etcdserverpb.Auth/RoleAdd", "auth/role/add", Unary, Root),
    method("/etcdserverpb.Auth/RoleList", "auth/role/list", Unary, Root),
    method("/etcdserverpb.Auth/RoleDelete", "auth/role/delete", Unary, Root),
    method("/etcdserverpb.Auth/RoleGrantPermission", "auth/role/grant", Unary, Root),
    method("/etcdserverpb.Auth/RoleRevokePermission", "auth/role/revoke", Unary, Root),
    method("/v3lockpb.Lock/Lock", "lock/lock", LongLived, Handler("READ below the name; WRITE on the key and on all keys of the lease")),
    method("/v3lockpb.Lock/Unlock", "lock/unlock", Unary, Handler("WRITE on the key")),
    method("/v3electionpb.Election/Campaign", "election/campaign", LongLived, Handler("the same as Lock")),
    method("/v3electionpb.Election/Proclaim", "election/proclaim", Unary, Handler("READ and WRITE on the key; WRITE on all keys of the lease")),
    method("/v3electionpb.Election/Resign", "election/resign", Unary, Handler("READ and WRITE on the key")),
    method("/v3electionpb.Election/Leader", "election/leader", Unary, Handler("READ below the name")),
    method("/v3electionpb.Election/Observe", "election/observe", LongLived, Handler("READ below the name")),
    method("/metastorepb.Batch/BatchPut", "batch/put", Unary, Handler("what each put needs")),
    method("/metastorepb.Batch/BatchDelete", "batch/delete", Unary, Handler("what each delete needs")),
    admin("/metastorepb.Admin/Overview", "admin/overview"),
    admin("/metastorepb.Admin/ListKeys", "admin/keys"),
    admin("/metastorepb.Admin/KeyHistory", "admin/history"),
    admin("/metastorepb.Admin/SpaceHistory", "admin/space"),
    admin("/metastorepb.Admin/ListWatchers", "admin/watchers"),
    admin("/metastorepb.Admin/ListLeases", "admin/leases"),
    admin("/metastorepb.Admin/ListAccesses", "admin/accesses"),
    admin("/metastorepb.Admin/SetQuotas", "admin/quotas"),
    admin("/metastorepb.Admin/Drain", "admin/drain"),
    admin("/metastorepb.Admin/Rebalance", "admin/rebalance"),
    method("/grpc.health.v1.Health/Check", "", Unary, Nothing),
    method("/grpc.health.v1.Health/Watch", "", LongLived, Nothing),
    method("/grpc.health.v1.Health/List", "", Unary, Nothing),
];

pub(crate) fn find(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

/// The method of a path of the JSON gateway, after `/v3/`.
pub(crate) fn find_json(path: &str) -> Option<&'static Method> {
    let path = match path {
        "" => return None,
        "kv/lease/revoke" | "kv/lease/timetolive" | "kv/lease/leases" => &path["kv/".len()..],
        _ => path,
    };
    METHODS.iter().find(|method| method.json_path == path)
}

/// What is derived from a method once.
pub(crate) struct Details {
    pub(crate) descriptor: MethodDescriptor,
    pub(crate) metrics: RpcMetrics,
}

impl Method {
    /// Whether its calls may have to wait for the write window of their connection.
    pub(crate) fn takes_write_turn(&self) -> bool {
        matches!(
            self.json_path,
            "kv/put" | "kv/txn" | "kv/deleterange" | "batch/put" | "batch/delete"
        )
    }

    pub(crate) fn details(&'static self) -> &'static Details {
        static ALL: LazyLock<Vec<Details>> = LazyLock::new(|| {
            let pool = DescriptorPool::decode(metastore_proto::FILE_DESCRIPTOR_SET)
                .expect("the build has made them");
            let details = METHODS.iter().map(|method| {
                let (service, name) = split(method.path);
                let found = pool
                    .get_service_by_name(service)
                    .and_then(|it| it.methods().find(|it| it.name() == name));
                let descriptor = found.expect("the table has only methods of the API");
                Details {
                    metrics: RpcMetrics::new(&descriptor),
                    descriptor,
                }
            });
            details.collect()
        });
        &ALL[METHODS
            .element_offset(self)
            .expect("all methods are in the table")]
    }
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
