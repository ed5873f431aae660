//! The Auth service. Authentication is off, and there are no users and no roles, so most requests have the response
//! that etcd gives then. Only adding a user or a role is not implemented yet.

use metastore_proto::authpb::Permission;
use metastore_proto::etcdserverpb as api;
use metastore_proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use super::{Context, status};

pub(crate) struct AuthService {
    context: Context,
}

type AuthResult<T> = Result<Response<T>, Status>;

/// The auth revision before any change of users and roles.
const FIRST_REVISION: u64 = 1;

impl AuthService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    fn header(&self) -> Option<api::ResponseHeader> {
        Some(self.context.current_header())
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        _: Request<api::AuthEnableRequest>,
    ) -> AuthResult<api::AuthEnableResponse> {
        Err(status::no_root_user())
    }

    async fn auth_disable(
        &self,
        _: Request<api::AuthDisableRequest>,
    ) -> AuthResult<api::AuthDisableResponse> {
        let header = self.header();
        Ok(Response::new(api::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _: Request<api::AuthStatusRequest>,
    ) -> AuthResult<api::AuthStatusResponse> {
        Ok(Response::new(api::AuthStatusResponse {
            header: self.header(),
            enabled: false,
            auth_revision: FIRST_REVISION,
        }))
    }

    async fn authenticate(
        &self,
        _: Request<api::AuthenticateRequest>,
    ) -> AuthResult<api::AuthenticateResponse> {
        Err(status::auth_not_enabled())
    }

    async fn user_add(
        &self,
        request: Request<api::AuthUserAddRequest>,
    ) -> AuthResult<api::AuthUserAddResponse> {
        Err(match request.get_ref().name.is_empty() {
            true => status::user_name_empty(),
            false => not_implemented(),
        })
    }

    async fn user_get(
        &self,
        _: Request<api::AuthUserGetRequest>,
    ) -> AuthResult<api::AuthUserGetResponse> {
        Err(status::user_not_found())
    }

    async fn user_list(
        &self,
        _: Request<api::AuthUserListRequest>,
    ) -> AuthResult<api::AuthUserListResponse> {
        Ok(Response::new(api::AuthUserListResponse {
            header: self.header(),
            users: Vec::new(),
        }))
    }

    async fn user_delete(
        &self,
        _: Request<api::AuthUserDeleteRequest>,
    ) -> AuthResult<api::AuthUserDeleteResponse> {
        Err(status::user_not_found())
    }

    async fn user_change_password(
        &self,
        _: Request<api::AuthUserChangePasswordRequest>,
    ) -> AuthResult<api::AuthUserChangePasswordResponse> {
        Err(status::user_not_found())
    }

    async fn user_grant_role(
        &self,
        _: Request<api::AuthUserGrantRoleRequest>,
    ) -> AuthResult<api::AuthUserGrantRoleResponse> {
        Err(status::user_not_found())
    }

    async fn user_revoke_role(
        &self,
        _: Request<api::AuthUserRevokeRoleRequest>,
    ) -> AuthResult<api::AuthUserRevokeRoleResponse> {
        Err(status::user_not_found())
    }

    async fn role_add(
        &self,
        request: Request<api::AuthRoleAddRequest>,
    ) -> AuthResult<api::AuthRoleAddResponse> {
        Err(match request.get_ref().name.is_empty() {
            true => status::role_name_empty(),
            false => not_implemented(),
        })
    }

    async fn role_get(
        &self,
        _: Request<api::AuthRoleGetRequest>,
    ) -> AuthResult<api::AuthRoleGetResponse> {
        Err(status::role_not_found())
    }

    async fn role_list(
        &self,
        _: Request<api::AuthRoleListRequest>,
    ) -> AuthResult<api::AuthRoleListResponse> {
        Ok(Response::new(api::AuthRoleListResponse {
            header: self.header(),
            roles: Vec::new(),
        }))
    }

    async fn role_delete(
        &self,
        _: Request<api::AuthRoleDeleteRequest>,
    ) -> AuthResult<api::AuthRoleDeleteResponse> {
        Err(status::role_not_found())
    }

    async fn role_grant_permission(
        &self,
        request: Request<api::AuthRoleGrantPermissionRequest>,
    ) -> AuthResult<api::AuthRoleGrantPermissionResponse> {
        Err(match &request.get_ref().perm {
            None => status::permission_not_given(),
            Some(permission) if !has_range(permission) => status::invalid_auth_management(),
            Some(_) => status::role_not_found(),
        })
    }

    async fn role_revoke_permission(
        &self,
        _: Request<api::AuthRoleRevokePermissionRequest>,
    ) -> AuthResult<api::AuthRoleRevokePermissionResponse> {
        Err(status::role_not_found())
    }
}

/// Whether a permission names a key, a range of keys, or all keys from one on.
fn has_range(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end == b"\0" || key < range_end)
}

fn not_implemented() -> Status {
    Status::unimplemented("authentication is not implemented yet")
}
