//! Authenticates callers by password, token or certificate. Authorization, which decides what a caller may do, is in
//! the core.

mod jwt;
mod passwords;
mod tokens;
mod worker;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, anyhow};
use aws_lc_rs::constant_time::verify_slices_are_equal;
use metastore_core::api::auth::{Caller, Credential};
use metastore_core::auth::token::SimpleToken;
use parking_lot::Mutex;

pub(crate) use self::jwt::{Jwt, SignError};
pub(crate) use self::passwords::{PASSWORD_BYTES_MAX, Passwords, hash_password};
use self::tokens::Session;
pub(crate) use self::tokens::{Tokens, digest, random_secret};
use crate::config::{AuthConfig, AuthToken};

/// The password cache, tokens and JWT keys of one member.
pub(crate) struct Authenticator {
    pub(crate) passwords: Passwords,
    pub(crate) tokens: Arc<Tokens>,
    /// The JWT keys, or `None` if the member issues simple tokens.
    pub(crate) jwt: Option<Jwt>,
}

/// The authentication state of one client connection.
#[derive(Default)]
pub(crate) struct ConnectionAuth {
    /// The caller that requests without a token are attributed to.
    pub(crate) by_certificate: Caller,
    /// The last good token. A client sends the same one again and again, so nothing shared is looked at.
    last: Mutex<Option<(Vec<u8>, Arc<Session>)>>,
    /// One signature at a time, so that connections take turns.
    verifying: tokio::sync::Mutex<()>,
    had_user: AtomicBool,
}

impl ConnectionAuth {
    /// Creates the state of a connection. `common_name` comes from the client's verified certificate, if common names
    /// are used as user names.
    pub(crate) fn new(common_name: Option<&str>) -> Self {
        let user = |name: &str| Caller::User(name.into(), Credential::Certificate);
        Self {
            by_certificate: common_name.map_or(Caller::Anonymous, user),
            had_user: AtomicBool::new(common_name.is_some()),
            ..Self::default()
        }
    }

    /// Whether the last caller that was identified on this connection was a valid user.
    pub(crate) fn had_user(&self) -> bool {
        self.had_user.load(Relaxed)
    }

    pub(crate) fn set_had_user(&self, had_user: bool) {
        self.had_user.store(had_user, Relaxed);
    }
}

impl Authenticator {
    /// Creates the authenticator and loads the JWT keys, if any.
    ///
    /// # Errors
    /// Fails with a one-line message for the operator if the JWT options or keys cannot be used.
    pub(crate) fn new(config: &AuthConfig) -> Result<Self> {
        let jwt = match &config.token {
            AuthToken::Simple => None,
            AuthToken::Jwt(options) => {
                Some(Jwt::new(options).map_err(|error| anyhow!("--auth-token: {error}"))?)
            }
        };
        Ok(Self {
            passwords: Passwords::new(config.bcrypt_cost),
            tokens: Arc::new(Tokens::new(config.token_ttl)),
            jwt,
        })
    }

    /// Returns the caller that a token belongs to. The core checks whether the user's password has changed since the
    /// token was issued.
    pub(crate) async fn identify(&self, token: &[u8], connection: &ConnectionAuth) -> Caller {
        let last = || connection.last.lock();
        // In constant time: behind a proxy, several clients share a connection.
        if let Some((known, session)) = &*last()
            && verify_slices_are_equal(known, token).is_ok()
        {
            return self.tokens.touch(session).unwrap_or(Caller::InvalidToken);
        }
        let Some(session) = Box::pin(self.find(token, connection)).await else {
            return Caller::InvalidToken;
        };
        *last() = Some((token.to_vec(), Arc::clone(&session)));
        self.tokens.touch(&session).unwrap_or(Caller::InvalidToken)
    }

    /// Whether this token is known and has not expired. This never waits for a signature check, so a JWT is unknown
    /// until it has been used once.
    pub(crate) fn knows(&self, token: &[u8]) -> bool {
        let session = match &self.jwt {
            Some(_) => self.tokens.find_verified_jwt(token),
            None => SimpleToken::parse(token).and_then(|it| self.tokens.find_simple(&it)),
        };
        session.is_some_and(|it| self.tokens.is_valid_now(&it))
    }

    async fn find(&self, token: &[u8], connection: &ConnectionAuth) -> Option<Arc<Session>> {
        let Some(jwt) = &self.jwt else {
            return self.tokens.find_simple(&SimpleToken::parse(token)?);
        };
        let _permit = connection.verifying.lock().await;
        self.tokens.find_jwt(token, jwt.verify(token)).await
    }
}
