//! The unary methods that the client can call. To add one, add a row to the table at the end.

use metastore_proto::etcdserverpb::auth_client::AuthClient;
use metastore_proto::etcdserverpb::cluster_client::ClusterClient;
use metastore_proto::etcdserverpb::kv_client::KvClient;
use metastore_proto::etcdserverpb::lease_client::LeaseClient;
use metastore_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use metastore_proto::etcdserverpb::*;
use metastore_proto::metastorepb::admin_client::AdminClient;
use metastore_proto::metastorepb::*;
use tonic::{Request, Response, Status};

use crate::channel::Channel;

/// A method as error messages describe it. The name plays no part in sending a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A method of etcd's API.
    Etcd(&'static str),
    /// A method of the Admin service, which only MetaStore has.
    Admin(&'static str),
}

/// The request of a unary method. Each request type belongs to exactly one method.
pub trait Unary: Clone {
    /// The response of the method.
    type Response;
    /// The method, for error messages.
    const METHOD: Method;
    /// Calls the method through tonic's generated client, without a limit on the size of the response.
    fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Response>, Status>>;
}

macro_rules! unary {
    ($($api:ident $client:ident::$method:ident($request:ty) -> $response:ty;)*) => {$(
        impl Unary for $request {
            type Response = $response;
            const METHOD: Method = Method::$api(stringify!($method));
            async fn send(channel: Channel, request: Request<Self>) -> Result<Response<$response>, Status> {
                $client::new(channel).max_decoding_message_size(usize::MAX).$method(request).await
            }
        }
    )*};
}

unary! {
    Etcd KvClient::range(RangeRequest) -> RangeResponse;
    Etcd KvClient::put(PutRequest) -> PutResponse;
    Etcd KvClient::delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
    Etcd KvClient::txn(TxnRequest) -> TxnResponse;
    Etcd KvClient::compact(CompactionRequest) -> CompactionResponse;
    Etcd LeaseClient::lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
    Etcd LeaseClient::lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
    Etcd LeaseClient::lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
    Etcd LeaseClient::lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
    Etcd ClusterClient::member_list(MemberListRequest) -> MemberListResponse;
    Etcd MaintenanceClient::alarm(AlarmRequest) -> AlarmResponse;
    Etcd MaintenanceClient::status(StatusRequest) -> StatusResponse;
    Etcd MaintenanceClient::hash_kv(HashKvRequest) -> HashKvResponse;
    Etcd AuthClient::auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    Etcd AuthClient::auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    Etcd AuthClient::auth_status(AuthStatusRequest) -> AuthStatusResponse;
    Etcd AuthClient::authenticate(AuthenticateRequest) -> AuthenticateResponse;
    Etcd AuthClient::user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    Etcd AuthClient::user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    Etcd AuthClient::user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    Etcd AuthClient::user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    Etcd AuthClient::user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    Etcd AuthClient::role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    Etcd AuthClient::role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    Etcd AuthClient::role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    Etcd AuthClient::role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
    Admin AdminClient::overview(OverviewRequest) -> OverviewResponse;
    Admin AdminClient::key_history(KeyHistoryRequest) -> KeyHistoryResponse;
    Admin AdminClient::list_watchers(ListWatchersRequest) -> ListWatchersResponse;
    Admin AdminClient::list_accesses(ListAccessesRequest) -> ListAccessesResponse;
    Admin AdminClient::set_quotas(Quotas) -> QuotasResponse;
    Admin AdminClient::drain(DrainRequest) -> DrainResponse;
    Admin AdminClient::rebalance(RebalanceRequest) -> RebalanceResponse;
    Admin AdminClient::cut_over(CutOverRequest) -> CutOverResponse;
    Admin AdminClient::list_keys(ListKeysRequest) -> ListKeysResponse;
    Admin AdminClient::space_history(SpaceHistoryRequest) -> SpaceHistoryResponse;
    Admin AdminClient::load(LoadRequest) -> LoadResponse;
    Admin AdminClient::list_leases(ListLeasesRequest) -> ListLeasesResponse;
    Etcd AuthClient::user_list(AuthUserListRequest) -> AuthUserListResponse;
    Etcd AuthClient::user_get(AuthUserGetRequest) -> AuthUserGetResponse;
    Etcd AuthClient::role_list(AuthRoleListRequest) -> AuthRoleListResponse;
    Etcd AuthClient::role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
    Etcd MaintenanceClient::move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
}
