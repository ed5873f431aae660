//! Moves a watch stream off a connection that is closing. The stream ends while it is idle, and its client resumes on
//! another member.
//!
//! The last response is a progress notification, because a client resumes at the last revision that it has seen. For a
//! quiet watcher that revision may be compacted, and etcd's Go client 3.7.4 would then end the watch with an error.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use metastore_core::watch::{Content, INVALID_WATCH_ID, Response};

use crate::overload::Call;
use crate::services::watch_streams::WatchStream;

/// There is no notification while a watcher waits for a future revision. So it is asked for only so often.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Handover {
    next_attempt: BoxFuture<'static, ()>,
    attempts: u32,
    is_done: bool,
}

impl Handover {
    pub(super) fn new(call: &Call) -> Self {
        Self {
            next_attempt: Box::pin(call.moving()),
            attempts: 0,
            is_done: false,
        }
    }

    /// Call this when the stream has nothing to send. It is ready when that may have changed, or when the stream has to
    /// end.
    pub(super) fn poll_idle(&mut self, stream: &WatchStream, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.next_attempt.as_mut().poll(cx));
        self.next_attempt = Box::pin(tokio::time::sleep(RETRY_PAUSE));
        self.attempts += 1;
        self.is_done = self.attempts > ATTEMPTS_MAX || !stream.has_watchers();
        stream.request_progress();
        Poll::Ready(())
    }

    /// Records that the stream is sending this response.
    pub(super) fn sends(&mut self, response: &Response) {
        self.is_done |= self.attempts > 0
            && response.watch_id == INVALID_WATCH_ID
            && matches!(response.content, Content::Progress);
    }

    /// Whether the stream has to end now.
    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }
}
