//! Users and roles, and how log entries change them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use im::OrdMap;
use metastore_proto::authpb::Permission;
use metastore_proto::authpb::permission::Type;

use super::interval_set::{Interval, IntervalSet};
use crate::api::auth::{AuthChange, UserPassword};
use crate::api::error::AuthError;

/// The name of the role that has all permissions, and of the user who must have that role while auth is enabled.
pub const ROOT: &str = "root";

/// All users and roles. Cloning is O(1). It holds password hashes, so it has no `Debug` in production.
#[derive(Clone)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub struct AuthStore {
    pub(super) enabled: bool,
    pub(super) revision: u64,
    /// The auth revision after auth was last disabled. Earlier logins are invalid.
    pub(super) disabled_revision: u64,
    pub(super) users: OrdMap<Arc<str>, Arc<User>>,
    pub(super) roles: OrdMap<Arc<str>, Role>,
}

/// The permissions of a role, by `key` and `range_end`.
pub(super) type Role = OrdMap<RoleKey, Grant>;

type RoleKey = (Arc<[u8]>, Arc<[u8]>);

#[derive(Clone)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub(super) struct Grant {
    /// The permission's [`Type`]. An unknown type is kept and allows nothing.
    pub(super) kind: i32,
    keys: Interval,
}

/// The entry of a [`Role`] for this permission.
pub(super) fn role_entry(permission: Permission) -> (RoleKey, Grant) {
    let (key, range_end) = (permission.key.into(), permission.range_end.into());
    let grant = Grant {
        kind: permission.perm_type,
        keys: Interval::sharing(&key, &range_end),
    };
    ((key, range_end), grant)
}

#[derive(Clone, Default)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub(super) struct User {
    pub(super) password_hash: Option<Vec<u8>>,
    /// The auth revision after the user was added or got a new password. Earlier logins are invalid.
    pub(super) password_revision: u64,
    pub(super) roles: BTreeSet<String>,
    pub(super) permissions: Arc<Permissions>,
}

/// The merged permissions of some roles.
#[derive(Default)]
#[cfg_attr(feature = "simulation", derive(Debug, PartialEq))]
pub(super) struct Permissions {
    pub(super) is_root: bool,
    pub(super) read: IntervalSet,
    pub(super) write: IntervalSet,
}

impl Default for AuthStore {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            disabled_revision: 0,
            users: OrdMap::new(),
            roles: OrdMap::new(),
        }
    }
}

impl AuthStore {
    /// Whether auth is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision. It starts at 1. Every change raises it by 1, except enabling auth.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The length of all names and ranges, and 64 bytes for each. It visits all of them.
    pub(crate) fn bytes(&self) -> u64 {
        let users = self
            .users
            .iter()
            .flat_map(|(name, user)| user.roles.iter().map(String::len).chain([name.len()]));
        let roles = self.roles.iter().flat_map(|(name, role)| {
            role.keys()
                .map(|it| it.0.len() + it.1.len())
                .chain([name.len()])
        });
        users.chain(roles).map(|it| 64 + it as u64).sum()
    }

    /// Whether this store includes a change that `other` does not. Both must come from the same log.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.revision, self.enabled) > (other.revision, other.enabled)
    }

    /// The names of all users, sorted.
    pub fn user_names(&self) -> Vec<String> {
        self.users.keys().map(ToString::to_string).collect()
    }

    /// The names of all roles, sorted.
    pub fn role_names(&self) -> Vec<String> {
        self.roles.keys().map(ToString::to_string).collect()
    }

    /// The roles of a user, sorted.
    ///
    /// # Errors
    /// If there is no such user.
    pub fn roles_of(&self, user: &str) -> Result<Vec<String>, AuthError> {
        let user = self.users.get(user).ok_or(AuthError::UserNotFound)?;
        Ok(user.roles.iter().cloned().collect())
    }

    /// The permissions of a role, sorted by key. The root role has a single permission, which covers all keys.
    ///
    /// # Errors
    /// If there is no such role.
    pub fn permissions_of(&self, name: &str) -> Result<Vec<Permission>, AuthError> {
        let role = self.roles.get(name).ok_or(AuthError::RoleNotFound)?;
        Ok(match name {
            ROOT => vec![Permission {
                perm_type: Type::Readwrite.into(),
                key: Vec::new(),
                range_end: vec![0],
            }],
            _ => permissions(role),
        })
    }

    /// The bcrypt hash that the password of a login must match.
    ///
    /// # Errors
    /// If auth is disabled, or the user does not exist or has no password. A login fails with the same error.
    pub fn password_hash(&self, user: &str) -> Result<&[u8], AuthError> {
        if !self.enabled {
            return Err(AuthError::NotEnabled);
        }
        let user = self.users.get(user).ok_or(AuthError::AuthFailed)?;
        user.password_hash
            .as_deref()
            .ok_or(AuthError::NoPasswordUser)
    }

    /// Whether the user was created without a password, and so can never get one.
    pub fn is_passwordless(&self, user: &str) -> bool {
        self.users
            .get(user)
            .is_some_and(|it| it.password_hash.is_none())
    }

    /// Applies a change that has already been authorized. A change without effect keeps the auth revision, and so does
    /// not invalidate any JWT.
    ///
    /// # Errors
    /// etcd's error if the change is invalid. The store is then unchanged.
    pub fn apply(&mut self, change: &AuthChange) -> Result<(), AuthError> {
        if self.enabled && locks_root_out(change) {
            return Err(AuthError::InvalidManagement);
        }
        match change {
            AuthChange::SetEnabled(enabled) => self.set_enabled(*enabled),
            AuthChange::UserAdd(user) => self.add_user(user),
            AuthChange::UserDelete(name) => self.delete_user(name),
            AuthChange::UserChangePassword(user) => self.change_password(user),
            AuthChange::UserGrantRole(grant) => self.grant_role(&grant.user, &grant.role),
            AuthChange::UserRevokeRole(revoke) => self.revoke_role(&revoke.name, &revoke.role),
            AuthChange::RoleAdd(name) => self.add_role(name),
            AuthChange::RoleDelete(name) => self.delete_role(name),
            AuthChange::RoleGrantPermission(grant) => {
                let permission = grant.perm.as_ref().ok_or(AuthError::PermissionNotGiven)?;
                self.grant_permission(&grant.name, permission)
            }
            AuthChange::RoleRevokePermission(revoke) => self.revoke_permission(
                &revoke.role,
                &(revoke.key[..].into(), revoke.range_end[..].into()),
            ),
        }
    }

    fn set_enabled(&mut self, enabled: bool) -> Result<(), AuthError> {
        if enabled {
            let root = self.users.get(ROOT).ok_or(AuthError::RootUserMissing)?;
            if !root.permissions.is_root {
                return Err(AuthError::RootRoleMissing);
            }
        } else if self.enabled {
            self.revision += 1;
            self.disabled_revision = self.revision;
        }
        self.enabled = enabled;
        Ok(())
    }

    fn add_user(&mut self, new: &UserPassword) -> Result<(), AuthError> {
        if new.name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        if self.users.contains_key(new.name.as_str()) {
            return Err(AuthError::UserExists);
        }
        self.revision += 1;
        let user = User {
            password_hash: new.hash.clone(),
            password_revision: self.revision,
            ..User::default()
        };
        self.users.insert(new.name.as_str().into(), Arc::new(user));
        Ok(())
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        self.users.remove(name).ok_or(AuthError::UserNotFound)?;
        self.revision += 1;
        Ok(())
    }

    fn change_password(&mut self, new: &UserPassword) -> Result<(), AuthError> {
        let revision = self.revision + 1;
        let user = self.user_mut(&new.name)?;
        if let Some(hash) = &mut user.password_hash {
            *hash = new.hash.clone().unwrap_or_default();
        }
        user.password_revision = revision;
        self.revision = revision;
        Ok(())
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        let exists = role == ROOT || self.roles.contains_key(role);
        let user = self.user_mut(name)?;
        if !exists {
            return Err(AuthError::RoleNotFound);
        }
        if user.roles.insert(role.to_owned()) {
            self.permissions_changed(&[name.into()]);
        }
        Ok(())
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        if !self.user_mut(name)?.roles.remove(role) {
            return Err(AuthError::RoleNotGranted);
        }
        self.permissions_changed(&[name.into()]);
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }
        self.roles.insert(name.into(), Role::new());
        self.revision += 1;
        Ok(())
    }

    fn delete_role(&mut self, role: &str) -> Result<(), AuthError> {
        self.roles.remove(role).ok_or(AuthError::RoleNotFound)?;
        let users = self.users_with(role);
        for name in &users {
            self.user_mut(name)
                .expect("the user was just found")
                .roles
                .remove(role);
        }
        self.permissions_changed(&users);
        Ok(())
    }

    fn grant_permission(&mut self, name: &str, permission: &Permission) -> Result<(), AuthError> {
        if !has_valid_range(permission) {
            return Err(AuthError::InvalidManagement);
        }
        let role = self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)?;
        let (range, grant) = role_entry(permission.clone());
        if role.get(&range).is_none_or(|it| it.kind != grant.kind) {
            role.insert(range, grant);
            self.permissions_changed(&self.users_with(name));
        }
        Ok(())
    }

    fn revoke_permission(&mut self, name: &str, range: &RoleKey) -> Result<(), AuthError> {
        let role = self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)?;
        role.remove(range).ok_or(AuthError::PermissionNotGranted)?;
        self.permissions_changed(&self.users_with(name));
        Ok(())
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or(AuthError::UserNotFound)
    }

    fn users_with(&self, role: &str) -> Vec<Arc<str>> {
        let users = self
            .users
            .iter()
            .filter(|(_, user)| user.roles.contains(role));
        users.map(|(name, _)| Arc::clone(name)).collect()
    }

    fn permissions_changed(&mut self, users: &[Arc<str>]) {
        self.revision += 1;
        self.compile(users);
    }

    /// Merges the permissions of `users`. Users with the same roles share the result.
    pub(super) fn compile(&mut self, users: &[Arc<str>]) {
        let mut compiled = BTreeMap::new();
        for name in users {
            let roles = self.users[name].roles.clone();
            let permissions = compiled
                .entry(roles)
                .or_insert_with_key(|roles| Arc::new(self.merge_permissions(roles)));
            self.user_mut(name)
                .expect("the user was just found")
                .permissions = Arc::clone(permissions);
        }
    }

    fn merge_permissions(&self, roles: &BTreeSet<String>) -> Permissions {
        let keys = |wanted: Type| {
            let all = roles
                .iter()
                .filter_map(|name| self.roles.get(name.as_str()))
                .flat_map(Role::values);
            let allowed =
                all.filter(|it| [wanted as i32, Type::Readwrite as i32].contains(&it.kind));
            IntervalSet::new(allowed.map(|it| it.keys.clone()))
        };
        Permissions {
            is_root: roles.contains(ROOT),
            read: keys(Type::Read),
            write: keys(Type::Write),
        }
    }
}

fn locks_root_out(change: &AuthChange) -> bool {
    match change {
        AuthChange::UserDelete(name) | AuthChange::RoleDelete(name) => name == ROOT,
        AuthChange::UserRevokeRole(revoke) => revoke.name == ROOT && revoke.role == ROOT,
        _ => false,
    }
}

/// Whether a permission covers a single key, a non-empty range, or all keys from some key onwards.
pub(crate) fn has_valid_range(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (range_end.is_empty() || range_end == b"\0" || key < range_end)
}

pub(super) fn permissions(role: &Role) -> Vec<Permission> {
    let all = role.iter().map(|((key, range_end), grant)| Permission {
        perm_type: grant.kind,
        key: key.to_vec(),
        range_end: range_end.to_vec(),
    });
    all.collect()
}
