//! The Auth service: users, roles and logins. Unlike in etcd, listing them is a read and adds nothing to the raft log.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use metastore_core::api::auth::{AuthChange, Login, UserPassword};
use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::error::AuthError;
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::token::SimpleToken;
use metastore_core::auth::{Access, AuthStore};
use metastore_proto::etcdserverpb as api;
use metastore_proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use crate::admission::{AdmittedRequest, LINEARIZABLE};
use crate::auth::{PASSWORD_BYTES_MAX, SignError, digest, random_secret};
use crate::overload::Overloaded;
use crate::rpc::status::{self, too_many_logins};

pub(crate) struct AuthService {
    pub(crate) request: AdmittedRequest,
}

type AuthResult<T> = Result<Response<T>, Status>;

impl AuthService {
    fn header(&self) -> Option<api::ResponseHeader> {
        Some(self.request.context.current_header())
    }

    async fn change(&self, change: AuthChange) -> Result<Option<api::ResponseHeader>, Status> {
        let what = describe(&change);
        self.request
            .propose(self.request.command(change.into()))
            .await?;
        self.request.log_change(&what);
        Ok(self.header())
    }

    /// Users and roles after all acknowledged changes, if the caller has this access then.
    async fn read(&self, access: Access<'_>) -> Result<Arc<AuthStore>, Status> {
        self.request.admit_read(LINEARIZABLE).await?;
        let published = self.request.context.published();
        published
            .authorize(&self.request.caller, access)
            .map_err(status::from_auth)?;
        Ok(Arc::clone(&published.auth))
    }

    async fn hash(&self, password: String) -> Result<Vec<u8>, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        Ok(self
            .request
            .context
            .auth
            .passwords
            .hash(password, self.request.call.start_deadline())
            .await?)
    }

    /// Returns an auth revision at which the password is right.
    async fn check_password(&self, user: &str, password: &str) -> Result<u64, Status> {
        let mut store = self.read(Access::Public).await?;
        let call = &self.request.call;
        let (source, deadline) = (&call.connection.login_source, call.start_deadline());
        loop {
            let hash = store.password_hash(user).map_err(status::from_auth)?;
            if !self
                .request
                .context
                .auth
                .passwords
                .verify(source, (user, password), hash, deadline)
                .await
                .map_err(|Overloaded| too_many_logins())?
            {
                return Err(status::from_auth(AuthError::AuthFailed));
            }
            // That may have taken a while.
            let newest = Arc::clone(&self.request.context.published().auth);
            if newest.password_hash(user) == Ok(hash) {
                return Ok(newest.revision());
            }
            store = newest;
        }
    }

    async fn issue_token(&self, user: String, auth_revision: u64) -> Result<String, Status> {
        if let Some(jwt) = &self.request.context.auth.jwt {
            let issued = jwt
                .issue(user, auth_revision, self.request.call.deadline())
                .await;
            return issued.map_err(|error| match error {
                SignError::VerifyOnly => {
                    Status::unknown("auth: token signing attempted with verify-only key")
                }
                SignError::Overloaded => too_many_logins(),
                SignError::Failed => Status::internal("cannot sign a token"),
            });
        }
        let secret = random_secret();
        let login = Login {
            user,
            auth_revision,
            token_digest: digest(&secret).into(),
        };
        match self
            .request
            .propose(ReplicatedRequest::Login(login).into())
            .await?
        {
            CommandResponse::LoggedIn { index } => Ok(SimpleToken { secret, index }.encode()),
            _ => Err(status::unexpected_response("a login")),
        }
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        _: Request<api::AuthEnableRequest>,
    ) -> AuthResult<api::AuthEnableResponse> {
        let header = self.change(AuthChange::SetEnabled(true)).await?;
        Ok(Response::new(api::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        _: Request<api::AuthDisableRequest>,
    ) -> AuthResult<api::AuthDisableResponse> {
        let header = self.change(AuthChange::SetEnabled(false)).await?;
        Ok(Response::new(api::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _: Request<api::AuthStatusRequest>,
    ) -> AuthResult<api::AuthStatusResponse> {
        let store = self.read(Access::Public).await?;
        Ok(Response::new(api::AuthStatusResponse {
            header: self.header(),
            enabled: store.is_enabled(),
            auth_revision: store.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<api::AuthenticateRequest>,
    ) -> AuthResult<api::AuthenticateResponse> {
        let api::AuthenticateRequest { name, password } = request.into_inner();
        let auth_revision = self.check_password(&name, &password).await?;
        let token = self.issue_token(name, auth_revision).await?;
        Ok(Response::new(api::AuthenticateResponse {
            header: self.header(),
            token,
        }))
    }

    async fn user_add(
        &self,
        request: Request<api::AuthUserAddRequest>,
    ) -> AuthResult<api::AuthUserAddResponse> {
        let request = request.into_inner();
        let hash = match request.options.is_some_and(|it| it.no_password) {
            true => None,
            false => Some(self.hash(request.password).await?),
        };
        let user = UserPassword {
            name: request.name,
            hash,
        };
        let header = self.change(AuthChange::UserAdd(user)).await?;
        Ok(Response::new(api::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<api::AuthUserGetRequest>,
    ) -> AuthResult<api::AuthUserGetResponse> {
        let name = request.into_inner().name;
        let store = self.read(Access::GetUser(&name)).await?;
        Ok(Response::new(api::AuthUserGetResponse {
            header: self.header(),
            roles: store.roles_of(&name).map_err(status::from_auth)?,
        }))
    }

    async fn user_list(
        &self,
        _: Request<api::AuthUserListRequest>,
    ) -> AuthResult<api::AuthUserListResponse> {
        let users = self.read(Access::Root).await?.user_names();
        Ok(Response::new(api::AuthUserListResponse {
            header: self.header(),
            users,
        }))
    }

    async fn user_delete(
        &self,
        request: Request<api::AuthUserDeleteRequest>,
    ) -> AuthResult<api::AuthUserDeleteResponse> {
        let name = request.into_inner().name;
        let header = self.change(AuthChange::UserDelete(name)).await?;
        Ok(Response::new(api::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<api::AuthUserChangePasswordRequest>,
    ) -> AuthResult<api::AuthUserChangePasswordResponse> {
        let request = request.into_inner();
        // As in etcd, root may give a hash instead. With neither, no password is right any more.
        let hash = match request.password.is_empty() {
            true => BASE64
                .decode(request.hashed_password)
                .map_err(|_| status::from_auth(AuthError::NoPasswordUser))?,
            false => self.hash(request.password).await?,
        };
        let user = UserPassword {
            name: request.name,
            hash: Some(hash),
        };
        let header = self.change(AuthChange::UserChangePassword(user)).await?;
        Ok(Response::new(api::AuthUserChangePasswordResponse {
            header,
        }))
    }

    async fn user_grant_role(
        &self,
        request: Request<api::AuthUserGrantRoleRequest>,
    ) -> AuthResult<api::AuthUserGrantRoleResponse> {
        let header = self
            .change(AuthChange::UserGrantRole(request.into_inner()))
            .await?;
        Ok(Response::new(api::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<api::AuthUserRevokeRoleRequest>,
    ) -> AuthResult<api::AuthUserRevokeRoleResponse> {
        let header = self
            .change(AuthChange::UserRevokeRole(request.into_inner()))
            .await?;
        Ok(Response::new(api::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<api::AuthRoleAddRequest>,
    ) -> AuthResult<api::AuthRoleAddResponse> {
        let name = request.into_inner().name;
        let header = self.change(AuthChange::RoleAdd(name)).await?;
        Ok(Response::new(api::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<api::AuthRoleGetRequest>,
    ) -> AuthResult<api::AuthRoleGetResponse> {
        let name = request.into_inner().role;
        let store = self.read(Access::GetRole(&name)).await?;
        Ok(Response::new(api::AuthRoleGetResponse {
            header: self.header(),
            perm: store.permissions_of(&name).map_err(status::from_auth)?,
        }))
    }

    async fn role_list(
        &self,
        _: Request<api::AuthRoleListRequest>,
    ) -> AuthResult<api::AuthRoleListResponse> {
        let roles = self.read(Access::Root).await?.role_names();
        Ok(Response::new(api::AuthRoleListResponse {
            header: self.header(),
            roles,
        }))
    }

    async fn role_delete(
        &self,
        request: Request<api::AuthRoleDeleteRequest>,
    ) -> AuthResult<api::AuthRoleDeleteResponse> {
        let name = request.into_inner().role;
        let header = self.change(AuthChange::RoleDelete(name)).await?;
        Ok(Response::new(api::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<api::AuthRoleGrantPermissionRequest>,
    ) -> AuthResult<api::AuthRoleGrantPermissionResponse> {
        let header = self
            .change(AuthChange::RoleGrantPermission(request.into_inner()))
            .await?;
        Ok(Response::new(api::AuthRoleGrantPermissionResponse {
            header,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<api::AuthRoleRevokePermissionRequest>,
    ) -> AuthResult<api::AuthRoleRevokePermissionResponse> {
        let header = self
            .change(AuthChange::RoleRevokePermission(request.into_inner()))
            .await?;
        Ok(Response::new(api::AuthRoleRevokePermissionResponse {
            header,
        }))
    }
}

/// The log line of a change.
fn describe(change: &AuthChange) -> String {
    let keys = |key: &[u8], end: &[u8]| format!("[{}, {})", key.escape_ascii(), end.escape_ascii());
    match change {
        AuthChange::SetEnabled(true) => "enabled authentication".into(),
        AuthChange::SetEnabled(false) => "disabled authentication".into(),
        AuthChange::UserAdd(user) => format!("added user {}", user.name),
        AuthChange::UserDelete(name) => format!("deleted user {name}"),
        AuthChange::UserChangePassword(user) => {
            format!("changed the password of user {}", user.name)
        }
        AuthChange::UserGrantRole(it) => format!("gave role {} to user {}", it.role, it.user),
        AuthChange::UserRevokeRole(it) => format!("took role {} from user {}", it.role, it.name),
        AuthChange::RoleAdd(name) => format!("added role {name}"),
        AuthChange::RoleDelete(name) => format!("deleted role {name}"),
        AuthChange::RoleGrantPermission(grant) => {
            let it = grant.perm.clone().unwrap_or_default();
            format!(
                "gave {} on {} to role {}",
                it.perm_type().as_str_name(),
                keys(&it.key, &it.range_end),
                grant.name
            )
        }
        AuthChange::RoleRevokePermission(it) => format!(
            "took {} from role {}",
            keys(&it.key, &it.range_end),
            it.role
        ),
    }
}
