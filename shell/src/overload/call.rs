//! Tracks the budgets, permits and deadlines of one client call.
//!
//! They are released when the last reference to the call is dropped. The handler holds one, and so do the unsent bytes
//! of the response and any request that the member has not answered yet. So a client cannot free resources early by
//! cancelling.

mod timeouts;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metastore_core::api::error::AuthError;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::budget::{Overloaded, Pool, Resources, Share};
use super::connection::ConnectionLoad;
use crate::metrics::{Rpc, Wait};

/// This many bytes of a request, and of a response, are not charged to the memory budgets. The limit on the number of
/// calls bounds them.
pub(crate) const FREE_BYTES: usize = 4 << 10;

/// About the memory of an open stream, in bytes. A long call counts as one more stream for so many bytes of its request.
/// It may keep them forever, so they must not come out of the budget that puts need.
const STREAM_BYTES: usize = 16 << 10;

/// The memory of a queued chunk beside its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 512;

/// Encoded responses that may wait for a connection, in bytes. Others are encoded while they are sent.
const ENCODED_BYTES_MAX: usize = 1 << 20;

/// A shorter message of a stream is charged only when it has been encoded.
const UNRESERVED_MESSAGE_BYTES: usize = 128 << 10;

/// A stream that waits for memory looks again after this pause, for so many request timeouts.
const CAPACITY_PAUSE: Duration = Duration::from_millis(20);
const CAPACITY_TIMEOUTS: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// One request and one response.
    Unary,
    /// One request, after which the call lasts for as long as its client, or the owner of a lock, likes.
    LongLived,
    /// Any number of requests and responses.
    Watch,
    /// Like `Watch`, but exempt from the backpressure on its connection's streams, because leases would expire
    /// otherwise.
    KeepAlive,
}

impl CallKind {
    pub(crate) fn has_request_stream(self) -> bool {
        matches!(self, Self::Watch | Self::KeepAlive)
    }
}

/// A call that is charged to the budgets of its connection.
pub(crate) struct Call {
    pub(crate) kind: CallKind,
    pub(crate) connection: Arc<ConnectionLoad>,
    /// The gRPC metrics of the call. Plain HTTP other than the gateway has none.
    pub(crate) rpc: OnceLock<Rpc>,
    /// Whether the response is gone through twice, because the JSON gateway has to announce its length.
    pub(crate) needs_outline: AtomicBool,
    /// Whether its client tries another endpoint if it is told so in the right way.
    may_be_passed_on: AtomicBool,
    /// Whether it is a watch whose client logs in before it does so.
    has_token: AtomicBool,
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
    write_permit: Option<OwnedSemaphorePermit>,
    /// When the write began, if the members are far apart.
    write_began: Option<Instant>,
    read_permit: Option<OwnedSemaphorePermit>,
    oversize_permit: Option<OwnedSemaphorePermit>,
    denial: Option<AuthError>,
}

impl Call {
    /// Charges a call whose headers have just arrived. `timeout` is the client's `grpc-timeout`.
    pub(crate) fn new(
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
            needs_outline: AtomicBool::new(false),
            may_be_passed_on: AtomicBool::new(false),
            has_token: AtomicBool::new(false),
            arrived: Instant::now(),
            timeout,
            metadata_bytes,
            is_anonymous: AtomicBool::new(pool == Pool::Anonymous),
            held: Mutex::default(),
        };
        call.reserve_request(0)?;
        Ok(Arc::new(call))
    }

    /// Records that the client tries another endpoint if this member passes the call on.
    pub(crate) fn allow_passing_on(&self, has_token: bool) {
        self.has_token.store(has_token, Relaxed);
        self.may_be_passed_on.store(true, Relaxed);
    }

    pub(crate) fn may_be_passed_on(&self) -> bool {
        self.may_be_passed_on.load(Relaxed)
    }

    /// Resolves when this stream has to end, so that its client resumes it elsewhere.
    pub(crate) fn moving(&self) -> impl Future<Output = ()> + Send + use<> {
        self.connection.shutdown.moving(match self.kind {
            _ if !self.may_be_passed_on() => |_| false,
            CallKind::Unary | CallKind::LongLived => |_| false,
            CallKind::KeepAlive => |passed| passed.renewals,
            CallKind::Watch if self.has_token.load(Relaxed) => |passed| passed.watches_with_tokens,
            CallKind::Watch => |_| true,
        })
    }

    /// The pool that the call is charged to now.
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
        let mut held = self.held.lock();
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
        self.held.lock().denial
    }

    /// Reserves memory for a request message. A stream is charged for its largest message, because its buffer never
    /// shrinks.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Result<(), Overloaded> {
        let (bytes, held) = (self.metadata_bytes + bytes, &mut *self.held.lock());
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
        let mut held = self.held.lock();
        let surplus = held
            .request_bytes
            .saturating_sub(self.metadata_bytes + bytes);
        held.request_bytes -= surplus;
        self.shares().request_bytes.release(surplus);
        Ok(())
    }

    /// Reserves memory for the response. A larger one is charged only [`Call::response_bytes_max`], because it could
    /// never be sent otherwise.
    pub(crate) fn reserve_response(&self, bytes: usize) -> Result<(), Overloaded> {
        let bytes = bytes
            .min(self.response_bytes_max())
            .saturating_sub(FREE_BYTES);
        raise(
            &self.shares().response_bytes,
            &mut self.held.lock().response_bytes,
            bytes,
        )
    }

    /// The most that one response reserves, in bytes.
    pub(crate) fn response_bytes_max(&self) -> usize {
        self.connection.shares(Pool::Users).response_bytes.total() / 4
    }

    /// Reserves memory to encode the response at once, unless too many encoded ones wait already.
    pub(crate) fn reserve_encoding(&self, bytes: usize) -> bool {
        self.shares().response_bytes.held() + bytes <= ENCODED_BYTES_MAX
            && self.reserve_response(bytes).is_ok()
    }

    /// Whether a stream may produce its next message. A stream that has reserved the memory for it always may, because
    /// it frees that memory only by doing so.
    pub(crate) fn may_produce(&self) -> bool {
        self.shares().response_bytes.has_capacity()
            || self.held.lock().is_producing
            || self.kind == CallKind::KeepAlive && self.held.lock().chunks == 0
    }

    /// Takes a write permit for `cost` bytes if one is available now, and returns whether the call holds one.
    pub(crate) fn try_write_permit(&self, cost: usize) -> bool {
        let (mut held, cost) = (self.held.lock(), self.write_permits(cost));
        held.write_began = self.connection.write_window.is_distant().then(Instant::now);
        let permit = &mut held.write_permit;
        // A cost that has grown a little is no reason to queue again.
        if permit
            .as_ref()
            .is_none_or(|it| 2 * it.num_permits() < cost as usize)
        {
            *permit = None;
            *permit = Arc::clone(&self.connection.write_permits)
                .try_acquire_many_owned(cost)
                .ok();
        }
        // The window may have grown during the wait.
        if let Some(permit) = permit
            && permit.num_permits() > cost as usize
        {
            drop(permit.split(permit.num_permits() - cost as usize));
        }
        permit.is_some()
    }

    /// Waits for a write permit, after [`Call::try_write_permit`] has failed.
    pub(crate) async fn wait_for_write_permit(&self, cost: usize) {
        let _wait = Wait::begin(Wait::WRITE_PERMIT, self.rpc.get());
        let permit = self
            .connection
            .wait_for_write_permit(self.write_permits(cost))
            .await;
        self.held.lock().write_permit = Some(permit);
    }

    /// Waits for a permit to run an expensive read of this class. The call holds it until its response is sent.
    pub(crate) async fn wait_for_read_permit(&self, class: usize) {
        self.release_read_permit();
        let reads = Arc::clone(&self.connection.read_permits[class]);
        let permit = reads.acquire_owned().await.expect("it is never closed");
        self.held.lock().read_permit = Some(permit);
    }

    /// Waits for the turn of a call whose response takes more memory than it can reserve. Unlike that of a range, such a
    /// response is made at once, so the server holds only one at a time.
    pub(crate) async fn wait_for_oversize_permit(&self) {
        if self.held.lock().oversize_permit.is_none() {
            let permit = Arc::clone(&self.connection.oversize_permit)
                .acquire_owned()
                .await;
            self.held.lock().oversize_permit = Some(permit.expect("it is never closed"));
        }
    }

    /// Releases the read permit before the call ends, so that the next expensive read can start.
    pub(crate) fn release_read_permit(&self) {
        self.held.lock().read_permit = None;
    }

    fn write_permits(&self, cost: usize) -> u32 {
        self.connection.write_window.permits(cost.max(FREE_BYTES))
    }

    fn shares(&self) -> &Resources<Share> {
        self.connection.shares(self.pool())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let shares = self.connection.shares(self.pool());
        let held = self.held.get_mut();
        if let (Some(began), Some(permit)) = (held.write_began, &held.write_permit) {
            self.connection.end_write(permit, began.elapsed());
        }
        count(shares, self.kind).release(1 + held.extra_streams);
        shares.request_bytes.release(held.request_bytes);
        shares.response_bytes.release(held.response_bytes);
    }
}

/// Charges a chunk of a response to its call until the chunk is written or dropped.
pub(crate) struct Unsent {
    call: Arc<Call>,
    /// Its memory beyond what the call has reserved.
    bytes: usize,
    /// The period in which it last made progress. `None` for a reservation.
    period: Option<usize>,
}

impl Unsent {
    /// Charges a chunk that takes `bytes` bytes of memory.
    pub(crate) fn new(call: Arc<Call>, bytes: usize) -> Self {
        let (connection, mut held) = (&call.connection, call.held.lock());
        let bytes = bytes
            .min(call.response_bytes_max())
            .saturating_sub(held.response_bytes);
        let bytes = match call.kind {
            CallKind::Unary => bytes.saturating_sub(FREE_BYTES),
            _ => bytes + CHUNK_OVERHEAD_BYTES,
        };
        let period = Some(connection.enter_period(call.kind));
        if bytes > 0 {
            call.shares().response_bytes.add(bytes);
        }
        held.chunks += 1;
        drop(held);
        Self {
            call,
            bytes,
            period,
        }
    }

    /// Reserves memory for a chunk of a stream before it is built. It waits for several request timeouts, in which
    /// other clients can read their responses.
    pub(crate) async fn wait_for_capacity(
        call: &Arc<Call>,
        bytes: usize,
    ) -> Result<Self, Overloaded> {
        let deadline = Instant::now() + call.connection.request_timeout * CAPACITY_TIMEOUTS;
        loop {
            if let Some(reservation) = Self::try_reserve(call, bytes) {
                return Ok(reservation);
            }
            if Instant::now() >= deadline {
                call.shares().response_bytes.log_rejection();
                return Err(Overloaded);
            }
            tokio::time::sleep(CAPACITY_PAUSE).await;
        }
    }

    /// Like [`Unsent::wait_for_capacity`], but does not wait.
    pub(crate) fn try_reserve(call: &Arc<Call>, bytes: usize) -> Option<Self> {
        let bytes = bytes.min(call.response_bytes_max());
        if !call.shares().response_bytes.try_take(bytes) {
            return None;
        }
        let mut held = call.held.lock();
        held.chunks += 1;
        held.is_producing = true;
        Some(Self {
            call: Arc::clone(call),
            bytes,
            period: None,
        })
    }

    /// Like [`Unsent::wait_for_capacity`], for a message that is loaded at once. A short one needs no reservation.
    pub(crate) async fn for_message(
        call: &Arc<Call>,
        bytes: usize,
    ) -> Result<Option<Self>, Overloaded> {
        match bytes <= UNRESERVED_MESSAGE_BYTES {
            true => Ok(None),
            false => Self::wait_for_capacity(call, bytes).await.map(Some),
        }
    }

    /// Records that some of the chunk's bytes were written.
    pub(crate) fn advanced(&mut self) {
        let (connection, kind) = (&self.call.connection, self.call.kind);
        connection.written.fetch_add(1, Relaxed);
        if let Some(period) = &mut self.period {
            connection.leave_period(
                kind,
                std::mem::replace(period, connection.enter_period(kind)),
            );
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if let Some(period) = self.period {
            self.call.connection.leave_period(self.call.kind, period);
        }
        let mut held = self.call.held.lock();
        held.chunks -= 1;
        held.is_producing &= self.period.is_some();
        self.call.shares().response_bytes.release(self.bytes);
    }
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
mod tests;
