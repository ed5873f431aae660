//! Makes all streams of one connection share one time slice of their thread.
//!
//! Each stream is a task, and the runtime polls every ready task once per round. Without a shared slice, a connection
//! with ten thousand busy streams would be polled ten thousand times as often as another connection.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

const SLICE: Duration = Duration::from_millis(1);

/// Streams that are woken for a slice. So many fit into it if each has one small event.
const WOKEN_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct TimeSlice {
    state: Mutex<SliceState>,
    used_up: Notify,
}

#[derive(Default)]
struct SliceState {
    used: Duration,
    waiting: VecDeque<Waker>,
    /// The slice ended before their turn. They come first in the next one.
    woken_in_vain: Vec<Waker>,
}

impl TimeSlice {
    /// Ready if a stream may work now. `has_waited` belongs to the stream, and is false at first.
    pub(crate) fn poll_turn(&self, cx: &Context<'_>, has_waited: &mut bool) -> Poll<()> {
        let mut state = self.state.lock();
        if state.used < SLICE && (*has_waited || state.waiting.is_empty()) {
            *has_waited = false;
            return Poll::Ready(());
        }
        self.used_up.notify_one();
        match std::mem::replace(has_waited, true) {
            true => state.woken_in_vain.push(cx.waker().clone()),
            false => state.waiting.push_back(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Charges the time that a stream has worked to the slice.
    pub(crate) fn spend(&self, time: Duration) {
        self.state.lock().used += time;
    }

    /// Begins the next slice whenever streams wait and the other connections have had their turn.
    pub(crate) async fn renew(&self) -> Infallible {
        loop {
            tokio::task::yield_now().await;
            {
                let mut state = self.state.lock();
                state.used = Duration::ZERO;
                let count = state
                    .waiting
                    .len()
                    .min(WOKEN_MAX.saturating_sub(state.woken_in_vain.len()));
                state.woken_in_vain.drain(..).for_each(Waker::wake);
                state.waiting.drain(..count).for_each(Waker::wake);
                if !state.waiting.is_empty() {
                    continue;
                }
            }
            self.used_up.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test]
    async fn every_busy_stream_gets_turns_and_other_tasks_run_in_between() {
        const STREAMS: usize = 300;
        let slice = Arc::new(TimeSlice::default());
        let turns = Arc::new([const { AtomicUsize::new(0) }; STREAMS]);
        for index in 0..STREAMS {
            let (slice, turns, mut has_waited) = (Arc::clone(&slice), Arc::clone(&turns), false);
            tokio::spawn(async move {
                loop {
                    poll_fn(|cx| slice.poll_turn(cx, &mut has_waited)).await;
                    slice.spend(SLICE / 4);
                    turns[index].fetch_add(1, Relaxed);
                    tokio::task::yield_now().await;
                }
            });
        }
        tokio::spawn(async move { slice.renew().await });
        let other = tokio::spawn(async move {
            let mut before = 0;
            while before < 10 * STREAMS {
                tokio::task::yield_now().await;
                let total = turns.iter().map(|it| it.load(Relaxed)).sum::<usize>();
                assert!(total - before <= 12, "{} turns in a row", total - before);
                before = total;
            }
            assert!(turns.iter().all(|it| it.load(Relaxed) >= 5), "{turns:?}");
        });
        other.await.expect("no panic");
    }
}
