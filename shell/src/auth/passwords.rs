//! Hashes and verifies passwords.
//!
//! Users take turns, so guesses at one user's password delay another user by one hash. The last right and the last wrong
//! password of a user are remembered, as keyed digests of password and hash. So a client that reconnects costs no bcrypt,
//! also with an outdated password, and after a change nothing that is remembered matches.
//!
//! Any other password takes both away until it is hashed. Otherwise a guesser could tell right from wrong by whether the
//! response comes at once, without ever waiting for bcrypt.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::hmac;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::tokens::random;
use super::worker::Worker;
use crate::overload::Overloaded;

/// bcrypt reads no more of a password.
pub(crate) const PASSWORD_BYTES_MAX: usize = 72;
/// Logins that may wait, of one user and of all.
const WAITING_PER_USER_MAX: usize = 512;
const WAITING_MAX: usize = 2048;
/// Users whose password is remembered; with more, those without a login in progress are forgotten.
const USERS_MAX: usize = 16_384;

pub(crate) struct Passwords {
    cost: u32,
    worker: Worker,
    /// Known to this process only.
    key: hmac::Key,
    waiting: Semaphore,
    users: Mutex<BTreeMap<String, Arc<LastPasswords>>>,
}

/// The wrong and the right one. The lock is the queue of one user's logins.
type LastPasswords = tokio::sync::Mutex<[Option<hmac::Tag>; 2]>;

impl Passwords {
    /// `cost` is 4 to 31.
    pub(super) fn new(cost: u32) -> Self {
        Self {
            cost,
            worker: Worker::new("bcrypt"),
            key: hmac::Key::new(hmac::HMAC_SHA256, &random::<32>()),
            waiting: Semaphore::new(WAITING_MAX),
            users: Mutex::default(),
        }
    }

    /// The hash of a new password, as etcd writes it.
    pub(crate) async fn hash(
        &self,
        password: String,
        deadline: Instant,
    ) -> Result<Vec<u8>, Overloaded> {
        let cost = self.cost;
        let hash = self
            .worker
            .run(deadline, move || {
                bcrypt::hash_with_salt(password, cost, random())
            })
            .await?;
        Ok(hash
            .expect("the cost is valid")
            .format_for_version(bcrypt::Version::TwoA)
            .into_bytes())
    }

    /// Whether a password matches the hash of an existing user.
    pub(crate) async fn verify(
        &self,
        user: &str,
        password: &str,
        hash: &[u8],
        deadline: Instant,
    ) -> Result<bool, Overloaded> {
        let _waiting = self.waiting.try_acquire().map_err(|_| Overloaded)?;
        let mut last = timeout_at(deadline, self.queue_of(user)?.lock_owned())
            .await
            .map_err(|_| Overloaded)?;
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let both = [&hash.len().to_le_bytes(), hash, &password].concat();
        let [is_wrong, is_right] = last
            .map(|tag| tag.is_some_and(|it| hmac::verify(&self.key, &both, it.as_ref()).is_ok()));
        if is_wrong || is_right {
            return Ok(is_right);
        }
        let (mut known, tag) = (std::mem::take(&mut *last), hmac::sign(&self.key, &both));
        let (user, hash) = (user.to_owned(), String::from_utf8_lossy(hash).into_owned());
        // The job remembers the result, so a client that gave up meanwhile succeeds the next time.
        let verify = move || {
            let is_right = bcrypt::verify(password, &hash).unwrap_or(false);
            if !is_right {
                tracing::warn!(user, "invalid authentication was requested");
            }
            known[usize::from(is_right)] = Some(tag);
            *last = known;
            is_right
        };
        self.worker.run(deadline, verify).await
    }

    fn queue_of(&self, user: &str) -> Result<Arc<LastPasswords>, Overloaded> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if users.len() >= USERS_MAX {
            users.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        let queue = users.entry(user.to_owned()).or_default();
        (Arc::strong_count(queue) <= WAITING_PER_USER_MAX)
            .then(|| Arc::clone(queue))
            .ok_or(Overloaded)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    fn later() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    /// Keeps the worker busy until the result is dropped.
    async fn occupy(passwords: &Passwords) -> std::sync::mpsc::Sender<()> {
        let (release, released) = std::sync::mpsc::channel();
        let (begin, begun) = tokio::sync::oneshot::channel();
        tokio::select! {
            _ = passwords.worker.run(later(), move || (begin.send(()), released.recv())) => unreachable!(),
            _ = begun => release,
        }
    }

    #[tokio::test]
    async fn passwords_are_remembered_and_guesses_gain_nothing_by_it() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("right".into(), later()).await.unwrap();
        let changed = passwords.hash("new".into(), later()).await.unwrap();
        let verify = |password, hash| passwords.verify("alice", password, hash, later());
        for (password, other_hash) in [("wrong", &hash), ("right", &changed)] {
            assert!(verify("right", &hash).await.unwrap());
            let busy = occupy(&passwords).await;
            assert!(matches!(
                verify("right", &hash).now_or_never(),
                Some(Ok(true))
            ));
            assert!(verify(password, other_hash).now_or_never().is_none());
            assert!(
                verify("right", &hash).now_or_never().is_none(),
                "a guess that was given up counts"
            );
            drop(busy);
            assert!(!verify(password, other_hash).await.unwrap());
            let _busy = occupy(&passwords).await;
            assert!(matches!(
                verify(password, other_hash).now_or_never(),
                Some(Ok(false))
            ));
        }
        assert!(
            !verify("", &[]).await.unwrap(),
            "no password matches an empty hash"
        );
    }

    #[tokio::test]
    async fn the_logins_of_one_user_are_bounded_and_leave_room_for_others() {
        let passwords = Passwords::new(4);
        let _busy = occupy(&passwords).await;
        let login = |user| Box::pin(passwords.verify(user, "", b"", later()));
        let mut waiting: Vec<_> = (0..WAITING_PER_USER_MAX).map(|_| login("root")).collect();
        assert!(waiting.iter_mut().all(|it| it.now_or_never().is_none()));
        assert!(matches!(
            login("root").now_or_never(),
            Some(Err(Overloaded))
        ));
        assert!(login("alice").now_or_never().is_none());
    }
}
