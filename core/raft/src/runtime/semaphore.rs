//! A fair semaphore: first come, first served.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

/// The free permits and the queue of waiters.
///
/// A released permit is assigned to the first waiter immediately, even before its task is polled, so no permit is ever
/// free while a task waits.
pub(super) struct Semaphore {
    free: Cell<usize>,
    queue: RefCell<VecDeque<Waiter>>,
    ticket_next: Cell<Ticket>,
    /// Tickets below this have left the queue. Their waiters have a permit, even if they were not polled yet.
    served_below: Cell<Ticket>,
}

/// A position in the queue. Tickets are served in ascending order.
pub(super) type Ticket = u64;

impl Semaphore {
    pub(super) fn new(semaphore: usize) -> Self {
        Self {
            free: Cell::new(semaphore),
            queue: RefCell::default(),
            ticket_next: Cell::new(0),
            served_below: Cell::new(0),
        }
    }

    /// Takes a permit, or a position in the queue, which is stored in `ticket`.
    ///
    /// A caller that stops waiting with a ticket must return it with [`cancel`](Self::cancel).
    pub(super) fn poll_acquire(&self, cx: &Context<'_>, ticket: &mut Option<Ticket>) -> Poll<()> {
        if let Some(held) = *ticket {
            if held < self.served_below.get() {
                *ticket = None;
                return Poll::Ready(());
            }
            let mut queue = self.queue.borrow_mut();
            let position = position_of(&queue, held);
            queue[position].waker.clone_from(cx.waker());
            return Poll::Pending;
        }
        if let Some(left) = self.free.get().checked_sub(1) {
            self.free.set(left);
            return Poll::Ready(());
        }
        let new = self.ticket_next.get();
        self.ticket_next.set(new + 1);
        self.queue.borrow_mut().push_back(Waiter {
            ticket: new,
            waker: cx.waker().clone(),
        });
        *ticket = Some(new);
        Poll::Pending
    }

    /// Leaves the queue. If the ticket already has a permit, releases it.
    pub(super) fn cancel(&self, ticket: Ticket) {
        if ticket < self.served_below.get() {
            self.release();
            return;
        }
        let waiter = {
            let mut queue = self.queue.borrow_mut();
            let position = position_of(&queue, ticket);
            queue.remove(position)
        };
        drop(waiter);
    }

    /// Returns one permit.
    pub(super) fn release(&self) {
        let first = self.queue.borrow_mut().pop_front();
        match first {
            Some(waiter) => {
                self.served_below.set(waiter.ticket + 1);
                waiter.waker.wake();
            }
            None => self.free.set(self.free.get() + 1),
        }
    }

    /// Serves all waiters, as if there were enough permits.
    pub(super) fn serve_all(&self) {
        let queue = self.queue.take();
        if let Some(last) = queue.back() {
            self.served_below.set(last.ticket + 1);
        }
        for waiter in queue {
            waiter.waker.wake();
        }
    }
}

fn position_of(queue: &VecDeque<Waiter>, ticket: Ticket) -> usize {
    queue
        .binary_search_by_key(&ticket, |waiter| waiter.ticket)
        .expect("a ticket that was not served is in the queue")
}

struct Waiter {
    ticket: Ticket,
    waker: Waker,
}
