//! Ends a response that holds compacted records and their files for long, because its client hardly reads it, or
//! whose memory the member needs.
//!
//! Nobody polls such a response, so a task keeps the time. The rest of the connection goes on.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};

use futures_util::future::select;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::admission::Context;

/// The request timeouts for which a response may hold compacted data.
pub(crate) const PATIENCE_TIMEOUTS: u32 = 4;

/// A client that reads so many bytes in that time gets it again.
const READ_BYTES_MIN: usize = 8 << 20;

type Parts<T> = BoxStream<'static, Result<T, Status>>;

struct Watched<T> {
    /// `None` once the response has been ended.
    parts: Option<Parts<T>>,
    read_bytes: usize,
    /// The waker of the response while its next part is being made, which is not the client's fault.
    waiting: Option<Waker>,
}

/// The status with which such a response ends. Clients repeat the call, and watchers resume.
pub(crate) fn too_slow() -> Status {
    Status::unavailable("the response was not read for too long after a compaction")
}

/// Watches the parts of a response, which hold a view with this compact revision. `bytes` returns the size of a part.
pub(crate) fn watch<T: Send + 'static>(
    context: &Arc<Context>,
    compact_revision: i64,
    parts: Parts<T>,
    bytes: fn(&T) -> usize,
) -> Parts<T> {
    let watched = Arc::new(Mutex::new(Watched {
        parts: Some(parts),
        read_bytes: 0,
        waiting: None,
    }));
    let weak = Arc::downgrade(&watched);
    let slow = until_slow(Weak::clone(&weak), Arc::clone(context), compact_revision);
    let needed = context.member.needs_memory_of(&context.published().view);
    let task = async move {
        select(pin!(slow), pin!(needed)).await;
        let Some(watched) = weak.upgrade() else {
            return;
        };
        let mut watched = watched.lock();
        // This may be the last holder of the compacted history, and freeing much takes a while.
        let parts = watched.parts.take();
        tokio::task::spawn_blocking(move || drop(parts));
        watched.waiting.take().into_iter().for_each(Waker::wake);
    };
    let task = AbortOnDropHandle::new(tokio::spawn(task));
    let parts = stream::poll_fn(move |cx| {
        let (watched, _task) = (&mut *watched.lock(), &task);
        let Some(parts) = &mut watched.parts else {
            watched.parts = Some(stream::empty().boxed());
            return Poll::Ready(Some(Err(too_slow())));
        };
        let part = parts.poll_next_unpin(cx);
        watched.waiting = part.is_pending().then(|| cx.waker().clone());
        if let Poll::Ready(Some(Ok(part))) = &part {
            watched.read_bytes += bytes(part);
        }
        part
    });
    parts.boxed()
}

async fn until_slow<T: Send + 'static>(
    watched: Weak<Mutex<Watched<T>>>,
    context: Arc<Context>,
    compact_revision: i64,
) {
    let timeout = context.limits.request_timeout;
    while context.published().view.compact_revision() <= compact_revision {
        tokio::time::sleep(timeout / 2).await;
    }
    let mut pause = std::time::Duration::ZERO;
    loop {
        tokio::time::sleep(pause).await;
        let Some(watched) = watched.upgrade() else {
            return;
        };
        let mut watched = watched.lock();
        let is_slow = std::mem::take(&mut watched.read_bytes) < READ_BYTES_MIN;
        if is_slow && watched.waiting.is_none() && !pause.is_zero() {
            tracing::warn!(
                "ending a response that its client hardly reads, because it holds compacted data"
            );
            return;
        }
        pause = timeout * PATIENCE_TIMEOUTS;
    }
}
