//! Calls that wait for the member, and how its responses come back to them.
//!
//! A handler runs on one connection thread and never leaves it. It takes a slot in that thread's table and awaits the
//! slot. The member thread puts responses in batches into the thread's response queue, and one task there dispatches
//! them. So a batch of a hundred responses wakes the thread once, not a hundred times. A handler that is dropped
//! because its client went away leaves only a slot, which the response frees.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_core::api::response::ClientResponse;
use slab::Slab;

use super::handle::MemberHandle;
use crate::overload::Call;
use crate::sync::{Mutex, thread_local};

#[cfg(test)]
mod interleavings;

/// The response to a call.
pub(crate) type MemberResponse = Result<ClientResponse, RequestError>;

/// Names the handler that a response is for: its connection thread and its slot there, packed for the core.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Token(u64);

impl Token {
    fn new(thread: usize, slot: usize) -> Self {
        assert!(
            thread < 1 << 16 && slot < 1 << 48,
            "a token has room for 65,536 threads"
        );
        Self((thread as u64) << 48 | slot as u64)
    }

    /// The token as the core carries it.
    pub(crate) fn raw(self) -> u64 {
        self.0
    }

    /// A token that comes back from the core.
    pub(crate) fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// The index of the connection thread.
    pub(crate) fn thread(self) -> usize {
        usize::try_from(self.0 >> 48).unwrap_or(usize::MAX)
    }

    fn slot(self) -> usize {
        usize::try_from(self.0 & ((1 << 48) - 1)).unwrap_or(usize::MAX)
    }
}

/// Responses of the member thread to one connection thread; cloning gives another handle.
#[derive(Clone, Default)]
pub(crate) struct ResponseQueue(Arc<Mutex<QueuedResponses>>);

#[derive(Default)]
struct QueuedResponses {
    responses: Vec<(Token, MemberResponse)>,
    closed: bool,
    waker: Option<Waker>,
}

impl ResponseQueue {
    /// Queues a batch and wakes the connection thread once.
    pub(crate) fn push(&self, batch: &mut Vec<(Token, MemberResponse)>) {
        self.update(|queued| queued.responses.append(batch));
    }

    /// Ends the calls that have no response yet. Call it when the member thread's queue rejects all further calls.
    pub(crate) fn close(&self) {
        self.update(|queued| queued.closed = true);
    }

    fn update(&self, change: impl FnOnce(&mut QueuedResponses)) {
        let mut queued = self.0.lock();
        change(&mut queued);
        let waker = queued.waker.take();
        drop(queued);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Waits for responses; `None` once the queue is closed and empty.
    async fn take(&self) -> Option<Vec<(Token, MemberResponse)>> {
        poll_fn(|cx| {
            let mut queued = self.0.lock();
            if !queued.responses.is_empty() {
                return Poll::Ready(Some(std::mem::take(&mut queued.responses)));
            }
            if queued.closed {
                return Poll::Ready(None);
            }
            queued.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await
    }
}

/// The state of a slot.
enum CallState {
    Waiting {
        waker: Option<Waker>,
        /// The number of stall checks when the call began.
        since: u64,
    },
    Responded(MemberResponse),
    /// No response will come, or it was taken. Dropping the call frees the slot.
    Finished,
    /// The member thread has stalled, and the handler has not been polled since.
    TimedOut,
    /// The handler was dropped. The slot is kept until the response comes, so that no other call gets that response.
    /// The client's call counts until then.
    Abandoned {
        _call: Option<Arc<Call>>,
    },
}

thread_local! {
    static PENDING: RefCell<PendingCalls> = RefCell::new(PendingCalls::default());
}

/// The pending calls of one connection thread.
#[derive(Default)]
struct PendingCalls {
    thread: usize,
    slots: Slab<CallState>,
    /// The number of stall checks so far. It serves as a clock that costs nothing.
    checks: u64,
}

/// Makes this thread the connection thread with this index, and dispatches the responses that its queue receives.
/// When the queue is closed, the calls that still wait get [`RequestError::Stopped`].
pub(crate) async fn dispatch_responses(thread: usize, queue: ResponseQueue) {
    PENDING.with_borrow_mut(|pending| pending.thread = thread);
    while let Some(responses) = queue.take().await {
        for (token, response) in responses {
            let waker = PENDING.with_borrow_mut(|pending| pending.respond(token.slot(), response));
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
    for waker in PENDING.with_borrow_mut(PendingCalls::stop) {
        waker.wake();
    }
}

/// Ends calls that have waited for longer than `timeout` while the member thread is stuck. Runs on
/// each connection thread.
///
/// The member ends every request by its deadline. But a member thread that hangs, because its disk does, cannot: then
/// this task tells clients to try another member.
pub(crate) async fn fail_stalled_calls(member: MemberHandle, timeout: Duration) {
    loop {
        tokio::time::sleep(timeout / CHECKS_PER_TIMEOUT).await;
        let stalled = member.stuck_for().is_some();
        for waker in PENDING.with_borrow_mut(|pending| pending.check(stalled)) {
            waker.wake();
        }
    }
}

const CHECKS_PER_TIMEOUT: u32 = 8;

impl PendingCalls {
    /// Counts a check. If the member thread has stalled, ends the calls that have waited for the whole timeout, and
    /// returns their wakers.
    fn check(&mut self, stalled: bool) -> Vec<Waker> {
        self.checks += 1;
        if !stalled {
            return Vec::new();
        }
        let mut wakers = Vec::new();
        for (_, state) in &mut self.slots {
            if let CallState::Waiting { waker, since } = state
                && *since + u64::from(CHECKS_PER_TIMEOUT) < self.checks
            {
                wakers.extend(waker.take());
                *state = CallState::TimedOut;
            }
        }
        wakers
    }

    /// Responds to all calls that have no response, and returns their wakers.
    fn stop(&mut self) -> Vec<Waker> {
        let open = self
            .slots
            .iter()
            .filter(|(_, state)| !matches!(state, CallState::Responded(_) | CallState::Finished));
        let open: Vec<usize> = open.map(|(slot, _)| slot).collect();
        let stop = |slot| self.respond(slot, Err(RequestError::Stopped));
        open.into_iter().filter_map(stop).collect()
    }

    fn respond(&mut self, slot: usize, response: MemberResponse) -> Option<Waker> {
        match std::mem::replace(&mut self.slots[slot], CallState::Responded(response)) {
            CallState::Waiting { waker, .. } => waker,
            CallState::TimedOut => None,
            CallState::Abandoned { .. } => {
                self.slots.remove(slot);
                None
            }
            CallState::Responded(_) | CallState::Finished => {
                unreachable!("a call has one response")
            }
        }
    }
}

/// A slot in this thread's table: a future that resolves with the response, or with the reason why there is none.
pub(crate) struct PendingCall {
    slot: usize,
    token: Token,
    call: Option<Arc<Call>>,
}

impl PendingCall {
    /// Takes a slot. Call it on a connection thread only.
    pub(crate) fn new(call: Option<Arc<Call>>) -> Self {
        PENDING.with_borrow_mut(|pending| {
            let waiting = CallState::Waiting {
                waker: None,
                since: pending.checks,
            };
            let slot = pending.slots.insert(waiting);
            Self {
                slot,
                token: Token::new(pending.thread, slot),
                call,
            }
        })
    }

    /// The token that the response must carry.
    pub(crate) fn token(&self) -> Token {
        self.token
    }

    /// Waits for the response. The request timeout counts from the arrival of the client's call.
    pub(crate) async fn response(self) -> MemberResponse {
        let Some(deadline) = self.call.as_ref().and_then(|it| it.deadline_if_delayed()) else {
            return self.await;
        };
        let response = Box::pin(tokio::time::timeout_at(deadline, self)).await;
        response.unwrap_or(Err(RequestError::TimedOut))
    }

    /// Frees the slot of a call that was never queued.
    pub(crate) fn cancel(self) {
        PENDING.with_borrow_mut(|pending| pending.slots[self.slot] = CallState::Finished);
    }
}

impl Future for PendingCall {
    type Output = MemberResponse;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        PENDING.with_borrow_mut(|pending| {
            let state = &mut pending.slots[self.slot];
            match std::mem::replace(state, CallState::Abandoned { _call: None }) {
                CallState::Responded(response) => {
                    *state = CallState::Finished;
                    Poll::Ready(response)
                }
                CallState::Waiting { since, .. } => {
                    let waker = Some(cx.waker().clone());
                    *state = CallState::Waiting { waker, since };
                    Poll::Pending
                }
                CallState::TimedOut => Poll::Ready(Err(RequestError::TimedOut)),
                CallState::Finished | CallState::Abandoned { .. } => {
                    unreachable!("a call that has ended is not polled")
                }
            }
        })
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        PENDING.with_borrow_mut(|pending| match pending.slots[self.slot] {
            CallState::Responded(_) | CallState::Finished => drop(pending.slots.remove(self.slot)),
            _ => {
                pending.slots[self.slot] = CallState::Abandoned {
                    _call: self.call.take(),
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(call: &mut PendingCall) -> Poll<MemberResponse> {
        Pin::new(call).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn used_slots() -> usize {
        PENDING.with_borrow(|pending| pending.slots.len())
    }

    fn respond(slot: usize) {
        let response = Ok(ClientResponse::ReadIndexReached);
        PENDING.with_borrow_mut(|pending| drop(pending.respond(slot, response)));
    }

    #[test]
    fn a_response_reaches_its_call_and_frees_the_slot() {
        let (mut one, mut two) = (PendingCall::new(None), PendingCall::new(None));
        assert!(poll(&mut one).is_pending() && poll(&mut two).is_pending());
        let token = Token::from_raw(two.token().raw());
        PENDING.with_borrow_mut(|pending| {
            let response = Err(RequestError::LeaderChanged);
            pending.respond(token.slot(), response)
        });
        assert!(poll(&mut one).is_pending());
        assert!(matches!(
            poll(&mut two),
            Poll::Ready(Err(RequestError::LeaderChanged))
        ));
        drop(two);
        assert_eq!(used_slots(), 1);
        one.cancel();
        assert_eq!(used_slots(), 0);
    }

    #[test]
    fn an_abandoned_slot_is_not_reused_before_its_response() {
        let call = PendingCall::new(None);
        let slot = call.token().slot();
        drop(call);
        let next = PendingCall::new(None);
        assert_ne!(next.token().slot(), slot);
        respond(slot);
        assert_eq!(used_slots(), 1);
        next.cancel();
    }

    #[test]
    fn a_call_to_a_stalled_member_times_out_and_its_slot_is_kept_for_the_response() {
        let mut early = PendingCall::new(None);
        assert!(poll(&mut early).is_pending());
        PENDING.with_borrow_mut(|pending| {
            (0..CHECKS_PER_TIMEOUT).for_each(|_| drop(pending.check(false)));
        });
        let mut late = PendingCall::new(None);
        assert!(poll(&mut late).is_pending());
        let woken = PENDING.with_borrow_mut(|pending| pending.check(true).len());
        assert_eq!(woken, 1, "the other has not waited for the whole timeout");
        assert!(matches!(
            poll(&mut early),
            Poll::Ready(Err(RequestError::TimedOut))
        ));
        assert!(poll(&mut late).is_pending());
        let slot = early.token().slot();
        drop(early);
        assert_eq!(used_slots(), 2);
        respond(slot);
        assert_eq!(used_slots(), 1);
        late.cancel();
    }

    #[test]
    fn a_response_that_comes_before_the_handler_sees_the_timeout_counts() {
        let mut call = PendingCall::new(None);
        assert!(poll(&mut call).is_pending());
        PENDING.with_borrow_mut(|pending| {
            (0..=CHECKS_PER_TIMEOUT).for_each(|_| drop(pending.check(true)));
        });
        respond(call.token().slot());
        assert!(matches!(
            poll(&mut call),
            Poll::Ready(Ok(ClientResponse::ReadIndexReached))
        ));
        drop(call);
        assert_eq!(used_slots(), 0);
    }

    #[test]
    fn a_stop_ends_waiting_calls_frees_abandoned_slots_and_keeps_responses() {
        let (mut waiting, mut responded) = (PendingCall::new(None), PendingCall::new(None));
        drop(PendingCall::new(None));
        assert!(poll(&mut waiting).is_pending());
        respond(responded.token().slot());
        assert_eq!(PENDING.with_borrow_mut(PendingCalls::stop).len(), 1);
        assert!(matches!(
            poll(&mut waiting),
            Poll::Ready(Err(RequestError::Stopped))
        ));
        assert!(matches!(poll(&mut responded), Poll::Ready(Ok(_))));
        drop((waiting, responded));
        assert_eq!(used_slots(), 0);
    }

    #[test]
    fn a_token_keeps_thread_and_slot_apart() {
        let token = Token::new(513, 77);
        assert_eq!((token.thread(), token.slot()), (513, 77));
    }
}
