//! Who makes a request, and the log entries that change users and roles.
//!
//! No password and no token gets this far. The server hashes both before it proposes anything.

use std::fmt;
use std::sync::Arc;

use metastore_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};

/// Who makes a request. It counts only while auth is enabled.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Caller {
    /// A client without a token and without a certificate.
    #[default]
    Anonymous,
    /// A client whose token is unknown, expired or forged.
    InvalidToken,
    /// A member itself, which may do everything.
    Server,
    /// A client that has proved this name.
    User(Arc<str>, Credential),
}

/// How a client has proved its name, which decides for how long the proof counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Credential {
    /// The common name of a verified certificate.
    Certificate,
    /// A password that was right at this auth revision. It counts until the password changes, the user is deleted, or
    /// auth is disabled.
    Login(u64),
    /// A JWT of this auth revision. As in etcd, it gives access to keys at that revision only.
    Jwt(u64),
}

impl Caller {
    /// The caller of a stream, or of a wait for a lock. Such a call cannot send a new token, so its JWT must outlast
    /// changes of other users and of roles.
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

/// A change of users and roles. The tags are part of the log format. Never reuse one.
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
    /// Replaces a password. A user without a password stays one.
    #[prost(message, tag = "4")]
    UserChangePassword(UserPassword),
    /// Gives a role to a user.
    #[prost(message, tag = "5")]
    UserGrantRole(AuthUserGrantRoleRequest),
    /// Takes a role from a user.
    #[prost(message, tag = "6")]
    UserRevokeRole(AuthUserRevokeRoleRequest),
    /// Adds a role of this name, without permissions.
    #[prost(string, tag = "7")]
    RoleAdd(String),
    /// Deletes the role of this name, and takes it from all users.
    #[prost(string, tag = "8")]
    RoleDelete(String),
    /// Gives a permission to a role. It replaces one with the same range.
    #[prost(message, tag = "9")]
    RoleGrantPermission(AuthRoleGrantPermissionRequest),
    /// Takes the permission with exactly this range from a role.
    #[prost(message, tag = "10")]
    RoleRevokePermission(AuthRoleRevokePermissionRequest),
}

/// An [`AuthChange`] as a message.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AuthRequest {
    /// `None` if only newer versions know the change. Such a command cannot be decoded.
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

/// Tells all members a new simple token. Each keeps it in memory; the replicated state does not change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Login {
    /// The name of the user.
    #[prost(string, tag = "1")]
    pub user: String,
    /// The auth revision at which the password was right.
    #[prost(uint64, tag = "2")]
    pub auth_revision: u64,
    /// SHA-256 of the random part of the token. A reader of the log cannot make the token from it.
    #[prost(bytes = "vec", tag = "3")]
    pub token_digest: Vec<u8>,
}
