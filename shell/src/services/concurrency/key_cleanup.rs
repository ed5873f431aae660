//! Deletes the keys of locks and elections whose clients have left.
//!
//! A proposal cannot be cancelled. A key that it creates for a client that has left would block all others for as long
//! as its lease lives. So the proposal goes on without its client, and the last call for a key deletes the key if
//! nobody uses it. Another call with the same lease may come to the same key at any time, on any member. It writes the
//! key again, and only a key that nobody has written since is deleted.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metastore_core::api::auth::Caller;
use metastore_core::api::command::Request;
use metastore_core::api::response::CommandResponse;
use metastore_core::state::concurrency;

use crate::admission::AdmittedRequest;

static KEY_CLEANUP: std::sync::LazyLock<KeyCleanup> = std::sync::LazyLock::new(KeyCleanup::default);

/// The calls of this member for keys of locks and elections, by key; cloning gives another handle.
#[derive(Clone, Default)]
struct KeyCleanup(Arc<Mutex<BTreeMap<Vec<u8>, KeyUse>>>);

/// How the calls for one key use it.
#[derive(Default)]
struct KeyUse {
    /// The calls in progress; a cleanup counts as one.
    calls: usize,
    /// The last revision in which one of them wrote the key.
    written: i64,
    /// Whether the key has to be deleted after the last call.
    unused: bool,
    /// The revision that created the key whose client is the owner.
    owned: i64,
}

/// One call for a key, until it is dropped.
pub(super) struct KeyCall {
    request: AdmittedRequest,
    key: Vec<u8>,
}

/// How often a cleanup tries to delete a key, and the pause in between. In the end the lease deletes it.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl KeyCleanup {
    /// Ends a call. If it was the last one and the key is unused, returns the revision in which the key was last
    /// written: the caller has to delete the key, which counts as a call.
    fn end_call(&self, key: &[u8]) -> Option<i64> {
        let mut all = self.lock();
        let key_use = all.get_mut(key)?;
        key_use.calls -= 1;
        if key_use.calls > 0 {
            return None;
        }
        if key_use.unused {
            key_use.calls = 1;
            return Some(key_use.written);
        }
        all.remove(key);
        None
    }

    /// Ends a cleanup of the key as it was written in this revision. Either the key is deleted, or another member has
    /// written it since.
    fn cleaned_up(&self, key: &[u8], written: i64, is_deleted: bool) {
        if let Some(key_use) = self.lock().get_mut(key)
            && (key_use.calls == 1 || is_deleted)
            && key_use.written == written
        {
            key_use.unused = false;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, KeyUse>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KeyCall {
    pub(super) fn new(request: &AdmittedRequest, key: Vec<u8>) -> Self {
        let mut all = KEY_CLEANUP.lock();
        all.entry(key.clone()).or_default().calls += 1;
        drop(all);
        Self {
            request: request.clone(),
            key,
        }
    }

    /// This call created the key in this revision. The key is deleted if the client leaves.
    pub(super) fn created(&self, revision: i64) {
        self.update(|key_use| (key_use.unused, key_use.written) = (true, revision));
    }

    /// This call wrote an existing key in this revision.
    pub(super) fn rewritten(&self, revision: i64) {
        self.update(|key_use| key_use.written = key_use.written.max(revision));
    }

    /// The key that this revision created waits for others. It is deleted if the client leaves, unless another client
    /// has become the owner meanwhile.
    pub(super) fn waiting(&self, created: i64) {
        self.update(|key_use| key_use.unused = key_use.owned != created);
    }

    /// The client becomes the owner, by the key that this revision created.
    pub(super) fn owner(&self, created: i64) {
        self.update(|key_use| (key_use.unused, key_use.owned) = (false, created));
    }

    fn update(&self, change: impl FnOnce(&mut KeyUse)) {
        if let Some(key_use) = KEY_CLEANUP.lock().get_mut(&self.key) {
            change(key_use);
        }
    }
}

impl Drop for KeyCall {
    fn drop(&mut self) {
        if let Some(written) = KEY_CLEANUP.end_call(&self.key) {
            let key = std::mem::take(&mut self.key);
            // The client may have lost its permissions, and its key would block all others.
            let mut request = self.request.clone();
            request.caller = Caller::Server;
            tokio::spawn(clean_up(request, key, written));
        }
    }
}

/// Deletes an unused key, again if later calls leave it unused meanwhile.
async fn clean_up(request: AdmittedRequest, key: Vec<u8>, written: i64) {
    let mut next = Some(written);
    while let Some(written) = next {
        let is_deleted = delete_unchanged(&request, &key, written).await;
        KEY_CLEANUP.cleaned_up(&key, written, is_deleted);
        next = KEY_CLEANUP.end_call(&key);
    }
}

/// Deletes the key if it was last written in this revision. Returns whether that was so.
async fn delete_unchanged(request: &AdmittedRequest, key: &[u8], written: i64) -> bool {
    for _ in 0..ATTEMPTS_MAX {
        let command = request.command(Request::Txn(concurrency::delete_unchanged_key(
            key, written,
        )));
        let status = match request.propose(command).await {
            Ok(response) => return matches!(response, CommandResponse::Txn(it) if it.succeeded),
            Err(status) => status,
        };
        tracing::warn!(
            reason = status.message(),
            "cannot delete the key of a lock or an election whose client left"
        );
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"name/7";

    fn begin_call(cleanup: &KeyCleanup, change: impl FnOnce(&mut KeyUse)) {
        let mut all = cleanup.lock();
        let key_use = all.entry(KEY.to_vec()).or_default();
        key_use.calls += 1;
        change(key_use);
    }

    #[test]
    fn the_last_call_cleans_up_an_unused_key() {
        let cleanup = KeyCleanup::default();
        begin_call(&cleanup, |_| {});
        begin_call(&cleanup, |key_use| {
            (key_use.unused, key_use.written) = (true, 5);
        });
        assert_eq!(cleanup.end_call(KEY), None);
        assert_eq!(cleanup.end_call(KEY), Some(5));
        // Another call comes meanwhile, writes the key again, and its client leaves, too.
        begin_call(&cleanup, |key_use| key_use.written = 6);
        cleanup.cleaned_up(KEY, 5, false);
        assert_eq!(cleanup.end_call(KEY), None);
        assert_eq!(cleanup.end_call(KEY), Some(6));
        cleanup.cleaned_up(KEY, 6, true);
        assert_eq!(cleanup.end_call(KEY), None);
        assert!(cleanup.lock().is_empty());
    }

    #[test]
    fn a_key_that_another_member_has_written_since_is_left_to_that_member() {
        let cleanup = KeyCleanup::default();
        begin_call(&cleanup, |key_use| {
            (key_use.unused, key_use.written) = (true, 5);
        });
        assert_eq!(cleanup.end_call(KEY), Some(5));
        cleanup.cleaned_up(KEY, 5, false);
        assert_eq!(cleanup.end_call(KEY), None);
        assert!(cleanup.lock().is_empty());
    }
}
