//! How the member waits for calls. It shares its thread with the peer connections, which run while it waits.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};

use super::handle::MemberCall;
use super::queue::{CallReceiver, ProposalMode};
use crate::sync::thread;

/// tokio's timers round up to milliseconds, which would multiply the pauses between slices of background work.
const SHORT_PAUSE_MAX: Duration = Duration::from_micros(500);

/// What the driver needs from its thread.
pub(crate) trait Waiter {
    /// Waits for calls as `mode` says. After `timeout` it takes whatever is queued, which may be nothing.
    async fn receive(
        &mut self,
        calls: &CallReceiver,
        timeout: Option<Duration>,
        mode: ProposalMode,
    ) -> Vec<MemberCall>;

    /// Lets the connections send and receive.
    async fn yield_now(&mut self);
}

/// For the main future of a `LocalSet`. Each time that it is pending, the tasks run and the sockets are polled.
#[derive(Default)]
pub(crate) struct EventLoop {
    short_pause: Option<JoinHandle<()>>,
}

impl EventLoop {
    async fn sleep(&mut self, time: Option<Duration>) {
        match time {
            None => std::future::pending().await,
            Some(Duration::ZERO) => {}
            Some(time) if time > SHORT_PAUSE_MAX => tokio::time::sleep(time).await,
            Some(time) => {
                self.short_pause.take_if(|it| it.is_finished());
                let _ = self
                    .short_pause
                    .get_or_insert_with(|| spawn_blocking(move || thread::sleep(time)))
                    .await;
                self.short_pause = None;
            }
        }
    }
}

impl Waiter for EventLoop {
    async fn receive(
        &mut self,
        calls: &CallReceiver,
        timeout: Option<Duration>,
        mode: ProposalMode,
    ) -> Vec<MemberCall> {
        // A busy member must not keep the connections from running.
        if timeout == Some(Duration::ZERO) || calls.is_ready(mode) {
            self.yield_now().await;
        }
        tokio::select! {
            biased;
            received = poll_fn(|cx| calls.poll_receive(cx.waker(), mode)) => received,
            () = self.sleep(timeout) => calls.take_all(),
        }
    }

    /// Unlike tokio's function of this name, it does not wait until all tasks are idle.
    async fn yield_now(&mut self) {
        let mut has_yielded = false;
        poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}

/// Blocks the thread, in a way that the models of interleavings can schedule.
#[cfg(test)]
pub(crate) struct Parking;

#[cfg(test)]
impl Waiter for Parking {
    async fn receive(
        &mut self,
        calls: &CallReceiver,
        timeout: Option<Duration>,
        mode: ProposalMode,
    ) -> Vec<MemberCall> {
        calls.receive(timeout, mode)
    }

    async fn yield_now(&mut self) {}
}
