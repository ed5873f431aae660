//! The encoding of users and roles in a checkpoint. Equal stores encode to equal bytes. Merged permissions are not
//! stored.

use std::sync::Arc;

use metastore_proto::authpb::Permission;

use super::store::{AuthStore, User, has_valid_range, permissions, role_entry};
use crate::api::auth::UserPassword;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EncodedAuth {
    #[prost(bool, tag = "1")]
    enabled: bool,
    #[prost(uint64, tag = "2")]
    revision: u64,
    #[prost(uint64, tag = "3")]
    disabled_revision: u64,
    #[prost(message, repeated, tag = "4")]
    users: Vec<EncodedUser>,
    #[prost(message, repeated, tag = "5")]
    roles: Vec<EncodedRole>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EncodedUser {
    #[prost(message, required, tag = "1")]
    password: UserPassword,
    #[prost(uint64, tag = "2")]
    password_revision: u64,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct EncodedRole {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

impl AuthStore {
    /// Encodes the store, or returns `None` if it has never been changed.
    pub(crate) fn encode(&self) -> Option<EncodedAuth> {
        let users = self.users.iter().map(|(name, user)| EncodedUser {
            password: UserPassword {
                name: name.to_string(),
                hash: user.password_hash.clone(),
            },
            password_revision: user.password_revision,
            roles: user.roles.iter().cloned().collect(),
        });
        let roles = self.roles.iter().map(|(name, role)| EncodedRole {
            name: name.to_string(),
            permissions: permissions(role),
        });
        self.is_newer_than(&Self::default()).then(|| EncodedAuth {
            enabled: self.enabled,
            revision: self.revision,
            disabled_revision: self.disabled_revision,
            users: users.collect(),
            roles: roles.collect(),
        })
    }

    pub(crate) fn decode(encoded: Option<EncodedAuth>) -> Result<Self, &'static str> {
        let Some(encoded) = encoded else {
            return Ok(Self::default());
        };
        if !encoded
            .roles
            .iter()
            .flat_map(|it| &it.permissions)
            .all(has_valid_range)
        {
            return Err("a permission has an invalid key range");
        }
        let mut store = Self {
            enabled: encoded.enabled,
            revision: encoded.revision,
            disabled_revision: encoded.disabled_revision,
            ..Self::default()
        };
        for role in encoded.roles {
            let permissions = role.permissions.into_iter().map(role_entry);
            store.roles.insert(role.name.into(), permissions.collect());
        }
        for user in encoded.users {
            let decoded = User {
                password_hash: user.password.hash,
                password_revision: user.password_revision,
                roles: user.roles.into_iter().collect(),
                permissions: Arc::default(),
            };
            store
                .users
                .insert(user.password.name.into(), Arc::new(decoded));
        }
        store.compile(&store.users.keys().cloned().collect::<Vec<_>>());
        Ok(store)
    }
}
