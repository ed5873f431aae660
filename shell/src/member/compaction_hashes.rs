//! The hashes of recent compactions, which `HashKV` returns so that members can be compared.
//!
//! The history that a hash covers is freed soon after the compaction. Computing a hash reads every key, so it runs on
//! its own thread, and a client that asks too early waits for it. The hashes are not persisted. If compactions arrive
//! faster than they can be hashed, older ones are skipped, because their views keep compacted values in memory.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock, Weak};

use metastore_core::mvcc::{COMPACTIONS_MAX, Compaction, View};
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::HashKvResponse;
use parking_lot::Mutex;

use crate::metrics;
use crate::sync::mpsc::{Receiver, Sender, channel};
use crate::sync::thread;

/// The hashes of recent compactions. Clones share the same hashes.
#[derive(Clone, Default)]
pub(crate) struct CompactionHashes(Arc<Mutex<VecDeque<Arc<CompactionHash>>>>);

/// Records new compactions, on the member thread.
pub(crate) struct CompactionHasher {
    hashes: CompactionHashes,
    to_hash: Sender<Weak<CompactionHash>>,
}

/// The hash of one compaction, once it is computed.
struct CompactionHash {
    compaction: Compaction,
    /// The history as it was before the compaction, until it is hashed.
    view: Mutex<Option<View>>,
    /// [`Published::removed_bytes`] of that view. It keeps at most what was removed since.
    removed_bytes: u64,
    hash: OnceLock<HashKvResponse>,
}

impl CompactionHashes {
    /// Starts the thread that computes the hashes.
    pub(crate) fn spawn(&self) -> io::Result<CompactionHasher> {
        let (to_hash, compactions) = channel::<Weak<CompactionHash>>();
        // It keeps the normal priority, because nothing else can make it drop its view.
        thread::Builder::new()
            .name("hashes".into())
            .spawn(move || compute_all(&compactions))?;
        Ok(CompactionHasher {
            hashes: self.clone(),
            to_hash,
        })
    }

    /// The hash of the compaction at this revision, or `None` if that compaction is not a recent one. This can block
    /// for as long as it takes to read every key.
    pub(crate) fn get(&self, revision: i64) -> Option<HashKvResponse> {
        let found = {
            let all = self.0.lock();
            let found = all.iter().find(|it| it.compaction.revision == revision);
            Arc::clone(found?)
        };
        Some(*found.compute())
    }
}

/// Computes each hash that is still kept when its turn comes, until the member thread ends.
fn compute_all(compactions: &Receiver<Weak<CompactionHash>>) {
    while let Ok(compaction) = compactions.recv() {
        if let Some(compaction) = compaction.upgrade() {
            compaction.compute();
        }
    }
}

impl CompactionHasher {
    /// Records the compactions that first appear in `now`. Call it before readers can see that view.
    pub(crate) fn record(&self, before: &Published, now: &Published) {
        if Arc::ptr_eq(&before.compactions, &now.compactions) {
            return;
        }
        let kept_bytes_max = now.limits.memory.map_or(u64::MAX, |it| it.bytes / 7);
        self.hashes.0.lock().retain(|it| {
            it.hash.get().is_some()
                || now.removed_bytes.saturating_sub(it.removed_bytes) <= kept_bytes_max
        });
        // The store may take that memory again before a hash has released it, above all while this member catches up.
        if before
            .usage
            .memory_bytes
            .saturating_sub(now.usage.memory_bytes)
            / 2
            > kept_bytes_max
            || metrics::MEMORY_PRESSURE.get() > 0
        {
            return;
        }
        let seen = before.view.compact_revision();
        let new = now.compactions.iter().filter(|it| it.revision > seen);
        for compaction in new {
            let hash = Arc::new(CompactionHash {
                compaction: *compaction,
                view: Mutex::new(Some(now.view.clone())),
                removed_bytes: now.removed_bytes,
                hash: OnceLock::new(),
            });
            // If the thread has ended, the first client that asks computes the hash.
            let _ = self.to_hash.send(Arc::downgrade(&hash));
            let mut all = self.hashes.0.lock();
            if all.len() == COMPACTIONS_MAX {
                all.pop_front();
            }
            all.push_back(hash);
        }
    }
}

impl CompactionHash {
    fn compute(&self) -> &HashKvResponse {
        self.hash.get_or_init(|| {
            let mut view = self.view.lock();
            let view = view.take().expect("a compaction is hashed once");
            self.compaction.hash(&view)
        })
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::{Changes, CompactionProgress, Store};
    use metastore_core::state::quota::Limit;
    use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest};

    use super::*;

    fn published(store: &Store) -> Published {
        Published {
            compactions: Arc::clone(store.compactions()),
            ..Published::at_start(store.view(), 0)
        }
    }

    #[test]
    fn the_hashes_of_the_last_ten_compactions_are_kept() {
        let hashes = CompactionHashes::default();
        let hasher = hashes.spawn().expect("a thread");
        let mut store = Store::new();
        let mut before = published(&store);
        let mut expected = Vec::new();
        for value in 0..12_i64 {
            let put = PutRequest {
                key: b"k".to_vec(),
                value: value.to_be_bytes().to_vec(),
                ..PutRequest::default()
            };
            store.put(&put, &mut Changes::new()).expect("a plain put");
            let revision = store.revision();
            expected.push(store.view().hash_kv(revision).expect("the newest"));
            let request = CompactionRequest {
                revision,
                physical: true,
            };
            store.compact(&request).expect("a later revision");
            let now = published(&store);
            hasher.record(&before, &now);
            hasher.record(&now, &now);
            before = now;
            while store.remove_compacted(10) == CompactionProgress::More {}
        }
        for (number, expected) in expected.into_iter().enumerate() {
            let found = hashes.get(expected.hash_revision);
            assert_eq!(found, (number >= 2).then_some(expected), "{number}");
        }
        assert_eq!(hashes.get(0), None);
    }

    #[test]
    fn compactions_that_wait_for_their_hashes_keep_a_bounded_amount_of_memory() {
        // No thread takes these, as if it were starved.
        let (hashes, (to_hash, _waiting)) = (CompactionHashes::default(), channel());
        let hasher = CompactionHasher {
            hashes: hashes.clone(),
            to_hash,
        };
        let mut store = Store::new();
        let mut before = Published::at_start(store.view(), 0);
        for revision in 2..12 {
            let (key, value) = (b"k".to_vec(), vec![0; 1000]);
            let put = PutRequest {
                key,
                value,
                ..PutRequest::default()
            };
            store.put(&put, &mut Changes::new()).expect("a put");
            let physical = false;
            store
                .compact(&CompactionRequest { revision, physical })
                .expect("a compaction");
            let mut now = Published::at_start(store.view(), 0);
            now.compactions = Arc::clone(store.compactions());
            now.removed_bytes = store.removed_bytes();
            now.limits.memory = Some(Limit {
                member: 1,
                bytes: 17_500,
            });
            hasher.record(&before, &now);
            while store.remove_compacted(9) == CompactionProgress::More {}
            before = now;
        }
        let kept = Vec::from_iter(hashes.0.lock().iter().map(|it| it.compaction.revision));
        assert_eq!(kept, [9, 10, 11]);
    }
}
