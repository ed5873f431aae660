//! The caller of a request, and the log entries that change users and roles.
//!
//! Passwords and tokens never appear in these types. The server hashes both before it proposes anything.

use std::fmt;
use std::sync::Arc;

use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};

/// The caller of a request. It is ignored while auth is disabled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Caller {
    /// A client without a token and without a certificate.
    #[default]
    Anonymous,
    /// A client whose token is unknown, expired or forged.
    InvalidToken,
    /// A member acting on its own behalf. It has all permissions.
    Server,
    /// A client that has authenticated as this user.
    User(Arc<str>, Credential),
}

/// How a client has authenticated. This determines how long the authentication stays valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// The common name of a verified certificate.
    Certificate,
    /// A password that was verified at this auth revision. It stays valid until the password changes, the user is
    /// deleted, or auth is disabled.
    Login(u64),
    /// A JWT issued at this auth revision. As in etcd, it gives access to keys only until the auth revision changes.
    Jwt(u64),
}

impl Caller {
    /// Adapts the caller for a stream or a wait for a lock. Such a call cannot send a new token, so its JWT is treated
    /// like a password login, which survives changes to roles and to other users.
    #[must_use]
    pub fn long_lived(self) -> Self {
        match self {
            Self::User(name, Credential::Jwt(revision)) => {
                Self::User(name, Credential::Login(revision))
            }
            other => other,
        }
    }
}

/// A change to users and roles. The tags are part of the log format. Never reuse one.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum AuthChange {
    /// Enables or disables auth.
    #[prost(bool, tag = "1")]
    SetEnabled(bool),
    /// Adds a user without roles.
    #[prost(message, tag = "2")]
    UserAdd(UserPassword),
    /// Deletes the user of this name.
    #[prost(string, tag = "3")]
    UserDelete(String),
    /// Replaces a user's password. A user created without a password still has none afterwards.
    #[prost(message, tag = "4")]
    UserChangePassword(UserPassword),
    /// Grants a role to a user.
    #[prost(message, tag = "5")]
    UserGrantRole(AuthUserGrantRoleRequest),
    /// Revokes a role from a user.
    #[prost(message, tag = "6")]
    UserRevokeRole(AuthUserRevokeRoleRequest),
    /// Adds a role of this name, without permissions.
    #[prost(string, tag = "7")]
    RoleAdd(String),
    /// Deletes the role with this name, and revokes it from all users.
    #[prost(string, tag = "8")]
    RoleDelete(String),
    /// Grants a permission to a role, replacing any permission with the same range.
    #[prost(message, tag = "9")]
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    /// Revokes the permission with exactly this range from a role.
    #[prost(message, tag = "10")]
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
}

/// An [`AuthChange`] as a message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuthRequest {
    /// `None` if the change comes from a newer release. Decoding such a command fails.
    #[prost(oneof = "AuthChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    pub change: Option<AuthChange>,
}

/// The name of a user and the hash of a password.
#[derive(Clone, PartialEq, Eq, prost::Message)]
#[prost(skip_debug)]
pub struct UserPassword {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A bcrypt hash as text. `None` for a user who has only a certificate.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub hash: Option<Vec<u8>>,
}

impl fmt::Debug for UserPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserPassword")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Announces a new simple token to all members. Each keeps it in memory; the replicated state does not change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Login {
    /// The name of the user.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The auth revision at which the password was verified.
    #[prost(uint64, tag = "2")]
    pub auth_revision: u64,
    /// The SHA-256 of the token's random part. The token cannot be reconstructed from the log.
    #[prost(bytes = "vec", tag = "3")]
    pub token_digest: Vec<u8>,
}
