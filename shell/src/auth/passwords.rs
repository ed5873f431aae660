//! Hashes and verifies passwords.
//!
//! Logins are queued fairly by source and by user; see [`LoginQueues`]. For each user, the last correct and the last
//! wrong password are cached as keyed digests of the password and its hash. A client that reconnects therefore costs no
//! bcrypt run, even if its password is outdated, and no cached digest matches after a password change.
//!
//! Any other password hides both cached results until it has been hashed. Otherwise an attacker could test guesses by
//! whether the response comes immediately, without ever waiting for bcrypt.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::hmac;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::tokens::random;
use super::worker::Worker;
use crate::overload::{LoginQueues, LoginSource, Overloaded};

/// bcrypt ignores the bytes of a password beyond this length.
pub(crate) const PASSWORD_BYTES_MAX: usize = 72;
/// Users whose password is remembered; with more, those without a login in progress are forgotten.
const USERS_MAX: usize = 16_384;

pub(crate) struct Passwords {
    cost: u32,
    worker: Worker,
    /// Known to this process only.
    key: hmac::Key,
    /// The budget of anonymous calls limits how many logins wait.
    queues: LoginQueues,
    users: Mutex<BTreeMap<String, Arc<LastPasswords>>>,
}

/// The wrong and the right one.
type Tags = [Option<hmac::Tag>; 2];
/// It is locked while a password of its user is hashed.
type LastPasswords = tokio::sync::Mutex<Tags>;

/// Hashes a new password in the format that etcd uses.
pub(crate) fn hash_password(password: &str, cost: u32) -> Vec<u8> {
    bcrypt::hash_with_salt(password, cost, random())
        .expect("the cost is valid")
        .format_for_version(bcrypt::Version::TwoA)
        .into_bytes()
}

impl Passwords {
    /// `cost` is the bcrypt cost, from 4 to 31.
    pub(super) fn new(cost: u32) -> Self {
        Self {
            cost,
            worker: Worker::new("bcrypt"),
            key: hmac::Key::new(hmac::HMAC_SHA256, &random::<32>()),
            queues: LoginQueues::default(),
            users: Mutex::default(),
        }
    }

    /// Runs [`hash_password`] on the thread for passwords.
    pub(crate) async fn hash(
        &self,
        password: String,
        deadline: Instant,
    ) -> Result<Vec<u8>, Overloaded> {
        let cost = self.cost;
        self.worker
            .run(deadline, move || hash_password(&password, cost))
            .await
    }

    /// Checks a password against the hash of an existing user.
    ///
    /// # Errors
    /// Fails if the login is still queued at the deadline.
    pub(crate) async fn verify(
        &self,
        source: &LoginSource,
        (user, password): (&str, &str),
        hash: &[u8],
        deadline: Instant,
    ) -> Result<bool, Overloaded> {
        let password: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
        let both = [&hash.len().to_le_bytes(), hash, &password].concat();
        let (last, mut taken) = (self.last_passwords(user), Tags::default());
        // A remembered password need not wait for the logins of other users.
        if let Ok(mut last) = last.try_lock()
            && let Some(is_correct) = self.recall(&mut last, &both, &mut taken)
        {
            return Ok(is_correct);
        }
        let turn = async {
            (
                self.queues.wait(source, user).await,
                last.lock_owned().await,
            )
        };
        let (places, mut last) = timeout_at(deadline, turn).await.map_err(|_| Overloaded)?;
        let is_correct = match self.recall(&mut last, &both, &mut taken) {
            Some(is_correct) => is_correct,
            None => {
                let (tag, user) = (hmac::sign(&self.key, &both), user.to_owned());
                let hash = String::from_utf8_lossy(hash).into_owned();
                // The job remembers the result, so a client that gave up meanwhile succeeds the next time.
                let verify = move || {
                    let _places = places;
                    let is_correct = bcrypt::verify(password, &hash).unwrap_or(false);
                    if !is_correct {
                        tracing::warn!(user, "invalid authentication was requested");
                    }
                    taken[usize::from(is_correct)] = Some(tag);
                    *last = taken;
                    is_correct
                };
                self.worker.run(deadline, verify).await?
            }
        };
        if is_correct {
            source.succeeded();
        }
        Ok(is_correct)
    }

    /// Whether a password is right, if it is remembered. Otherwise this moves what is remembered to `taken`.
    fn recall(&self, last: &mut Tags, both: &[u8], taken: &mut Tags) -> Option<bool> {
        let [is_wrong, is_correct] = last
            .map(|tag| tag.is_some_and(|it| hmac::verify(&self.key, both, it.as_ref()).is_ok()));
        if is_wrong || is_correct {
            return Some(is_correct);
        }
        for (last, taken) in last.iter_mut().zip(taken) {
            *taken = last.take().or(*taken);
        }
        None
    }

    fn last_passwords(&self, user: &str) -> Arc<LastPasswords> {
        let mut users = self.users.lock();
        if users.len() >= USERS_MAX {
            users.retain(|_, last| Arc::strong_count(last) > 1);
        }
        Arc::clone(users.entry(user.to_owned()).or_default())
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
        let source = LoginSource::new(None);
        let verify = |password, hash| passwords.verify(&source, ("alice", password), hash, later());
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
    async fn a_remembered_password_does_not_wait_for_other_users_of_its_connection() {
        let (passwords, source) = (Passwords::new(4), LoginSource::new(None));
        let hash = passwords.hash("right".into(), later()).await.unwrap();
        let login = |user| Box::pin(passwords.verify(&source, (user, "right"), &hash, later()));
        assert_eq!(login("alice").await, Ok(true));
        let _busy = occupy(&passwords).await;
        let mut waiting = login("bob");
        assert_eq!((&mut waiting).now_or_never(), None);
        assert_eq!(login("alice").now_or_never(), Some(Ok(true)));
    }
}
