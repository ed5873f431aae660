//! The queue of calls to the member thread. It also decides when that thread is woken.
//!
//! A proposal cannot be written while an fsync of the WAL is in progress, so proposals do not wake the member thread
//! during that time. The thread takes them all when the fsync completes. This saves a context switch per proposal and
//! makes batches as large as possible, without adding latency. A leader leaves proposals in the queue even when it is
//! woken for something else, because each batch costs every member an fsync and a few messages.

use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};

use metastore_core::raft::PeerMessage;
use metastore_core::storage::directories::Directories;

use super::handle::MemberCall;
use crate::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use crate::sync::{Mutex, MutexGuard};

#[cfg(test)]
mod interleavings;

/// The maximum number of waiting calls. Further calls are rejected.
pub(crate) const CALLS_MAX: usize = 8192;

/// Bytes of peer messages that may wait. What other members may have in flight is less. This bound holds also while the
/// member thread takes nothing.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// More memory than the largest handshake takes in the queue.
const HANDSHAKE_BYTES: usize = 4 << 10;

/// The sending end. Clones share the same queue.
#[derive(Clone)]
pub(crate) struct CallQueue(Arc<QueueState>);

/// The receiving end, for one thread.
pub(crate) struct CallReceiver(Arc<QueueState>);

/// How the receiver treats queued proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProposalMode {
    /// Proposals wake the receiver.
    Wake,
    /// Proposals do not wake the receiver, and are taken together with other calls.
    Piggyback,
    /// Proposals stay in the queue while other calls are taken, until a timeout.
    Defer,
}

/// Why a call was not queued.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueueError {
    /// [`CALLS_MAX`] calls are already waiting.
    Full,
    /// The member thread has exited.
    Closed,
}

#[derive(Default)]
struct QueueState {
    queued: Mutex<QueuedCalls>,
    /// [`AWAKE`], or what the receiver sleeps for.
    sleep_state: AtomicU8,
    receiver: OnceLock<Waker>,
    /// How often the receiver has taken calls.
    receive_count: AtomicU64,
    /// Bytes of the peer messages that came since the receiver last took calls.
    message_bytes: AtomicUsize,
}

#[derive(Default)]
struct QueuedCalls {
    calls: Vec<MemberCall>,
    closed: bool,
}

/// The receiver runs, and will look at the queue before it sleeps.
const AWAKE: u8 = 0;
/// The receiver sleeps until there is any call.
const FOR_ANY_CALL: u8 = 1;
/// The receiver sleeps until there is an urgent call.
const FOR_URGENT_CALL: u8 = 2;

/// A new queue.
pub(crate) fn new() -> (CallQueue, CallReceiver) {
    let state = Arc::<QueueState>::default();
    (CallQueue(Arc::clone(&state)), CallReceiver(state))
}

impl CallQueue {
    /// Queues a client's call, unless the queue is full.
    pub(crate) fn try_send(&self, call: MemberCall) -> Result<(), QueueError> {
        self.push(call, CALLS_MAX)
    }

    /// Queues a call from another server thread. Such calls are few, so the bound does not apply to them.
    pub(crate) fn send(&self, call: MemberCall) -> Result<(), QueueError> {
        self.push(call, usize::MAX)
    }

    /// Queues messages from another member, with the id of its data directory and their total size in bytes.
    pub(crate) fn send_messages(
        &self,
        (from, directory): (u64, u64),
        messages: Vec<PeerMessage>,
        bytes: usize,
    ) -> Result<(), QueueError> {
        self.0.message_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.send(MemberCall::Messages {
            from,
            directory,
            messages,
        })
    }

    /// Queues the handshake of another member. Anybody can send one, so it counts against the same limit as messages.
    pub(crate) fn send_handshake(
        &self,
        (from, directory): (u64, u64),
        known: Directories,
        version: u32,
    ) -> Result<(), QueueError> {
        self.0
            .message_bytes
            .fetch_add(HANDSHAKE_BYTES, Ordering::Relaxed);
        self.send(MemberCall::Handshake {
            from,
            directory,
            known,
            version,
        })
    }

    /// Whether peer connections must stop reading until some messages have been taken. This is the backpressure on
    /// peers.
    pub(crate) fn has_too_many_messages(&self) -> bool {
        self.0.message_bytes.load(Ordering::Relaxed) >= MESSAGE_BYTES_MAX
    }

    /// How many times the receiver has taken calls. The count keeps growing while the member thread is healthy, because
    /// the thread also wakes for the member's timeouts.
    pub(crate) fn receive_count(&self) -> u64 {
        self.0.receive_count.load(Ordering::Relaxed)
    }

    fn push(&self, call: MemberCall, calls_max: usize) -> Result<(), QueueError> {
        let urgent = call.is_urgent();
        let mut queued = self.0.lock();
        if queued.closed {
            return Err(QueueError::Closed);
        }
        if queued.calls.len() >= calls_max {
            return Err(QueueError::Full);
        }
        queued.calls.push(call);
        drop(queued);
        let sleep_state = self.0.sleep_state.load(Ordering::SeqCst);
        if (sleep_state == FOR_ANY_CALL || (sleep_state == FOR_URGENT_CALL && urgent))
            && self.0.sleep_state.swap(AWAKE, Ordering::SeqCst) != AWAKE
            && let Some(receiver) = self.0.receiver.get()
        {
            receiver.wake_by_ref();
        }
        Ok(())
    }
}

impl CallReceiver {
    /// Takes all calls, except for proposals in [`ProposalMode::Defer`], once there is one that `mode` waits for. Every
    /// call must pass a waker of the same task.
    pub(crate) fn poll_receive(&self, waker: &Waker, mode: ProposalMode) -> Poll<Vec<MemberCall>> {
        self.0.receiver.get_or_init(|| waker.clone());
        let sleep_state = match mode {
            ProposalMode::Wake => FOR_ANY_CALL,
            ProposalMode::Piggyback | ProposalMode::Defer => FOR_URGENT_CALL,
        };
        // The state is stored before the queue is checked: either a sender sees the state, or its call is seen here.
        self.0.sleep_state.store(sleep_state, Ordering::SeqCst);
        let mut queued = self.0.lock();
        match queued.wakes_receiver(mode) {
            true => Poll::Ready(self.0.take(&mut queued, mode)),
            false => Poll::Pending,
        }
    }

    /// Whether [`CallReceiver::poll_receive`] would return calls.
    pub(crate) fn is_ready(&self, mode: ProposalMode) -> bool {
        self.0.lock().wakes_receiver(mode)
    }

    /// Takes whatever is queued.
    pub(crate) fn take_all(&self) -> Vec<MemberCall> {
        self.0.take(&mut self.0.lock(), ProposalMode::Wake)
    }
}

impl QueuedCalls {
    fn wakes_receiver(&self, mode: ProposalMode) -> bool {
        match mode {
            ProposalMode::Wake => !self.calls.is_empty(),
            ProposalMode::Piggyback | ProposalMode::Defer => {
                self.calls.iter().any(MemberCall::is_urgent)
            }
        }
    }
}

impl Drop for CallReceiver {
    fn drop(&mut self) {
        let mut queued = self.0.lock();
        queued.closed = true;
        queued.calls.clear();
    }
}

impl QueueState {
    fn take(&self, queued: &mut QueuedCalls, mode: ProposalMode) -> Vec<MemberCall> {
        self.sleep_state.store(AWAKE, Ordering::SeqCst);
        self.receive_count.fetch_add(1, Ordering::Relaxed);
        self.message_bytes.store(0, Ordering::Relaxed);
        match mode {
            ProposalMode::Wake | ProposalMode::Piggyback => std::mem::take(&mut queued.calls),
            ProposalMode::Defer => queued
                .calls
                .extract_if(.., |call| call.is_urgent())
                .collect(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueuedCalls> {
        self.queued.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metastore_core::api::command::{MemberAttributes, Request};
    use metastore_core::api::request::ClientRequest;

    use super::super::pending_calls::Token;
    use super::*;
    use crate::sync::{Instant, thread};

    struct Unpark(thread::Thread);

    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    impl CallReceiver {
        /// Blocks until there are calls. After `timeout` it takes whatever is queued.
        pub(crate) fn receive(
            &self,
            timeout: Option<Duration>,
            mode: ProposalMode,
        ) -> Vec<MemberCall> {
            let (waker, deadline) = (
                Arc::new(Unpark(thread::current())).into(),
                timeout.map(|it| Instant::now() + it),
            );
            loop {
                if let Poll::Ready(calls) = self.poll_receive(&waker, mode) {
                    return calls;
                }
                match deadline.map(|it| it.saturating_duration_since(Instant::now())) {
                    None => thread::park(),
                    Some(Duration::ZERO) => return self.take_all(),
                    Some(left) => thread::park_timeout(left),
                }
            }
        }
    }

    fn proposal() -> MemberCall {
        MemberCall::Request(
            Token::from_raw(1),
            ClientRequest::Propose(Request::Publish(MemberAttributes::default()).into()),
        )
    }

    fn wal_written() -> MemberCall {
        MemberCall::Written {
            up_to: 1,
            result: Ok(()),
        }
    }

    #[test]
    fn a_proposal_waits_for_the_fsync_and_is_taken_with_its_confirmation() {
        let (queue, receiver) = new();
        queue.try_send(proposal()).expect("there is room");
        queue.send(wal_written()).expect("there is room");
        assert_eq!(receiver.receive(None, ProposalMode::Piggyback).len(), 2);
    }

    #[test]
    fn a_deferred_proposal_is_taken_by_the_next_call_that_takes_proposals() {
        let (queue, receiver) = new();
        queue.try_send(proposal()).expect("there is room");
        queue.send(wal_written()).expect("there is room");
        queue.try_send(proposal()).expect("there is room");
        let received = receiver.receive(None, ProposalMode::Defer);
        assert!(matches!(received[..], [MemberCall::Written { .. }]));
        assert_eq!(receiver.receive(None, ProposalMode::Wake).len(), 2);
    }

    #[test]
    fn after_a_timeout_every_queued_call_is_taken() {
        let (queue, receiver) = new();
        let timeout = Some(Duration::from_millis(5));
        queue.try_send(proposal()).expect("there is room");
        assert_eq!(receiver.receive(timeout, ProposalMode::Defer).len(), 1);
        assert!(receiver.receive(timeout, ProposalMode::Wake).is_empty());
    }

    #[test]
    fn too_many_bytes_of_messages_wait_until_the_receiver_takes_them() {
        let (queue, receiver) = new();
        queue
            .send_messages((2, 0), vec![], MESSAGE_BYTES_MAX - 1)
            .expect("there is room");
        assert!(!queue.has_too_many_messages());
        queue
            .send_messages((3, 0), vec![], 1)
            .expect("there is room");
        assert!(queue.has_too_many_messages());
        assert_eq!(receiver.receive(None, ProposalMode::Piggyback).len(), 2);
        assert!(!queue.has_too_many_messages());
    }

    #[test]
    fn a_sleeping_receiver_is_woken_only_by_the_calls_that_it_sleeps_for() {
        let (queue, receiver) = new();
        let receiving = thread::spawn(move || {
            (
                receiver.receive(None, ProposalMode::Piggyback).len(),
                receiver.receive(None, ProposalMode::Wake).len(),
            )
        });
        thread::sleep(Duration::from_millis(20));
        queue.try_send(proposal()).expect("there is room");
        thread::sleep(Duration::from_millis(20));
        assert!(!receiving.is_finished());
        queue.send(wal_written()).expect("there is room");
        thread::sleep(Duration::from_millis(20));
        queue.try_send(proposal()).expect("there is room");
        assert_eq!(receiving.join().expect("no panic"), (2, 1));
    }

    #[test]
    fn a_full_queue_rejects_proposals_and_takes_calls_of_the_server() {
        let (queue, receiver) = new();
        for _ in 0..CALLS_MAX {
            queue.try_send(proposal()).expect("there is room");
        }
        assert_eq!(queue.try_send(proposal()), Err(QueueError::Full));
        assert_eq!(queue.send(wal_written()), Ok(()));
        drop(receiver);
        assert_eq!(queue.send(wal_written()), Err(QueueError::Closed));
    }
}
