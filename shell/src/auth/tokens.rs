//! The tokens that this member knows: simple tokens from the raft log, and JWTs whose signatures it has verified.
//!
//! Only digests of the tokens are kept, and only in memory. As in etcd, a restart invalidates simple tokens.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use aws_lc_rs::digest::SHA256;
use metastore_core::api::auth::{Caller, Credential, Login};
use metastore_core::auth::token::{Claims, JWT_BYTES_MAX, SECRET_LETTERS, SimpleToken};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::jwt::unix_time;

/// The most tokens, which take some 300 bytes each. The client of one that was dropped has to log in again.
const TOKENS_MAX: usize = 100_000;
/// Each new token has so many old ones looked at.
const SAMPLES: usize = 4;

/// The index of the login, which is 0 for a JWT, and the digest.
type TokenId = (u64, [u8; 32]);

pub(crate) struct Tokens {
    /// How long a simple token lives after its last use on this member.
    ttl: Duration,
    origin: Instant,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    sessions: BTreeMap<TokenId, Arc<Session>>,
    /// The order in which they are looked at.
    queue: VecDeque<TokenId>,
}

/// The login that a token represents.
pub(super) struct Session {
    user: Arc<str>,
    credential: Credential,
    claims: Option<Claims>,
    /// In milliseconds since the origin.
    last_used: AtomicU64,
}

impl Tokens {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            origin: Instant::now(),
            table: Mutex::default(),
        }
    }

    /// Adds the simple token of an applied entry.
    pub(crate) fn add(&self, index: u64, login: &Login) {
        if let Ok(digest) = login.token_digest.as_slice().try_into() {
            self.insert(
                (index, digest),
                login.user.as_str().into(),
                Credential::Login(login.auth_revision),
                None,
            );
        }
    }

    pub(super) fn find_simple(&self, token: &SimpleToken) -> Option<Arc<Session>> {
        self.find(&(token.index, digest(&token.secret)))
    }

    pub(super) fn find_verified_jwt(&self, token: &[u8]) -> Option<Arc<Session>> {
        self.find(&jwt_id(token)?)
    }

    pub(super) async fn find_jwt(
        &self,
        token: &[u8],
        verify: impl Future<Output = Option<Claims>>,
    ) -> Option<Arc<Session>> {
        let id = jwt_id(token)?;
        if let Some(session) = self.find(&id) {
            return Some(session);
        }
        let claims = verify.await?;
        Some(self.insert(
            id,
            claims.username.as_str().into(),
            Credential::Jwt(claims.revision),
            Some(claims),
        ))
    }

    /// Records a use of a token and returns its caller, or `None` if the token has expired.
    pub(super) fn touch(&self, session: &Session) -> Option<Caller> {
        let now = self.now();
        self.is_valid(session, now).then(|| {
            session.last_used.store(now, Relaxed);
            Caller::User(Arc::clone(&session.user), session.credential)
        })
    }

    pub(super) fn is_valid_now(&self, session: &Session) -> bool {
        self.is_valid(session, self.now())
    }

    fn is_valid(&self, session: &Session, now: u64) -> bool {
        match &session.claims {
            Some(claims) => claims.is_valid_at(unix_time().as_secs_f64()),
            None => {
                Duration::from_millis(now.saturating_sub(session.last_used.load(Relaxed)))
                    < self.ttl
            }
        }
    }

    fn find(&self, id: &TokenId) -> Option<Arc<Session>> {
        self.table.lock().sessions.get(id).cloned()
    }

    fn insert(
        &self,
        id: TokenId,
        user: Arc<str>,
        credential: Credential,
        claims: Option<Claims>,
    ) -> Arc<Session> {
        let now = self.now();
        let Table { sessions, queue } = &mut *self.table.lock();
        let mut samples: Vec<TokenId> = queue.drain(..SAMPLES.min(queue.len())).collect();
        // Who logs in without end loses their own tokens first.
        samples.sort_by_cached_key(|id| {
            (
                sessions[id].user != user,
                sessions[id].last_used.load(Relaxed),
            )
        });
        for old in samples {
            if sessions.len() < TOKENS_MAX && self.is_valid(&sessions[&old], now) {
                queue.push_back(old);
            } else {
                sessions.remove(&old);
            }
        }
        let session = Arc::new(Session {
            user,
            credential,
            claims,
            last_used: now.into(),
        });
        if sessions.insert(id, Arc::clone(&session)).is_none() {
            queue.push_back(id);
        }
        session
    }

    fn now(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

fn jwt_id(token: &[u8]) -> Option<TokenId> {
    (token.len() <= JWT_BYTES_MAX).then(|| (0, digest(token)))
}

pub(crate) fn digest(secret: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&SHA256, secret);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Generates the random part of a new simple token.
pub(crate) fn random_secret() -> [u8; SECRET_LETTERS] {
    let mut letters = std::iter::repeat_with(random::<128>)
        .flatten()
        .filter(u8::is_ascii_alphabetic);
    std::array::from_fn(|_| letters.next().expect("there is no end"))
}

pub(super) fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system has random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_in(tokens: &Tokens, user: &str, index: u64) -> SimpleToken {
        let secret = [b'a'; SECRET_LETTERS];
        tokens.add(
            index,
            &Login {
                user: user.into(),
                auth_revision: 2,
                token_digest: digest(&secret).into(),
            },
        );
        SimpleToken { secret, index }
    }

    #[test]
    fn a_simple_token_lives_for_its_ttl_after_the_last_use() {
        let mut tokens = Tokens::new(Duration::from_secs(10));
        let token = log_in(&tokens, "alice", 1);
        for (seconds, is_valid) in [(7, true), (7, true), (10, false), (0, false)] {
            tokens.origin -= Duration::from_secs(seconds);
            assert_eq!(
                tokens.touch(&tokens.find_simple(&token).unwrap()).is_some(),
                is_valid
            );
        }
        log_in(&tokens, "bob", 2);
        assert!(tokens.find_simple(&token).is_none(), "its memory is freed");
    }

    #[test]
    fn logins_without_end_take_bounded_memory_and_spare_other_users() {
        let tokens = Tokens::new(Duration::from_secs(1000));
        let token = log_in(&tokens, "alice", 1);
        for index in 2..TOKENS_MAX as u64 * 13 / 10 {
            log_in(&tokens, "bob", index);
        }
        assert_eq!(tokens.table.lock().sessions.len(), TOKENS_MAX);
        assert!(tokens.find_simple(&token).is_some());
        assert!(
            tokens
                .find_simple(&SimpleToken {
                    secret: random_secret(),
                    ..token
                })
                .is_none()
        );
    }
}
