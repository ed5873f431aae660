//! One call of a client, and all that it holds. It is released when the last handle is dropped: by the handler, by the
//! bytes of the response, and by a request that the member has not answered. So cancelling a call frees nothing early.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use metastore_core::api::error::AuthError;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::futures::TaskLocalFuture;
use tokio::time::Instant;

use super::budget::{Overloaded, Pool, Resources, Share};
use super::connection::{ConnectionLoad, WRITE_WINDOW_BYTES};
use crate::metrics::{Rpc, Wait};

/// So many bytes of a request, and of a response, are part of the fixed cost of a call. The number of calls limits them.
pub(crate) const FREE_BYTES: usize = 4 << 10;

/// About the memory of an open stream, in bytes. A long call counts as one more stream for so many bytes of its request.
/// It may keep them forever, so they must not come out of the budget that puts need.
const STREAM_BYTES: usize = 16 << 10;

/// The memory of a queued chunk beside its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 512;

/// Encoded responses that may wait for a connection, in bytes. Others are encoded while they are sent.
const ENCODED_BYTES_MAX: usize = 1 << 20;

/// A call that reaches the member so soon needs no timer: the member's own deadline is close enough.
const DEADLINE_SLACK: Duration = Duration::from_millis(250);

/// A stream that waits for memory looks again after this pause, for so many request timeouts.
const ROOM_PAUSE: Duration = Duration::from_millis(20);
const ROOM_TIMEOUTS: u32 = 8;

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
    Watch,
    /// The same, but it must go on when other streams of its connection are held back, or leases would expire.
    KeepAlive,
}

impl CallKind {
    pub(crate) fn has_request_stream(self) -> bool {
        matches!(self, Self::Watch | Self::KeepAlive)
    }
}

/// An admitted call.
pub(crate) struct Call {
    pub(crate) kind: CallKind,
    pub(crate) connection: Arc<ConnectionLoad>,
    /// Counts a call of a method, by gRPC or by the gateway.
    pub(crate) rpc: OnceLock<Rpc>,
    arrived: Instant,
    /// The client's `grpc-timeout`.
    timeout: Option<Duration>,
    metadata_bytes: usize,
    /// Whether it counts against [`Pool::Anonymous`]. It changes only while `held` is locked.
    is_anonymous: AtomicBool,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    request_bytes: usize,
    response_bytes: usize,
    /// What the messages of a long call count for.
    extra_streams: usize,
    /// Chunks of the response that are not written yet.
    chunks: usize,
    /// Whether one of them has its memory, and is still being made.
    is_producing: bool,
    write_turn: Option<OwnedSemaphorePermit>,
    read_turn: Option<OwnedSemaphorePermit>,
    denial: Option<AuthError>,
}

impl Call {
    /// Counts a call whose headers have just arrived.
    pub(crate) fn admit(
        connection: &Arc<ConnectionLoad>,
        pool: Pool,
        kind: CallKind,
        metadata_bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<Arc<Self>, Overloaded> {
        count(connection.shares(pool), kind).take(1)?;
        let call = Self {
            kind,
            connection: Arc::clone(connection),
            rpc: OnceLock::new(),
            arrived: Instant::now(),
            timeout,
            metadata_bytes,
            is_anonymous: AtomicBool::new(pool == Pool::Anonymous),
            held: Mutex::default(),
        };
        call.reserve_request(0)?;
        Ok(Arc::new(call))
    }

    /// The budgets that it counts against now.
    pub(crate) fn pool(&self) -> Pool {
        match self.is_anonymous.load(Relaxed) {
            true => Pool::Anonymous,
            false => Pool::Users,
        }
    }

    /// Moves the call to the budgets of its caller, once that is known and before there is a response. `denial` is the
    /// reason why the caller is not a user.
    ///
    /// # Errors
    /// If those budgets have no capacity for it. The call then stays where it was.
    pub(crate) fn move_to(&self, pool: Pool, denial: Option<AuthError>) -> Result<(), Overloaded> {
        let mut held = self.held();
        held.denial = denial;
        if pool == self.pool() {
            return Ok(());
        }
        assert_eq!(
            (held.chunks, held.response_bytes),
            (0, 0),
            "no response yet"
        );
        let (from, to) = (self.shares(), self.connection.shares(pool));
        let places = 1 + held.extra_streams;
        count(to, self.kind).take(places)?;
        if let Err(error) = raise(&to.request_bytes, &mut 0, held.request_bytes) {
            count(to, self.kind).release(places);
            return Err(error);
        }
        count(from, self.kind).release(places);
        from.request_bytes.release(held.request_bytes);
        self.is_anonymous.store(pool == Pool::Anonymous, Relaxed);
        Ok(())
    }

    /// Why the caller is not a user, if it has been identified and auth is enabled.
    pub(crate) fn denial(&self) -> Option<AuthError> {
        self.held().denial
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

    /// The same without a handle of its own.
    pub(crate) fn with_current<T>(act: impl FnOnce(&Self) -> T) -> Option<T> {
        CURRENT.try_with(|call| act(call)).ok()
    }

    /// When its headers arrived.
    pub(crate) fn arrived(&self) -> Instant {
        self.arrived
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
        let (bytes, held) = (self.metadata_bytes + bytes, &mut *self.held());
        match self.kind {
            CallKind::Unary => raise(
                &self.shares().request_bytes,
                &mut held.request_bytes,
                bytes.saturating_sub(FREE_BYTES),
            ),
            _ => raise(
                &self.shares().streams,
                &mut held.extra_streams,
                bytes / STREAM_BYTES,
            ),
        }
    }

    /// Replaces the reservation for the message by the size of the decoded request.
    pub(crate) fn request_decoded(&self, bytes: usize) -> Result<(), Overloaded> {
        self.reserve_request(bytes)?;
        let mut held = self.held();
        let surplus = held
            .request_bytes
            .saturating_sub(self.metadata_bytes + bytes);
        held.request_bytes -= surplus;
        self.shares().request_bytes.release(surplus);
        Ok(())
    }

    /// Reserves memory for the response. A large one counts as [`Call::response_bytes_max`], or it could never be sent.
    pub(crate) fn reserve_response(&self, bytes: usize) -> Result<(), Overloaded> {
        let bytes = bytes
            .min(self.response_bytes_max())
            .saturating_sub(FREE_BYTES);
        raise(
            &self.shares().response_bytes,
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
        self.shares().response_bytes.held() + bytes <= ENCODED_BYTES_MAX
            && self.reserve_response(bytes).is_ok()
    }

    /// Whether a stream may produce its next message. One that has the memory for it must: it frees that only then.
    pub(crate) fn may_produce(&self) -> bool {
        self.shares().response_bytes.has_room()
            || self.held().is_producing
            || self.kind == CallKind::KeepAlive && self.held().chunks == 0
    }

    /// When a write is no longer begun. It would probably time out, and its client would not know the result.
    pub(crate) fn start_deadline(&self) -> Instant {
        self.deadline()
            .min(self.arrived + self.connection.limits.request_timeout * 7 / 8)
    }

    /// Whether the write window has room now for a write of this cost in bytes. The call keeps that room.
    pub(crate) fn try_write_turn(&self, cost: usize) -> bool {
        let (turn, cost) = (&mut self.held().write_turn, window_part(cost));
        // A cost that has grown a little is no reason to queue again.
        if turn
            .as_ref()
            .is_none_or(|it| 2 * it.num_permits() < cost as usize)
        {
            *turn = None;
            *turn = Arc::clone(&self.connection.write_window)
                .try_acquire_many_owned(cost)
                .ok();
        }
        turn.is_some()
    }

    /// Waits for that room, after [`Call::try_write_turn`] has found none.
    pub(crate) async fn wait_for_write_turn(&self, cost: usize) {
        let _wait = Wait::begin("write_turn");
        let turn = self.connection.wait_for_write_turn(window_part(cost)).await;
        self.held().write_turn = Some(turn);
    }

    /// Waits until earlier long reads of this connection and class are sent.
    pub(crate) async fn wait_for_read_turn(&self, class: usize) {
        self.end_read_turn();
        let reads = Arc::clone(&self.connection.long_reads[class]);
        let turn = reads.acquire_owned().await.expect("it is never closed");
        self.held().read_turn = Some(turn);
    }

    /// Lets the next long read go on before this call ends.
    pub(crate) fn end_read_turn(&self) {
        self.held().read_turn = None;
    }

    fn shares(&self) -> &Resources<Share> {
        self.connection.shares(self.pool())
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let shares = self.connection.shares(self.pool());
        let held = self.held.get_mut().unwrap_or_else(PoisonError::into_inner);
        count(shares, self.kind).release(1 + held.extra_streams);
        shares.request_bytes.release(held.request_bytes);
        shares.response_bytes.release(held.response_bytes);
    }
}

/// Counts a chunk of a response until it is written, or never will be.
pub(crate) struct Unsent {
    call: Arc<Call>,
    /// Its memory beyond what the call has reserved.
    bytes: usize,
    /// For a unary call, the period in which it last made progress.
    period: Option<usize>,
    is_reservation: bool,
}

impl Unsent {
    /// A chunk that takes so many bytes of memory.
    pub(crate) fn new(call: Arc<Call>, bytes: usize) -> Self {
        let (connection, mut held) = (&call.connection, call.held());
        let bytes = bytes
            .min(call.response_bytes_max())
            .saturating_sub(held.response_bytes);
        let (bytes, period) = match call.kind {
            CallKind::Unary => (
                bytes.saturating_sub(FREE_BYTES),
                Some(connection.enter_period()),
            ),
            _ => (bytes + CHUNK_OVERHEAD_BYTES, None),
        };
        if bytes > 0 {
            call.shares().response_bytes.add(bytes);
        }
        held.chunks += 1;
        drop(held);
        Self {
            call,
            bytes,
            period,
            is_reservation: false,
        }
    }

    /// A chunk of a stream that has yet to be made. Others have several request timeouts to read theirs.
    pub(crate) async fn wait_for_room(call: &Arc<Call>, bytes: usize) -> Result<Self, Overloaded> {
        let (connection, bytes) = (&call.connection, bytes.min(call.response_bytes_max()));
        let deadline = Instant::now() + connection.limits.request_timeout * ROOM_TIMEOUTS;
        while !call.shares().response_bytes.try_take(bytes) {
            if Instant::now() >= deadline {
                call.shares().response_bytes.take(bytes)?;
                break;
            }
            tokio::time::sleep(ROOM_PAUSE).await;
        }
        let mut held = call.held();
        held.chunks += 1;
        held.is_producing = true;
        Ok(Self {
            call: Arc::clone(call),
            bytes,
            period: None,
            is_reservation: true,
        })
    }

    /// Some of its bytes were written.
    pub(crate) fn advanced(&mut self) {
        let connection = &self.call.connection;
        connection.written.fetch_add(1, Relaxed);
        if let Some(period) = &mut self.period {
            connection.leave_period(std::mem::replace(period, connection.enter_period()));
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(period) = self.period {
            self.call.connection.leave_period(period);
        }
        let mut held = self.call.held();
        held.chunks -= 1;
        held.is_producing &= !self.is_reservation;
        self.call.shares().response_bytes.release(self.bytes);
    }
}

fn window_part(cost: usize) -> u32 {
    u32::try_from(cost.max(FREE_BYTES)).map_or(WRITE_WINDOW_BYTES, |it| it.min(WRITE_WINDOW_BYTES))
}

/// Long calls are counted apart, so that watches and waiting locks take no places from puts and gets.
fn count(shares: &Resources<Share>, kind: CallKind) -> &Share {
    match kind {
        CallKind::Unary => &shares.calls,
        CallKind::LongLived | CallKind::Watch | CallKind::KeepAlive => &shares.streams,
    }
}

/// Raises what a call holds to this amount.
fn raise(share: &Share, held: &mut usize, amount: usize) -> Result<(), Overloaded> {
    let more = amount.saturating_sub(*held);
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
        ConnectionLoad::new(
            &Budgets::new(LoadLimits {
                calls: 8,
                streams: 200,
                request_bytes: 1 << 20,
                response_bytes: 1 << 20,
                request_timeout: Duration::from_millis(5),
            }),
            None,
        )
    }

    pub(super) fn unary(connection: &Arc<ConnectionLoad>) -> Arc<Call> {
        Call::admit(connection, Pool::Users, CallKind::Unary, 0, None).expect("room")
    }

    #[test]
    fn a_call_releases_all_that_it_holds_also_if_it_is_rejected() {
        let connection = connection();
        assert!(Call::admit(&connection, Pool::Users, CallKind::Unary, 600_000, None).is_err());
        let (first, second) = (unary(&connection), unary(&connection));
        assert_eq!(first.reserve_request(400_000), Ok(()));
        assert_eq!(second.reserve_request(400_000), Err(Overloaded));
        assert_eq!(first.reserve_response(usize::MAX), Ok(()));
        drop(Unsent::new(Arc::clone(&second), 100_000));
        drop((first, second));
        assert_eq!(held(&connection, Pool::Users), [0; 3]);
    }

    fn held(connection: &ConnectionLoad, pool: Pool) -> [usize; 3] {
        let shares = connection.shares(pool);
        [&shares.calls, &shares.request_bytes, &shares.response_bytes].map(Share::held)
    }

    #[test]
    fn a_call_moves_to_other_budgets_with_all_that_it_holds_or_not_at_all() {
        let connection = connection();
        let both = || [Pool::Users, Pool::Anonymous].map(|pool| held(&connection, pool));
        let [first, second] = [(); 2].map(|()| unary(&connection));
        assert_eq!(first.reserve_request(FREE_BYTES + 400_000), Ok(()));
        assert_eq!(first.move_to(Pool::Anonymous, None), Ok(()));
        assert_eq!(second.reserve_request(FREE_BYTES + 300_000), Ok(()));
        assert_eq!(second.move_to(Pool::Anonymous, None), Err(Overloaded));
        assert_eq!(both(), [[1, 300_000, 0], [1, 400_000, 0]]);
        drop((first, second));
        assert_eq!(both(), [[0; 3]; 2]);
    }

    #[tokio::test]
    async fn a_chunk_waits_for_its_memory_but_not_forever() {
        let call = Call::admit(&connection(), Pool::Users, CallKind::Watch, 0, None).expect("room");
        let largest = || Unsent::wait_for_room(&call, usize::MAX);
        let held = [largest().await, largest().await].map(|it| it.expect("half of the budget"));
        assert!(largest().await.is_err());
        let mut waiting = pin!(largest());
        assert!(poll!(&mut waiting).is_pending());
        drop(held);
        assert!(waiting.await.is_ok());
        assert_eq!(call.shares().response_bytes.held(), 0);
    }

    #[tokio::test]
    async fn a_stream_is_not_held_back_while_it_has_memory_for_its_next_chunk() {
        let call = Call::admit(&connection(), Pool::Users, CallKind::Watch, 0, None).expect("room");
        let reservation = Unsent::wait_for_room(&call, usize::MAX).await;
        let _unread = [(); 3].map(|()| Unsent::new(Arc::clone(&call), usize::MAX));
        assert!(call.may_produce());
        drop(reservation);
        assert!(!call.may_produce());
    }

    #[test]
    fn a_write_whose_cost_has_grown_much_queues_again() {
        let connection = connection();
        let (first, second) = (unary(&connection), unary(&connection));
        assert!(first.try_write_turn(1) && second.try_write_turn(1));
        assert!(!first.try_write_turn(usize::MAX));
        drop(second);
        assert!(first.try_write_turn(usize::MAX));
        assert!(!unary(&connection).try_write_turn(1));
    }

    #[test]
    fn watches_take_nothing_from_puts_and_do_not_stop_keep_alives() {
        let connection = connection();
        let [watch, keep_alive] = [CallKind::Watch, CallKind::KeepAlive]
            .map(|kind| Call::admit(&connection, Pool::Users, kind, 0, None).expect("room"));
        assert_eq!(watch.reserve_request(1 << 20), Ok(()));
        assert_eq!(
            (
                watch.shares().streams.held(),
                watch.shares().request_bytes.held()
            ),
            (66, 0)
        );
        let _unread = [(); 3].map(|()| Unsent::new(Arc::clone(&watch), 200_000));
        assert!(!watch.may_produce() && keep_alive.may_produce());
        let _unread = Unsent::new(Arc::clone(&keep_alive), 1);
        assert!(!keep_alive.may_produce());
    }

    #[tokio::test]
    async fn a_connection_stalls_only_while_a_unary_response_makes_no_progress() {
        let connection = connection();
        let mut stalled = pin!(connection.stalled());
        let stream = Call::admit(&connection, Pool::Users, CallKind::Watch, 0, None).expect("room");
        let _paused = Unsent::new(stream, 1);
        assert!(
            timeout(Duration::from_millis(100), &mut stalled)
                .await
                .is_err()
        );
        let mut response = Unsent::new(unary(&connection), 1);
        for _ in 0..10 {
            response.advanced();
            tokio::time::sleep(Duration::from_millis(7)).await;
            assert!(poll!(&mut stalled).is_pending());
        }
        assert!(timeout(Duration::from_secs(20), stalled).await.is_ok());
    }
}
