//! Moves a watch stream off a member that drains or is sick. The stream ends while it is idle, and its client resumes on
//! another member.
//!
//! The last responses are progress notifications, because a client resumes at the last revision that it has seen. For a
//! quiet watcher that revision may be compacted, and etcd's Go client 3.7.4 would then end the watch with an error.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::overload::Call;
use crate::services::watch_streams::WatchStream;

/// There are no notifications while a watcher reads the history. So they are asked for only so often.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Handover {
    next_attempt: BoxFuture<'static, ()>,
    attempts: u32,
    is_announced: bool,
    is_done: bool,
}

impl Handover {
    pub(super) fn new(call: &Call) -> Self {
        Self {
            next_attempt: Box::pin(call.moving()),
            attempts: 0,
            is_announced: false,
            is_done: false,
        }
    }

    /// Call this when the stream has nothing to send. It is ready when that may have changed, or when the stream has to
    /// end.
    pub(super) fn poll_idle(&mut self, stream: &WatchStream, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_announced || self.attempts > ATTEMPTS_MAX {
            self.is_done = true;
            return Poll::Ready(());
        }
        ready!(self.next_attempt.as_mut().poll(cx));
        self.next_attempt = Box::pin(tokio::time::sleep(RETRY_PAUSE));
        self.attempts += 1;
        self.is_announced = stream.announce_resumption();
        Poll::Ready(())
    }

    /// Whether the stream has to end now.
    pub(super) fn is_done(&self) -> bool {
        self.is_done
    }
}
