//! Copies the users and roles of the source to the target. They need their own step, because watches do not report
//! them.

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use metastore_client::Client;
use metastore_core::auth::StoredAuth;
use metastore_proto::authpb::{Permission, User};
use metastore_proto::etcdserverpb as api;

/// Changes the auth state of the target from `present` to `wanted`.
pub(super) async fn copy(target: &Client, present: &StoredAuth, wanted: &StoredAuth) -> Result<()> {
    if present.enabled && !wanted.enabled {
        target.call(&api::AuthDisableRequest {}).await?;
    }
    // Deleting a role also revokes it from its users. The copy of the users is updated for each deleted role, and not
    // from the remaining roles, because a user can have the role root even if that role does not exist.
    let mut present = present.clone();
    for role in present.roles.keys() {
        if !wanted.roles.contains_key(role) {
            let delete = api::AuthRoleDeleteRequest { role: role.clone() };
            target.call(&delete).await?;
            let users = present.users.values_mut();
            users.for_each(|user| user.roles.retain(|it| it != role));
        }
    }
    for (name, role) in &wanted.roles {
        let permissions = present.roles.get(name).map(|it| &it.key_permission[..]);
        copy_role(target, name, permissions, &role.key_permission).await?;
    }
    // The option `no_password` cannot be changed, so a user for whom it differs is deleted and added again.
    let is_gone = |name: &String, user: &mut User| {
        let wanted = wanted.users.get(name);
        wanted.is_none_or(|it| it.options != user.options)
    };
    for (name, _) in present.users.extract_if(.., is_gone) {
        target.call(&api::AuthUserDeleteRequest { name }).await?;
    }
    for (name, user) in &wanted.users {
        copy_user(target, name, present.users.get(name), user).await?;
    }
    raise_revision(target, wanted.revision).await?;
    if wanted.enabled && !present.enabled {
        target.call(&api::AuthEnableRequest {}).await?;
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
        let add = api::AuthRoleAddRequest { name: name.into() };
        target.call(&add).await?;
    }
    let present = present.unwrap_or_default();
    for Permission { key, range_end, .. } in without(present, wanted) {
        let revoke = api::AuthRoleRevokePermissionRequest {
            role: name.into(),
            key,
            range_end,
        };
        target.call(&revoke).await?;
    }
    for perm in without(wanted, present).map(Some) {
        let name = name.into();
        let grant = api::AuthRoleGrantPermissionRequest { name, perm };
        target.call(&grant).await?;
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
        // etcd accepts a password hash only when the password is changed, so the user starts with a random password.
        let add = api::AuthUserAddRequest {
            name: name.into(),
            password: random_text()?,
            options: wanted.options,
            ..Default::default()
        };
        target.call(&add).await?;
    }
    if wanted.options.is_none_or(|it| !it.no_password)
        && present.is_none_or(|it| it.password != wanted.password)
    {
        let change = api::AuthUserChangePasswordRequest {
            name: name.into(),
            password: String::new(),
            hashed_password: BASE64.encode(&wanted.password),
        };
        target.call(&change).await?;
    }
    let roles = present.map_or(&[][..], |it| &it.roles);
    for role in without(roles, &wanted.roles) {
        let name = name.into();
        let revoke = api::AuthUserRevokeRoleRequest { name, role };
        target.call(&revoke).await?;
    }
    for role in without(&wanted.roles, roles) {
        let user = name.into();
        let grant = api::AuthUserGrantRoleRequest { user, role };
        target.call(&grant).await?;
    }
    Ok(())
}

/// Raises the auth revision of the target to at least `wanted`, by adding and deleting a role. A server rejects JWTs
/// with an older auth revision than its own, and a JWT that the source rejects must not become valid again on the
/// target.
async fn raise_revision(target: &Client, wanted: u64) -> Result<()> {
    let status = target.call(&api::AuthStatusRequest {}).await?;
    let role = format!("migrate-{}", random_text()?);
    let add = api::AuthRoleAddRequest { name: role.clone() };
    let delete = api::AuthRoleDeleteRequest { role };
    for _ in (status.auth_revision..wanted).step_by(2) {
        target.call(&add).await?;
        target.call(&delete).await?;
    }
    Ok(())
}

fn without<T: Clone + PartialEq>(all: &[T], others: &[T]) -> impl Iterator<Item = T> {
    all.iter().filter(|it| !others.contains(it)).cloned()
}

fn random_text() -> Result<String> {
    let mut bytes = [0; 18];
    aws_lc_rs::rand::fill(&mut bytes)?;
    Ok(BASE64.encode(bytes))
}
