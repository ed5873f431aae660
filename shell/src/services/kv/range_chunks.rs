//! The responses of a `RangeStream` call. Each chunk is read when the client takes it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metastore_core::api::error::KvError;
use metastore_core::mvcc::RangeSelection;
use metastore_core::mvcc::RangeStream;
use parking_lot::Mutex;
use tonic::Status;

use crate::admission::Context;
use crate::rpc::status;

/// How long a client that takes nothing may keep compacted history in memory.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Yields the responses of a stream.
///
/// The stream holds the view that it began with. After a compaction the older history must be unreadable and its memory
/// freed, so the stream then ends, even while its client is not reading.
pub(super) struct RangeChunks {
    state: Arc<Mutex<ChunkState>>,
    context: Arc<Context>,
    /// Whether a task checks for compactions while the client takes nothing.
    has_check: bool,
}

enum ChunkState {
    Open(Box<RangeStream>),
    /// A compaction ended the stream; the client does not know yet.
    Compacted,
    Ended,
}

impl RangeChunks {
    /// Wraps a stream. The result must be iterated on a connection thread.
    pub(super) fn new(chunks: RangeStream, context: Arc<Context>) -> Self {
        Self {
            state: Arc::new(Mutex::new(ChunkState::Open(Box::new(chunks)))),
            context,
            has_check: false,
        }
    }
}

impl Iterator for RangeChunks {
    type Item = Result<RangeSelection, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut state = self.state.lock();
        state.end_if_compacted(&self.context);
        match &mut *state {
            ChunkState::Open(chunks) => {
                let Some(mut chunk) = chunks.next() else {
                    *state = ChunkState::Ended;
                    return None;
                };
                // Only the last chunk has a header.
                if chunk.header.is_some() {
                    *state = ChunkState::Ended;
                    self.context.complete(&mut chunk.header);
                } else if !self.has_check {
                    self.has_check = true;
                    let state = Arc::downgrade(&self.state);
                    tokio::spawn(end_when_compacted(state, Arc::clone(&self.context)));
                }
                Some(Ok(chunk))
            }
            ChunkState::Compacted => {
                *state = ChunkState::Ended;
                Some(Err(status::from_kv(&KvError::Compacted)))
            }
            ChunkState::Ended => None,
        }
    }
}

impl ChunkState {
    fn end_if_compacted(&mut self, context: &Context) {
        if let Self::Open(chunks) = self
            && chunks.overtaken_by(context.published().view.compact_revision())
        {
            let chunks = std::mem::replace(self, Self::Compacted);
            // This may be the last holder of the compacted history, and freeing much takes a while.
            drop(tokio::task::spawn_blocking(move || drop(chunks)));
        }
    }
}

/// Checks for compactions until the stream ends.
async fn end_when_compacted(state: Weak<Mutex<ChunkState>>, context: Arc<Context>) {
    loop {
        tokio::time::sleep(COMPACTION_CHECK_INTERVAL).await;
        let Some(state) = state.upgrade() else {
            return;
        };
        let mut state = state.lock();
        state.end_if_compacted(&context);
        if !matches!(*state, ChunkState::Open(_)) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use arc_swap::ArcSwap;
    use metastore_core::mvcc::{Changes, Store};
    use metastore_core::state::published::Published;
    use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};

    use super::*;

    const CHUNK_BYTES: usize = 1000;

    fn write(store: &mut Store) {
        for key in [b"a", b"b", b"c"] {
            let put = PutRequest {
                key: key.to_vec(),
                value: vec![b'v'; CHUNK_BYTES],
                ..PutRequest::default()
            };
            store.put(&put, &mut Changes::new()).expect("a fair put");
        }
    }

    fn publish(store: &Store) -> Published {
        Published::at_start(store.view(), 0)
    }

    fn open(context: &Context) -> RangeChunks {
        let everything = RangeRequest {
            key: vec![0],
            range_end: vec![0],
            ..RangeRequest::default()
        };
        let view = context.published().view.clone();
        let chunks = view.range_stream(&everything, CHUNK_BYTES);
        RangeChunks::new(chunks.expect("a fair range"), Arc::new(context.clone()))
    }

    fn compact(store: &mut Store) {
        write(store);
        let request = CompactionRequest {
            revision: store.revision(),
            ..CompactionRequest::default()
        };
        store.compact(&request).expect("a fair compaction");
    }

    fn is_open(chunks: &RangeChunks) -> bool {
        matches!(*chunks.state.lock(), ChunkState::Open(_))
    }

    fn test(test: impl AsyncFnOnce(&mut Store, &ArcSwap<Published>, Context)) {
        let mut store = Store::new();
        write(&mut store);
        let published = Arc::new(ArcSwap::from_pointee(publish(&store)));
        let (context, _calls) = Context::with_published(&published);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("a runtime");
        runtime.block_on(test(&mut store, &published, context));
    }

    #[test]
    fn a_compaction_ends_a_stream_whose_client_takes_nothing() {
        test(async |store, published, context| {
            let mut chunks = open(&context);
            assert!(matches!(chunks.next(), Some(Ok(_))));
            compact(store);
            published.store(Arc::new(publish(store)));
            assert!(is_open(&chunks));
            tokio::time::sleep(COMPACTION_CHECK_INTERVAL + COMPACTION_CHECK_INTERVAL / 4).await;
            assert!(!is_open(&chunks));
            let error = chunks
                .next()
                .expect("a response")
                .expect_err("it is compacted");
            assert_eq!(
                error.message(),
                "etcdserver: mvcc: required revision has been compacted"
            );
            assert!(chunks.next().is_none());
        });
    }

    #[test]
    fn a_compaction_after_the_last_chunk_is_no_error() {
        test(async |store, published, context| {
            let mut chunks = open(&context);
            let taken: Vec<_> = chunks.by_ref().take(3).collect();
            assert!(taken.iter().all(Result::is_ok) && taken.len() == 3);
            assert!(!is_open(&chunks));
            compact(store);
            published.store(Arc::new(publish(store)));
            assert!(chunks.next().is_none());
        });
    }
}
