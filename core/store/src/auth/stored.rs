//! Users and roles as etcd stores them.

use std::collections::BTreeMap;
use std::sync::Arc;

use metastore_proto::authpb::permission::Type;
use metastore_proto::authpb::{self, Permission, UserAddOptions};

use super::store::{AuthStore, Role, User, has_valid_range, permissions, role_entry};

/// The contents of etcd's three auth buckets. It does not implement `Debug`, because it holds password hashes.
#[derive(Clone, Default, PartialEq)]
pub struct StoredAuth {
    /// Whether auth is enabled.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
    /// The users by name.
    pub users: BTreeMap<String, authpb::User>,
    /// The roles by name.
    pub roles: BTreeMap<String, authpb::Role>,
}

impl AuthStore {
    /// Converts all users and roles to etcd's representation, which omits the revisions at which logins became invalid.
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

    /// Converts from etcd's representation. etcd does not record when a password was set, so all logins from before the
    /// current auth revision are treated as invalid, as they are in etcd.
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
            let (range, grant) = role_entry(permission);
            let added = grant.kind;
            let kind = &mut role.entry(range).or_insert(grant).kind;
            match (Type::try_from(*kind), Type::try_from(added)) {
                (Ok(first), Ok(second)) if first != second => *kind = Type::Readwrite.into(),
                (Err(_), _) => *kind = added,
                _ => {}
            }
        }
    }
    role
}
