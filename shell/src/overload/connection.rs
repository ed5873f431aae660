//! Tracks one connection's shares of the budgets, and the permits that its calls wait for.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::budget::{Budgets, Overloaded, Pool, Resources, Share};
use super::call::CallKind;
use super::call_rate::CallRate;
use super::login_queue::LoginSource;
use super::time_slice::TimeSlice;
use super::write_queue::WriteQueue;
use super::write_window::{PERMITS, WriteWindow};
use crate::logging::rate_limit::LogRateLimit;
use crate::transport::shutdown::GracefulShutdown;

/// The work limit of each class of expensive reads, in key reads. A read waits only for reads of its own class.
pub(crate) const READ_CLASSES: [u64; 4] = [1 << 15, 1 << 18, 1 << 21, u64::MAX];

/// A connection is closed if it reads nothing of a response in so many periods of a request timeout.
const STALL_PERIODS: usize = 5;

/// The number of reads of one class that run at a time. More would only compete for the CPUs.
pub(crate) fn parallel_reads() -> usize {
    static PROCESSORS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    (*PROCESSORS / 2).max(2)
}

/// One connection's part of the budgets.
pub(crate) struct ConnectionLoad {
    /// The client's address, or `None` for a unix socket.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) shutdown: GracefulShutdown,
    pub(crate) call_rate: CallRate,
    /// Whether the client has asked for a drain or a rebalance, which must then not close this connection.
    pub(crate) is_operator: AtomicBool,
    pub(crate) time_slice: TimeSlice,
    pub(crate) login_source: LoginSource,
    pub(super) request_timeout: Duration,
    /// In the order of [`Pool`].
    shares: [Resources<Share>; 2],
    pub(super) write_permits: Arc<Semaphore>,
    pub(super) oversize_permit: Arc<Semaphore>,
    pub(super) write_window: WriteWindow,
    write_queue: Mutex<WriteQueue>,
    /// The read permits of each class. A read holds one while it runs and until its response is sent.
    pub(super) read_permits: [Arc<Semaphore>; READ_CLASSES.len()],
    /// The present one of the periods that [`ConnectionLoad::stalled`] goes through.
    period: AtomicUsize,
    /// The number of unsent chunks of unary calls, and of streams, by the period of their last progress.
    unsent: [[AtomicUsize; STALL_PERIODS]; 2],
    /// The number of response pieces written since [`ConnectionLoad::take_written`].
    pub(super) written: AtomicU32,
}

impl ConnectionLoad {
    pub(crate) fn new(budgets: &Budgets, address: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            address,
            shutdown: GracefulShutdown::default(),
            call_rate: CallRate::new(),
            is_operator: AtomicBool::new(false),
            time_slice: TimeSlice::default(),
            login_source: LoginSource::new(address),
            request_timeout: budgets.request_timeout,
            shares: budgets.pools.each_ref().map(Resources::shares),
            write_permits: Arc::new(Semaphore::new(PERMITS as usize)),
            oversize_permit: Arc::clone(&budgets.oversize_permit),
            write_window: WriteWindow::new(budgets.distance.clone()),
            write_queue: Mutex::default(),
            read_permits: READ_CLASSES.map(|_| Arc::new(Semaphore::new(parallel_reads()))),
            unsent: Default::default(),
            period: AtomicUsize::new(0),
            written: AtomicU32::new(0),
        })
    }

    pub(super) fn shares(&self, pool: Pool) -> &Resources<Share> {
        &self.shares[pool as usize]
    }

    /// Rejects a write whose headers have just arrived, if it would wait too long for a permit.
    pub(crate) fn admit_write(&self) -> Result<(), Overloaded> {
        static LOG_LIMIT: LazyLock<Mutex<LogRateLimit>> = LazyLock::new(Mutex::default);
        if !self.write_queue.lock().is_full() {
            return Ok(());
        }
        if let Some(mut limit) = LOG_LIMIT.try_lock()
            && limit.allows("writes", Instant::now())
        {
            tracing::warn!(
                "rejecting writes of a connection that sends them faster than they are committed; slow that client down"
            );
        }
        Err(Overloaded)
    }

    /// Records that a write between distant members has held its permit for `latency`.
    pub(super) fn end_write(&self, permit: &OwnedSemaphorePermit, latency: Duration) {
        if self.write_window.release(
            permit.num_permits(),
            self.write_permits.available_permits(),
            latency,
        ) {
            self.write_queue.lock().forget_rate();
        }
    }

    /// Waits for `cost` write permits.
    pub(super) async fn wait_for_write_permit(&self, cost: u32) -> OwnedSemaphorePermit {
        struct Waiting<'a>(&'a ConnectionLoad);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.write_queue.lock().leave();
            }
        }
        self.write_queue.lock().enter();
        let _waiting = Waiting(self);
        let permit = Arc::clone(&self.write_permits).acquire_many_owned(cost);
        let permit = permit.await.expect("it is never closed");
        self.write_queue.lock().count_permit(Instant::now());
        permit
    }

    /// Returns when no unary call is in flight, or after the request timeout.
    pub(crate) async fn calls_ended(&self) {
        let deadline = Instant::now() + self.request_timeout;
        while self.shares.iter().any(|it| it.calls.held() > 0) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// How many pieces of responses were written since the last call.
    pub(crate) fn take_written(&self) -> u32 {
        self.written.swap(0, Relaxed)
    }

    /// Returns when the client has stopped reading the response to a unary call. Such a response would hold its budget,
    /// and keep compacted records in memory, for as long as the connection lives.
    ///
    /// Streams may pause without a limit, unless they hold memory that other connections are refused.
    pub(crate) async fn stalled(&self) {
        let [unary, streams] = &self.unsent;
        loop {
            let before = self
                .shares
                .each_ref()
                .map(|it| it.response_bytes.shortages());
            tokio::time::sleep(self.request_timeout).await;
            let period = self.period.load(Relaxed);
            let oldest = (period + 1) % STALL_PERIODS;
            let is_paused =
                (0..STALL_PERIODS).any(|it| it != period && streams[it].load(Relaxed) > 0);
            let mut shares = self.shares.iter().map(|it| &it.response_bytes).zip(before);
            let starves_others =
                shares.any(|(it, before)| !it.holds_little() && it.shortages() != before);
            if unary[oldest].load(Relaxed) > 0 || is_paused && starves_others {
                return;
            }
            self.period.store(oldest, Relaxed);
        }
    }

    pub(super) fn enter_period(&self, kind: CallKind) -> usize {
        let period = self.period.load(Relaxed);
        self.unsent[usize::from(kind != CallKind::Unary)][period].fetch_add(1, Relaxed);
        period
    }

    pub(super) fn leave_period(&self, kind: CallKind, period: usize) {
        self.unsent[usize::from(kind != CallKind::Unary)][period].fetch_sub(1, Relaxed);
    }
}
