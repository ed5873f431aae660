//! One call of a client, and all that it holds. It is released when the last handle is dropped: by the handler, by the
//! bytes of the response, and by a request that the member has not answered. So cancelling a call frees nothing early.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;

use super::budget::{Overloaded, Share};
use super::connection::{ConnectionLoad, WRITE_WINDOW_BYTES};

/// So many bytes of a request, and of a response, are part of the fixed cost of a call. The number of calls limits them.
const FREE_BYTES: usize = 4 << 10;

/// Encoded responses that may wait for a connection, in bytes. Others are encoded while they are sent.
const ENCODED_BYTES_MAX: usize = 1 << 20;

/// A call that reaches the member so soon needs no timer: the member's own deadline is close enough.
const DEADLINE_SLACK: Duration = Duration::from_millis(250);

tokio::task_local! {
    static CURRENT: Arc<Call>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// One request and one response.
    Unary,
    /// One request. The call lasts for as long as its client, or the owner of a lock, likes.
    LongLived,
    /// Any number of requests and responses.
    Bidirectional,
}

/// An admitted call.
pub(crate) struct Call {
    pub(crate) kind: CallKind,
    connection: Arc<ConnectionLoad>,
    arrived: Instant,
    /// The client's `grpc-timeout`.
    timeout: Option<Duration>,
    metadata_bytes: usize,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    request_bytes: usize,
    response_bytes: usize,
    /// Its part of the write window, or its place among the long reads.
    turn: Option<OwnedSemaphorePermit>,
}

impl Call {
    /// Counts a call whose headers have just arrived.
    pub(crate) fn admit(
        connection: &Arc<ConnectionLoad>,
        kind: CallKind,
        metadata_bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<Arc<Self>, Overloaded> {
        count(connection, kind).take(1)?;
        let call = Self {
            kind,
            connection: Arc::clone(connection),
            arrived: Instant::now(),
            timeout,
            metadata_bytes,
            held: Mutex::default(),
        };
        call.reserve_request(0)?;
        Ok(Arc::new(call))
    }

    /// Runs the handler of this call.
    pub(crate) fn scope<F: Future>(self: &Arc<Self>, handler: F) -> TaskLocalFuture<Arc<Self>, F> {
        CURRENT.scope(Arc::clone(self), handler)
    }

    /// The call whose handler is running.
    ///
    /// # Panics
    /// Outside of [`Call::scope`].
    pub(crate) fn current() -> Arc<Self> {
        CURRENT.get()
    }

    /// The same for code that tasks of the server itself use, too.
    pub(crate) fn try_current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// When the client gives up, if it has said so.
    pub(crate) fn client_deadline(&self) -> Option<Instant> {
        self.arrived.checked_add(self.timeout?)
    }

    /// When the call times out while it waits for its request, its turn or the member.
    pub(crate) fn deadline(&self) -> Instant {
        let own = self.connection.limits.request_timeout;
        self.arrived + self.timeout.map_or(own, |timeout| timeout.min(own))
    }

    /// The end of the request timeout, if a unary call has used a noticeable part of it.
    pub(crate) fn deadline_if_delayed(&self) -> Option<Instant> {
        let is_delayed = self.kind == CallKind::Unary && self.arrived.elapsed() > DEADLINE_SLACK;
        is_delayed.then(|| self.arrived + self.connection.limits.request_timeout)
    }

    /// Reserves memory for a message of the client. The largest one counts: the buffer of a stream never shrinks.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Result<(), Overloaded> {
        let share = &self.connection.request_bytes;
        raise(
            share,
            &mut self.held().request_bytes,
            self.metadata_bytes + bytes,
        )
    }

    /// Reserves memory for the response. A large one counts as [`Call::response_bytes_max`], or it could never be sent.
    pub(crate) fn reserve_response(&self, bytes: usize) -> Result<(), Overloaded> {
        let bytes = bytes.min(self.response_bytes_max());
        raise(
            &self.connection.response_bytes,
            &mut self.held().response_bytes,
            bytes,
        )
    }

    /// The most that one response reserves, in bytes.
    pub(crate) fn response_bytes_max(&self) -> usize {
        self.connection.limits.response_bytes / 4
    }

    /// Reserves memory to encode the response at once, unless too many encoded ones wait already.
    pub(crate) fn reserve_encoding(&self, bytes: usize) -> bool {
        self.connection.response_bytes.held() + bytes <= ENCODED_BYTES_MAX
            && self.reserve_response(bytes).is_ok()
    }

    /// Whether a stream may produce its next message.
    pub(crate) fn may_produce(&self) -> bool {
        self.connection.response_bytes.has_room()
    }

    /// Waits until the write window has room for a write of this cost in bytes. False if the deadline comes first.
    pub(crate) async fn wait_for_write_turn(&self, cost: usize) -> bool {
        self.end_turn();
        let cost = u32::try_from(cost.max(FREE_BYTES))
            .unwrap_or(u32::MAX)
            .min(WRITE_WINDOW_BYTES);
        let window = || Arc::clone(&self.connection.write_window);
        let mut turn = window().try_acquire_many_owned(cost).ok();
        if turn.is_none() {
            let waiting =
                tokio::time::timeout_at(self.deadline(), window().acquire_many_owned(cost));
            turn = Box::pin(waiting).await.ok().and_then(Result::ok);
            turn = turn.filter(|_| Instant::now() < self.deadline());
        }
        let has_turn = turn.is_some();
        self.held().turn = turn;
        has_turn
    }

    /// Waits until earlier long reads of this connection and class are sent.
    pub(crate) async fn wait_for_read_turn(&self, class: usize) {
        self.end_turn();
        let reads = Arc::clone(&self.connection.long_reads[class]);
        let turn = reads.acquire_owned().await.expect("it is never closed");
        self.held().turn = Some(turn);
    }

    /// Lets the next call go on before this one ends.
    pub(crate) fn end_turn(&self) {
        self.held().turn = None;
    }

    /// Counts a piece of the response that takes so much memory. Returns the argument for [`Call::chunk_dropped`].
    pub(crate) fn chunk_queued(&self, bytes: usize) -> usize {
        if self.kind == CallKind::Unary {
            self.connection.unsent.fetch_add(1, Relaxed);
        }
        let bytes = bytes.min(self.response_bytes_max());
        let unreserved = bytes.saturating_sub(FREE_BYTES + self.held().response_bytes);
        if unreserved > 0 {
            self.connection.response_bytes.add(unreserved);
        }
        unreserved
    }

    /// Some bytes of the response were written.
    pub(crate) fn chunk_advanced(&self) {
        self.connection.written.fetch_add(1, Relaxed);
        if self.kind == CallKind::Unary {
            self.connection.progress.fetch_add(1, Relaxed);
        }
    }

    /// A piece of the response is written, or never will be.
    pub(crate) fn chunk_dropped(&self, counted: usize) {
        if self.kind == CallKind::Unary {
            self.connection.unsent.fetch_sub(1, Relaxed);
        }
        self.connection.response_bytes.release(counted);
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let held = self.held.get_mut().unwrap_or_else(PoisonError::into_inner);
        count(&self.connection, self.kind).release(1);
        self.connection.request_bytes.release(held.request_bytes);
        self.connection.response_bytes.release(held.response_bytes);
    }
}

/// Long calls are counted apart, so that watches and waiting locks take no places from puts and gets.
fn count(connection: &ConnectionLoad, kind: CallKind) -> &Share {
    match kind {
        CallKind::Unary => &connection.calls,
        CallKind::LongLived | CallKind::Bidirectional => &connection.streams,
    }
}

/// Makes what a call holds enough for so many bytes.
fn raise(share: &Share, held: &mut usize, bytes: usize) -> Result<(), Overloaded> {
    let more = bytes.saturating_sub(FREE_BYTES + *held);
    if more > 0 {
        share.take(more)?;
        *held += more;
    }
    Ok(())
}

#[cfg(test)]
impl Call {
    /// A unary call on a connection of its own.
    pub(crate) fn alone() -> Arc<Self> {
        tests::unary(&tests::connection())
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;
    use tokio::time::timeout;

    use super::*;
    use crate::overload::{Budgets, LoadLimits};

    pub(super) fn connection() -> Arc<ConnectionLoad> {
        ConnectionLoad::new(&Budgets::new(LoadLimits {
            calls: 8,
            streams: 2,
            request_bytes: 1 << 20,
            response_bytes: 1 << 20,
            request_timeout: Duration::from_millis(5),
        }))
    }

    pub(super) fn unary(connection: &Arc<ConnectionLoad>) -> Arc<Call> {
        Call::admit(connection, CallKind::Unary, 0, None).expect("room")
    }

    #[test]
    fn a_call_releases_all_that_it_holds_also_if_it_is_rejected() {
        let connection = connection();
        assert!(Call::admit(&connection, CallKind::Unary, 600_000, None).is_err());
        let (first, second) = (unary(&connection), unary(&connection));
        assert_eq!(first.reserve_request(400_000), Ok(()));
        assert_eq!(second.reserve_request(400_000), Err(Overloaded));
        assert_eq!(first.reserve_response(usize::MAX), Ok(()));
        second.chunk_dropped(second.chunk_queued(100_000));
        drop((first, second));
        let shares = [
            &connection.calls,
            &connection.request_bytes,
            &connection.response_bytes,
        ];
        assert_eq!(shares.map(Share::held), [0; 3]);
    }

    #[tokio::test]
    async fn a_write_waits_for_the_window_until_its_deadline() {
        let connection = connection();
        let first = unary(&connection);
        assert!(first.wait_for_write_turn(usize::MAX).await);
        assert!(!unary(&connection).wait_for_write_turn(1).await);
        drop(first);
        assert!(unary(&connection).wait_for_write_turn(1).await);
    }

    #[tokio::test]
    async fn a_connection_stalls_only_while_a_unary_response_makes_no_progress() {
        let connection = connection();
        let mut stalled = pin!(connection.stalled());
        let stream = Call::admit(&connection, CallKind::Bidirectional, 0, None).expect("room");
        stream.chunk_queued(1);
        assert!(
            timeout(Duration::from_millis(100), &mut stalled)
                .await
                .is_err()
        );
        let call = unary(&connection);
        call.chunk_queued(1);
        for _ in 0..10 {
            call.chunk_advanced();
            tokio::time::sleep(Duration::from_millis(7)).await;
            assert!(poll!(&mut stalled).is_pending());
        }
        assert!(timeout(Duration::from_secs(20), stalled).await.is_ok());
    }
}
