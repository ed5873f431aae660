//! Users and roles as etcd stores them.

use std::collections::BTreeMap;
use std::sync::Arc;

use metastore_proto::authpb::permission::Type;
use metastore_proto::authpb::{self, Permission, UserAddOptions};

use super::store::{AuthStore, Role, User, has_valid_range, permissions};

/// etcd's three buckets of auth. It has no `Debug`, because it holds the hashes of passwords.
#[derive(Clone, Default, PartialEq)]
pub struct StoredAuth {
    /// Whether rights are checked.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
    /// By name.
    pub users: BTreeMap<String, authpb::User>,
    /// By name.
    pub roles: BTreeMap<String, authpb::Role>,
}

impl AuthStore {
    /// All users and roles. Stores that allow the same logins and have the same permissions give equal ones.
    pub fn to_stored(&self) -> StoredAuth {
        let users = self.users.iter().map(|(name, user)| {
            let user = authpb::User {
                name: name.as_bytes().to_vec(),
                password: user.password_hash.clone().unwrap_or_default(),
                roles: user.roles.iter().cloned().collect(),
                options: Some(UserAddOptions {
                    no_password: user.password_hash.is_none(),
                }),
            };
            (name.to_string(), user)
        });
        let roles = self.roles.iter().map(|(name, role)| {
            (
                name.to_string(),
                authpb::Role {
                    name: name.as_bytes().to_vec(),
                    key_permission: permissions(role),
                },
            )
        });
        StoredAuth {
            enabled: self.enabled,
            revision: self.revision,
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    /// etcd does not say when a password was set. So all logins before the auth revision have ended, as in etcd.
    pub(crate) fn from_stored(stored: StoredAuth) -> Self {
        let mut store = Self {
            enabled: stored.enabled,
            revision: stored.revision.max(1),
            ..Self::default()
        };
        for (name, role) in stored.roles {
            store.roles.insert(name.into(), merge(role.key_permission));
        }
        for (name, user) in stored.users {
            let has_password = user.options.is_none_or(|it| !it.no_password);
            let user = User {
                password_hash: has_password.then_some(user.password),
                password_revision: store.revision,
                roles: user.roles.into_iter().collect(),
                permissions: Arc::default(),
            };
            store.users.insert(name.into(), Arc::new(user));
        }
        store.compile(&store.users.keys().cloned().collect::<Vec<_>>());
        store
    }
}

/// A role that allows the same. etcd may list a range twice, and older releases took any range.
fn merge(permissions: Vec<Permission>) -> Role {
    let mut role = Role::new();
    for mut permission in permissions {
        if permission.key.is_empty() && !permission.range_end.is_empty() {
            permission.key = vec![0];
        }
        if has_valid_range(&permission) {
            let kind = role
                .entry((permission.key, permission.range_end))
                .or_insert(permission.perm_type);
            match (Type::try_from(*kind), Type::try_from(permission.perm_type)) {
                (Ok(first), Ok(second)) if first != second => *kind = Type::Readwrite.into(),
                (Err(_), _) => *kind = permission.perm_type,
                _ => {}
            }
        }
    }
    role
}
