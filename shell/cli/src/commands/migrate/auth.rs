//! Gives the target the users and roles of the source. A watch does not show their changes.

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use metastore_core::auth::StoredAuth;
use metastore_proto::authpb::{Permission, User};
use metastore_proto::etcdserverpb as api;
use prost::Message;

use crate::commands::client::Client;

/// `present` is what the target has.
pub(super) async fn copy(target: &Client, present: &StoredAuth, wanted: &StoredAuth) -> Result<()> {
    if present.enabled && !wanted.enabled {
        change(target, "AuthDisable", ()).await?;
    }
    // This takes them from their users, too. But a user can have the role root without its entry.
    let mut present = present.clone();
    for role in present
        .roles
        .keys()
        .filter(|it| !wanted.roles.contains_key(*it))
    {
        change(
            target,
            "RoleDelete",
            api::AuthRoleDeleteRequest { role: role.clone() },
        )
        .await?;
        present
            .users
            .values_mut()
            .for_each(|user| user.roles.retain(|it| it != role));
    }
    for (name, role) in &wanted.roles {
        copy_role(
            target,
            name,
            present.roles.get(name).map(|it| &it.key_permission[..]),
            &role.key_permission,
        )
        .await?;
    }
    // Whether a user has a password cannot be changed.
    let is_gone = |name: &String, user: &mut User| {
        wanted
            .users
            .get(name)
            .is_none_or(|it| it.options != user.options)
    };
    for (name, _) in present.users.extract_if(.., is_gone) {
        change(target, "UserDelete", api::AuthUserDeleteRequest { name }).await?;
    }
    for (name, user) in &wanted.users {
        copy_user(target, name, present.users.get(name), user).await?;
    }
    raise_revision(target, wanted.revision).await?;
    if wanted.enabled && !present.enabled {
        change(target, "AuthEnable", ()).await?;
    }
    Ok(())
}

async fn copy_role(
    target: &Client,
    name: &str,
    present: Option<&[Permission]>,
    wanted: &[Permission],
) -> Result<()> {
    if present.is_none() {
        change(
            target,
            "RoleAdd",
            api::AuthRoleAddRequest { name: name.into() },
        )
        .await?;
    }
    let present = present.unwrap_or_default();
    for Permission { key, range_end, .. } in without(present, wanted) {
        change(
            target,
            "RoleRevokePermission",
            api::AuthRoleRevokePermissionRequest {
                role: name.into(),
                key,
                range_end,
            },
        )
        .await?;
    }
    for perm in without(wanted, present).map(Some) {
        change(
            target,
            "RoleGrantPermission",
            api::AuthRoleGrantPermissionRequest {
                name: name.into(),
                perm,
            },
        )
        .await?;
    }
    Ok(())
}

async fn copy_user(
    target: &Client,
    name: &str,
    present: Option<&User>,
    wanted: &User,
) -> Result<()> {
    if present.is_none() {
        // etcd takes a hash only in a change of the password.
        let add = api::AuthUserAddRequest {
            name: name.into(),
            password: random_text()?,
            options: wanted.options,
            ..Default::default()
        };
        change(target, "UserAdd", add).await?;
    }
    if wanted.options.is_none_or(|it| !it.no_password)
        && present.is_none_or(|it| it.password != wanted.password)
    {
        let hashed_password = BASE64.encode(&wanted.password);
        change(
            target,
            "UserChangePassword",
            api::AuthUserChangePasswordRequest {
                name: name.into(),
                password: String::new(),
                hashed_password,
            },
        )
        .await?;
    }
    let roles = present.map_or(&[][..], |it| &it.roles);
    for role in without(roles, &wanted.roles) {
        change(
            target,
            "UserRevokeRole",
            api::AuthUserRevokeRoleRequest {
                name: name.into(),
                role,
            },
        )
        .await?;
    }
    for role in without(&wanted.roles, roles) {
        change(
            target,
            "UserGrantRole",
            api::AuthUserGrantRoleRequest {
                user: name.into(),
                role,
            },
        )
        .await?;
    }
    Ok(())
}

/// A JWT has ended if its auth revision is below that of the server. One that has ended at the source must stay so.
async fn raise_revision(target: &Client, wanted: u64) -> Result<()> {
    let status: api::AuthStatusResponse = target.call("Auth/AuthStatus", &()).await?;
    let name = format!("migrate-{}", random_text()?);
    for _ in (status.auth_revision..wanted).step_by(2) {
        change(
            target,
            "RoleAdd",
            api::AuthRoleAddRequest { name: name.clone() },
        )
        .await?;
        change(
            target,
            "RoleDelete",
            api::AuthRoleDeleteRequest { role: name.clone() },
        )
        .await?;
    }
    Ok(())
}

async fn change(
    target: &Client,
    method: &str,
    request: impl Message + Clone + 'static,
) -> Result<()> {
    Ok(target.call(&format!("Auth/{method}"), &request).await?)
}

fn without<T: Clone + PartialEq>(all: &[T], others: &[T]) -> impl Iterator<Item = T> {
    all.iter().filter(|it| !others.contains(it)).cloned()
}

fn random_text() -> Result<String> {
    let mut bytes = [0; 18];
    aws_lc_rs::rand::fill(&mut bytes)?;
    Ok(BASE64.encode(bytes))
}
