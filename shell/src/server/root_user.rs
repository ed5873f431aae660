//! `--root-password-env`: a cluster that has authentication before it serves its first client.

use anyhow::{Result, ensure};
use metastore_core::api::auth::{AuthChange, Caller, UserPassword};
use metastore_core::api::command::Command;
use metastore_core::api::error::RequestError;
use metastore_core::auth::ROOT;
use metastore_proto::etcdserverpb::AuthUserGrantRoleRequest;

use crate::auth::{PASSWORD_BYTES_MAX, hash_password};
use crate::config::AuthConfig;
use crate::member::handle::MemberHandle;

/// The password that root gets if auth is disabled.
pub(super) struct RootUser {
    password: String,
    bcrypt_cost: u32,
}

impl RootUser {
    /// Reads the variable that the flag names. Returns `None` without the flag.
    ///
    /// # Errors
    /// If the variable is missing, empty or too long. Going on without it would serve everybody.
    pub(super) fn of(config: &AuthConfig) -> Result<Option<Self>> {
        let Some(name) = &config.root_password_env else {
            return Ok(None);
        };
        let password = std::env::var(name).unwrap_or_default();
        // The name is not repeated, because somebody may have given the password in its place.
        ensure!(
            (1..=PASSWORD_BYTES_MAX).contains(&password.len()),
            "--root-password-env must name an environment variable with a password of 1 to {PASSWORD_BYTES_MAX} bytes"
        );
        Ok(Some(Self {
            password,
            bcrypt_cost: config.bcrypt_cost,
        }))
    }

    /// The user as the log stores it. This blocks for one run of bcrypt.
    pub(super) fn hashed(&self) -> UserPassword {
        UserPassword {
            name: ROOT.into(),
            hash: Some(hash_password(&self.password, self.bcrypt_cost)),
        }
    }

    /// Creates the user or replaces its password, grants it the role, and enables auth.
    ///
    /// Several members may do this at once, and any of them may be far behind. Its entries are anonymous, so they are denied
    /// when they are applied after auth was enabled, and cannot undo a change of the password.
    ///
    /// # Errors
    /// That of the first step that fails. All steps can be repeated.
    pub(super) async fn enable_auth(
        user: &UserPassword,
        member: &MemberHandle,
    ) -> Result<(), RequestError> {
        let propose = |change: AuthChange| {
            member.propose(None, Command::new(change.into(), Caller::Anonymous))
        };
        if let Err(error) = propose(AuthChange::UserAdd(user.clone())).await {
            if member.published().auth.roles_of(ROOT).is_err() {
                return Err(error);
            }
            if member.published().auth.is_passwordless(ROOT) {
                // A change of its password would succeed without any effect, and root would be locked out.
                propose(AuthChange::UserDelete(ROOT.into())).await?;
                propose(AuthChange::UserAdd(user.clone())).await?;
            } else {
                propose(AuthChange::UserChangePassword(user.clone())).await?;
            }
        }
        propose(AuthChange::UserGrantRole(AuthUserGrantRoleRequest {
            user: ROOT.into(),
            role: ROOT.into(),
        }))
        .await?;
        propose(AuthChange::SetEnabled(true)).await.map(drop)
    }
}
