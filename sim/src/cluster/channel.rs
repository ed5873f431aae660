//! A channel between tasks of one thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use madsim::time::{advance, timeout};

use crate::runner::trace::now;

/// An unbounded channel with many senders and one receiver. In practice, the number of clients and members bounds its
/// length.
pub(crate) struct Channel<T>(Rc<RefCell<Inner<T>>>);

struct Inner<T> {
    queue: VecDeque<T>,
    waker: Option<Waker>,
}

impl<T> Clone for Channel<T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<T> Channel<T> {
    /// An empty channel.
    pub(crate) fn new() -> Self {
        Self(Rc::new(RefCell::new(Inner {
            queue: VecDeque::new(),
            waker: None,
        })))
    }

    /// Sends a value.
    pub(crate) fn push(&self, message: T) {
        let mut inner = self.0.borrow_mut();
        inner.queue.push_back(message);
        if let Some(waker) = inner.waker.take() {
            waker.wake();
        }
    }

    /// Removes and returns all queued values.
    pub(crate) fn take_all(&self) -> Vec<T> {
        self.0.borrow_mut().queue.drain(..).collect()
    }

    /// Waits for a value.
    pub(crate) async fn recv(&self) -> T {
        poll_fn(|context| {
            let mut inner = self.0.borrow_mut();
            match inner.queue.pop_front() {
                Some(message) => Poll::Ready(message),
                None => {
                    inner.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Waits for a value until `deadline`, or indefinitely if it is `None`. The runtime's timers have a resolution of
    /// one millisecond, so shorter waits advance the virtual clock directly.
    pub(crate) async fn recv_until(&self, deadline: Option<Duration>) -> Option<T> {
        if let Some(message) = self.0.borrow_mut().queue.pop_front() {
            return Some(message);
        }
        let Some(deadline) = deadline else {
            return Some(self.recv().await);
        };
        let left = deadline.saturating_sub(now());
        if left > GRAIN {
            return timeout(left, self.recv()).await.ok();
        }
        advance(left);
        madsim::task::yield_now().await;
        self.0.borrow_mut().queue.pop_front()
    }
}

const GRAIN: Duration = Duration::from_micros(20);
