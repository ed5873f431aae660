//! The Auth service on a new cluster. The tests that involve users are in `security`.

use metastore_proto::authpb::Permission;
use metastore_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
    AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, AuthenticateRequest,
    ResponseHeader,
};
use metastore_test_support::{connection::single_threaded_runtime, server_process::ServerProcess};
use tonic::{Code, Response, Status};

/// The code and the text of an error.
fn error_of<T: std::fmt::Debug>(response: Result<Response<T>, Status>) -> (Code, String) {
    let rejected = response.expect_err("an error");
    (rejected.code(), rejected.message().to_owned())
}

fn check(header: Option<ResponseHeader>) {
    let header = header.expect("every response has a header");
    assert_eq!(header.revision, 1);
    assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term != 0);
}

#[test]
fn authentication_is_disabled_and_there_are_no_users_or_roles() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        let mut auth = server.connect().await.auth;
        let disabled = auth.auth_disable(AuthDisableRequest {}).await;
        check(disabled.expect("it is off").into_inner().header);
        let status = auth.auth_status(AuthStatusRequest {}).await;
        let status = status.expect("a status").into_inner();
        assert_eq!((status.enabled, status.auth_revision), (false, 1));
        check(status.header);
        let users = auth.user_list(AuthUserListRequest {}).await;
        let users = users.expect("a list").into_inner();
        assert!(users.users.is_empty());
        check(users.header);
        let roles = auth.role_list(AuthRoleListRequest {}).await;
        let roles = roles.expect("a list").into_inner();
        assert!(roles.roles.is_empty());
        check(roles.header);
    });
}

#[test]
fn calls_that_need_a_user_or_a_role_have_etcds_errors() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    let (precondition, argument) = (Code::FailedPrecondition, Code::InvalidArgument);
    let [name, role] = ["root"; 2].map(str::to_owned);
    let password = "secret".to_owned();
    let no_permission = AuthRoleGrantPermissionRequest {
        name: name.clone(),
        perm: None,
    };
    let no_range = AuthRoleGrantPermissionRequest {
        name: name.clone(),
        perm: Some(Permission::default()),
    };
    let a_range = AuthRoleGrantPermissionRequest {
        name: name.clone(),
        perm: Some(Permission {
            key: b"k".to_vec(),
            ..Permission::default()
        }),
    };
    single_threaded_runtime().block_on(async {
        let mut auth = server.connect().await.auth;
        #[rustfmt::skip]
        let errors = [
            (error_of(auth.authenticate(AuthenticateRequest { name: name.clone(), password: password.clone() }).await), precondition, "authentication is not enabled"),
            (error_of(auth.auth_enable(AuthEnableRequest {}).await), precondition, "root user does not exist"),
            (error_of(auth.user_add(AuthUserAddRequest::default()).await), argument, "user name is empty"),
            (error_of(auth.user_get(AuthUserGetRequest { name: name.clone() }).await), precondition, "user name not found"),
            (error_of(auth.user_delete(AuthUserDeleteRequest { name: name.clone() }).await), precondition, "user name not found"),
            (error_of(auth.user_change_password(AuthUserChangePasswordRequest { name: name.clone(), password, ..Default::default() }).await), precondition, "user name not found"),
            (error_of(auth.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: role.clone() }).await), precondition, "user name not found"),
            (error_of(auth.user_revoke_role(AuthUserRevokeRoleRequest { name, role: role.clone() }).await), precondition, "user name not found"),
            (error_of(auth.role_add(AuthRoleAddRequest::default()).await), argument, "role name is empty"),
            (error_of(auth.role_get(AuthRoleGetRequest { role: role.clone() }).await), precondition, "role name not found"),
            (error_of(auth.role_delete(AuthRoleDeleteRequest { role: role.clone() }).await), precondition, "role name not found"),
            (error_of(auth.role_grant_permission(no_permission).await), argument, "permission not given"),
            (error_of(auth.role_grant_permission(no_range).await), argument, "invalid auth management"),
            (error_of(auth.role_grant_permission(a_range).await), precondition, "role name not found"),
            (error_of(auth.role_revoke_permission(AuthRoleRevokePermissionRequest { role, ..Default::default() }).await), precondition, "role name not found"),
        ];
        for ((code, text), expected, message) in errors {
            assert_eq!((code, text), (expected, format!("etcdserver: {message}")));
        }
    });
}
