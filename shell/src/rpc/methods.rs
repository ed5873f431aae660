//! The table of all gRPC methods. Every fact about a method is one of its columns, and a method that is missing here is
//! not served.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::metrics::RpcMetrics;
use crate::overload::CallKind::{self, KeepAlive, LongLived, Unary};
use Permission::{AnyUser, Handler, NoBadToken, Nothing, Root};
use Service::{Admin, Auth, Batch, Cluster, Election, Health, Kv, Lease, Lock, Maintenance, Watch};

/// One gRPC method.
#[derive(Debug)]
pub struct Method {
    /// The gRPC path, as `/package.Service/Method`.
    pub path: &'static str,
    /// Its paths in the JSON gateway, without the leading `/v3/`. Any after the first are etcd's older aliases.
    pub json_paths: &'static [&'static str],
    /// The permission that its caller needs while auth is enabled.
    pub permission: Permission,
    pub(crate) service: Service,
    pub(crate) kind: CallKind,
    pub(crate) served: Served,
    pub(crate) waits: Waits,
}

/// The permission that a method needs. All but [`Permission::Handler`] are checked before the request is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// Anybody may call it, and a token is ignored.
    Nothing,
    /// Anybody may call it, but a token must be valid if there is one.
    NoBadToken,
    /// The caller needs a valid token or certificate.
    AnyUser,
    /// The caller needs the role `root`.
    Root,
    /// The permission depends on the request, as the text describes. The handler has the core check it.
    Handler(&'static str),
}

/// The service that handles a method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    /// The KV service, with the handler for the direct path if the method has one.
    Kv(Option<Direct>),
    Watch,
    Lease,
    Cluster,
    Maintenance,
    Auth,
    Lock,
    Election,
    Batch,
    Admin,
    Health,
}

/// The methods whose small requests bypass tonic. See [`direct`](super::direct).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direct {
    Range,
    Put,
    Txn,
    DeleteRange,
}

/// The unusual states in which a member still serves a method.
#[derive(Debug)]
pub(crate) struct Served {
    /// The member is a learner. Of ranges it serves only the serializable ones.
    pub(crate) by_learners: bool,
    /// The member refuses to serve its data, because it is corrupt for example.
    pub(crate) without_data: bool,
    /// The member has never caught up with its cluster.
    pub(crate) before_joining: bool,
    /// Whether the method reads or changes keys, leases or users. A member that is closed refuses it then.
    pub(crate) shows_keys: bool,
}

/// What a call of a method may wait for, which decides how it is timed out.
#[derive(Debug)]
pub(crate) struct Waits {
    /// It waits for a write permit of its connection.
    pub(crate) for_write_permit: bool,
    /// It waits for other clients, so only the deadline of its own client ends the wait.
    pub(crate) for_other_clients: bool,
    /// Its responses go on for as long as the client likes. It ends without a leader if the client requires one.
    pub(crate) forever: bool,
}

#[rustfmt::skip]
mod columns {
    use super::{Served, Waits};

    pub(super) const USUALLY: Served        = Served { by_learners: false, without_data: false, before_joining: false, shows_keys: true };
    pub(super) const BY_LEARNERS: Served    = Served { by_learners: true,  without_data: false, before_joining: false, shows_keys: true };
    pub(super) const WITHOUT_DATA: Served   = Served { by_learners: false, without_data: true,  before_joining: false, shows_keys: false };
    pub(super) const BEFORE_JOINING: Served = Served { by_learners: false, without_data: true,  before_joining: true,  shows_keys: false };
    pub(super) const ONCE_JOINED: Served    = Served { by_learners: true,  without_data: true,  before_joining: false, shows_keys: false };
    pub(super) const ADMIN_DATA: Served     = Served { by_learners: true,  without_data: true,  before_joining: false, shows_keys: true };
    pub(super) const ALWAYS: Served         = Served { by_learners: true,  without_data: true,  before_joining: true,  shows_keys: false };

    pub(super) const BRIEF: Waits            = Waits { for_write_permit: false, for_other_clients: false, forever: false };
    pub(super) const WRITE: Waits            = Waits { for_write_permit: true,  for_other_clients: false, forever: false };
    pub(super) const BLOCKING: Waits         = Waits { for_write_permit: false, for_other_clients: true,  forever: false };
    pub(super) const ENDLESS: Waits          = Waits { for_write_permit: false, for_other_clients: false, forever: true };
    pub(super) const BLOCKING_ENDLESS: Waits = Waits { for_write_permit: false, for_other_clients: true,  forever: true };
}
use columns::*;

const fn row(
    path: &'static str,
    json_paths: &'static [&'static str],
    service: Service,
    kind: CallKind,
    served: Served,
    waits: Waits,
    permission: Permission,
) -> Method {
    Method {
        path,
        json_paths,
        permission,
        service,
        kind,
        served,
        waits,
    }
}

/// All methods. Lookups are linear, so the most frequent ones come first.
#[rustfmt::skip]
pub static METHODS: &[Method] = &[
    row("/etcdserverpb.KV/Range", &["kv/range"], Kv(Some(Direct::Range)), Unary, BY_LEARNERS, BRIEF, Handler("READ on the range")),
    row("/etcdserverpb.KV/Put", &["kv/put"], Kv(Some(Direct::Put)), Unary, USUALLY, WRITE, Handler("WRITE on the key and on all keys of its lease; READ with prev_kv")),
    row("/etcdserverpb.KV/Txn", &["kv/txn"], Kv(Some(Direct::Txn)), Unary, USUALLY, WRITE, Handler("READ for compares, and what each operation of both branches needs")),
    row("/etcdserverpb.KV/DeleteRange", &["kv/deleterange"], Kv(Some(Direct::DeleteRange)), Unary, USUALLY, WRITE, Handler("WRITE on the range; READ with prev_kv")),
    row("/etcdserverpb.KV/RangeStream", &[], Kv(None), LongLived, USUALLY, BRIEF, Handler("READ on the range")),
    row("/etcdserverpb.KV/Compact", &["kv/compaction"], Kv(None), Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Watch/Watch", &["watch"], Watch, CallKind::Watch, USUALLY, ENDLESS, Handler("READ on the range of each watcher, for as long as it runs")),
    row("/etcdserverpb.Lease/LeaseGrant", &["lease/grant"], Lease, Unary, USUALLY, BRIEF, AnyUser),
    row("/etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], Lease, Unary, USUALLY, BRIEF, Handler("WRITE on all keys of the lease")),
    row("/etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], Lease, KeepAlive, USUALLY, ENDLESS, Handler("WRITE on all keys of each lease")),
    row("/etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"], Lease, Unary, USUALLY, BRIEF, Handler("any user; READ on all keys of the lease if they are asked for")),
    row("/etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], Lease, Unary, USUALLY, BRIEF, Handler("READ on all keys of all leases")),
    row("/etcdserverpb.Cluster/MemberList", &["cluster/member/list"], Cluster, Unary, BEFORE_JOINING, BRIEF, AnyUser),
    row("/etcdserverpb.Cluster/MemberAdd", &["cluster/member/add"], Cluster, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Cluster/MemberRemove", &["cluster/member/remove"], Cluster, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Cluster/MemberUpdate", &["cluster/member/update"], Cluster, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Cluster/MemberPromote", &["cluster/member/promote"], Cluster, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Maintenance/Status", &["maintenance/status"], Maintenance, Unary, ALWAYS, BRIEF, AnyUser),
    row("/etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], Maintenance, Unary, WITHOUT_DATA, BRIEF, Handler("any user to list; root to raise or disarm")),
    row("/etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], Maintenance, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Maintenance/Hash", &["maintenance/hash"], Maintenance, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Maintenance/HashKV", &["maintenance/hashkv"], Maintenance, Unary, WITHOUT_DATA, BRIEF, Root),
    row("/etcdserverpb.Maintenance/MoveLeader", &["maintenance/transfer-leadership"], Maintenance, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Maintenance/Downgrade", &["maintenance/downgrade"], Maintenance, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], Maintenance, LongLived, BY_LEARNERS, BRIEF, Root),
    row("/etcdserverpb.Auth/Authenticate", &["auth/authenticate"], Auth, Unary, USUALLY, BRIEF, Nothing),
    row("/etcdserverpb.Auth/AuthStatus", &["auth/status"], Auth, Unary, USUALLY, BRIEF, NoBadToken),
    row("/etcdserverpb.Auth/UserGet", &["auth/user/get"], Auth, Unary, USUALLY, BRIEF, Handler("root, or that user")),
    row("/etcdserverpb.Auth/RoleGet", &["auth/role/get"], Auth, Unary, USUALLY, BRIEF, Handler("root, or a user with that role")),
    row("/etcdserverpb.Auth/AuthEnable", &["auth/enable"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/AuthDisable", &["auth/disable"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserAdd", &["auth/user/add"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserList", &["auth/user/list"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserDelete", &["auth/user/delete"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/RoleAdd", &["auth/role/add"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/RoleList", &["auth/role/list"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"], Auth, Unary, USUALLY, BRIEF, Root),
    row("/v3lockpb.Lock/Lock", &["lock/lock"], Lock, LongLived, USUALLY, BLOCKING, Handler("READ below the name; WRITE on the key and on all keys of the lease")),
    row("/v3lockpb.Lock/Unlock", &["lock/unlock"], Lock, Unary, USUALLY, BRIEF, Handler("WRITE on the key")),
    row("/v3electionpb.Election/Campaign", &["election/campaign"], Election, LongLived, USUALLY, BLOCKING, Handler("the same as Lock")),
    row("/v3electionpb.Election/Proclaim", &["election/proclaim"], Election, Unary, USUALLY, BRIEF, Handler("READ and WRITE on the key; WRITE on all keys of the lease")),
    row("/v3electionpb.Election/Resign", &["election/resign"], Election, Unary, USUALLY, BRIEF, Handler("READ and WRITE on the key")),
    row("/v3electionpb.Election/Leader", &["election/leader"], Election, Unary, USUALLY, BRIEF, Handler("READ below the name")),
    row("/v3electionpb.Election/Observe", &["election/observe"], Election, LongLived, USUALLY, BLOCKING_ENDLESS, Handler("READ below the name")),
    row("/metastorepb.Batch/BatchPut", &["batch/put"], Batch, Unary, USUALLY, WRITE, Handler("what each put needs")),
    row("/metastorepb.Batch/BatchDelete", &["batch/delete"], Batch, Unary, USUALLY, WRITE, Handler("what each delete needs")),
    row("/metastorepb.Admin/Overview", &["admin/overview"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/metastorepb.Admin/ListKeys", &["admin/keys"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/KeyHistory", &["admin/history"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/SpaceHistory", &["admin/space"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/Load", &["admin/load"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/metastorepb.Admin/ListWatchers", &["admin/watchers"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/ListLeases", &["admin/leases"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/ListAccesses", &["admin/accesses"], Admin, Unary, ADMIN_DATA, BRIEF, Root),
    row("/metastorepb.Admin/SetQuotas", &["admin/quotas"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/metastorepb.Admin/Drain", &["admin/drain"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/metastorepb.Admin/Rebalance", &["admin/rebalance"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/metastorepb.Admin/CutOver", &["admin/cut-over"], Admin, Unary, ONCE_JOINED, BRIEF, Root),
    row("/grpc.health.v1.Health/Check", &[], Health, Unary, BEFORE_JOINING, BRIEF, Nothing),
    row("/grpc.health.v1.Health/Watch", &[], Health, LongLived, BEFORE_JOINING, ENDLESS, Nothing),
    row("/grpc.health.v1.Health/List", &[], Health, Unary, BEFORE_JOINING, BRIEF, Nothing),
];

pub(crate) fn find(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|method| method.path == path)
}

/// Finds a method by its path in the JSON gateway, without the leading `/v3/`.
pub(crate) fn find_json(path: &str) -> Option<&'static Method> {
    METHODS.iter().find(|it| it.json_paths.contains(&path))
}

/// The protobuf descriptor and the metrics of a method, which are looked up once.
pub(crate) struct Details {
    pub(crate) descriptor: MethodDescriptor,
    pub(crate) metrics: RpcMetrics,
}

impl Method {
    /// Whether it is for operators. Such a method has no rate limit and does not wait long for a quorum, and web pages
    /// of other origins may call it only if `--cors` names them.
    pub(crate) fn is_admin(&self) -> bool {
        self.service == Admin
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
pub(crate) fn unknown(path: &str) -> tonic::Status {
    let (service, method) = split(path);
    tonic::Status::unimplemented(match METHODS.iter().any(|it| split(it.path).0 == service) {
        true => format!("unknown method {method} for service {service}"),
        false => format!("unknown service {service}"),
    })
}

/// The service and the method of a path.
fn split(path: &str) -> (&str, &str) {
    let path = path.get(1..).unwrap_or_default();
    path.split_once('/').unwrap_or((path, ""))
}
