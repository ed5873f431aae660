//! A bounded channel from many senders to one receiver.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};

use openraft::rt::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, OptionalSend, SendError, TryRecvError,
};

use super::parked::Parked;
use super::semaphore::{Semaphore, Ticket};

/// openraft's bounded channel.
#[derive(Debug)]
pub struct Channel;

impl Mpsc for Channel {
    type Sender<T: OptionalSend> = Sender<T>;
    type Receiver<T: OptionalSend> = Receiver<T>;
    type WeakSender<T: OptionalSend> = WeakSender<T>;

    fn buffer_size_range() -> std::ops::RangeInclusive<usize> {
        1..=usize::MAX
    }

    /// A channel for up to `buffer` messages, at least one.
    fn channel<T: OptionalSend>(buffer: usize) -> (Sender<T>, Receiver<T>) {
        assert!(buffer > 0, "a channel has room for at least one message");
        let shared = Rc::new(Shared {
            messages: RefCell::default(),
            capacity: Semaphore::new(buffer),
            senders: Cell::new(1),
            receiver_alive: Cell::new(true),
            receiver: Parked::default(),
        });
        (
            Sender {
                shared: Rc::clone(&shared),
            },
            Receiver { shared },
        )
    }
}

/// The sending half of a channel. The channel closes when the last sender is dropped and all messages are received.
pub struct Sender<T> {
    shared: Rc<Shared<T>>,
}

impl<T: OptionalSend> MpscSender<Channel, T> for Sender<T> {
    /// Waits for room in the order of the calls. If the future is dropped while it waits, nothing is sent.
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + OptionalSend {
        Sending {
            shared: &self.shared,
            message: Some(message),
            ticket: None,
        }
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender {
            shared: Rc::downgrade(&self.shared),
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.senders.set(self.shared.senders.get() + 1);
        Self {
            shared: Rc::clone(&self.shared),
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let left = self.shared.senders.get() - 1;
        self.shared.senders.set(left);
        if left == 0 {
            self.shared.receiver.wake();
        }
    }
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").finish_non_exhaustive()
    }
}

/// The future returned by `send`. It waits for capacity in the channel.
pub struct Sending<'a, T> {
    shared: &'a Shared<T>,
    message: Option<T>,
    ticket: Option<Ticket>,
}

// The message is never pinned.
impl<T> Unpin for Sending<'_, T> {}

impl<T> Future for Sending<'_, T> {
    type Output = Result<(), SendError<T>>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let sending = self.get_mut();
        let shared = sending.shared;
        if shared.receiver_alive.get()
            && shared
                .capacity
                .poll_acquire(cx, &mut sending.ticket)
                .is_pending()
        {
            return Poll::Pending;
        }
        let message = sending
            .message
            .take()
            .expect("a send is not polled again after it completed");
        if !shared.receiver_alive.get() {
            return Poll::Ready(Err(SendError(message)));
        }
        shared.messages.borrow_mut().push_back(message);
        shared.receiver.wake();
        Poll::Ready(Ok(()))
    }
}

impl<T> Drop for Sending<'_, T> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.shared.capacity.cancel(ticket);
        }
    }
}

impl<T> fmt::Debug for Sending<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sending").finish_non_exhaustive()
    }
}

/// Upgrades to a [`Sender`] while another one exists. It does not keep the channel open.
pub struct WeakSender<T> {
    shared: Weak<Shared<T>>,
}

impl<T: OptionalSend> MpscWeakSender<Channel, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let shared = self.shared.upgrade()?;
        let senders = shared.senders.get();
        if senders == 0 {
            return None;
        }
        shared.senders.set(senders + 1);
        Some(Sender { shared })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self {
            shared: Weak::clone(&self.shared),
        }
    }
}

impl<T> fmt::Debug for WeakSender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WeakSender").finish_non_exhaustive()
    }
}

/// Receives messages in the order in which they were sent. Dropping it drops the remaining messages and fails all
/// sends.
pub struct Receiver<T> {
    shared: Rc<Shared<T>>,
}

impl<T> Receiver<T> {
    fn take(&mut self) -> Result<T, TryRecvError> {
        let message = self.shared.messages.borrow_mut().pop_front();
        match message {
            Some(message) => {
                self.shared.capacity.release();
                Ok(message)
            }
            None if self.shared.senders.get() == 0 => Err(TryRecvError::Disconnected),
            None => Err(TryRecvError::Empty),
        }
    }
}

impl<T: OptionalSend> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        poll_fn(|cx| match self.take() {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => {
                self.shared.receiver.park(cx);
                Poll::Pending
            }
        })
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.take()
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receiver_alive.set(false);
        // Take the messages out of the channel first: one may hold a sender of this same channel.
        let messages = self.shared.messages.take();
        drop(messages);
        self.shared.capacity.serve_all();
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").finish_non_exhaustive()
    }
}

/// `capacity` has one permit per free slot. A message in the buffer holds the permit with which it was sent.
struct Shared<T> {
    messages: RefCell<VecDeque<T>>,
    capacity: Semaphore,
    senders: Cell<usize>,
    receiver_alive: Cell<bool>,
    receiver: Parked,
}
