//! What one connection holds, and where its calls wait for their turn.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::budget::{Budgets, LoadLimits, Overloaded, Pool, Resources, Share};
use super::login_queue::LoginSource;
use super::time_slice::TimeSlice;
use super::write_queue::WriteQueue;
use crate::logging::rate_limit::LogRateLimit;
use crate::transport::shutdown::GracefulShutdown;

/// The cost of the writes of one connection that are proposed or wait to be sent, in bytes. Others wait for their turn.
/// So the log never has a long queue from one connection, and nothing is executed for a client that does not read.
pub(super) const WRITE_WINDOW_BYTES: u32 = 1 << 20;

/// The most work of the reads in each class, in looks at keys. A read waits only for reads of its own class.
pub(crate) const READ_CLASSES: [u64; 4] = [1 << 15, 1 << 18, 1 << 21, u64::MAX];

/// A connection is closed if it reads nothing of a response in so many periods of a request timeout.
const STALL_PERIODS: usize = 5;

/// The reads of one class that run at a time. More would only take the processors from each other.
pub(crate) fn parallel_reads() -> usize {
    static PROCESSORS: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    (*PROCESSORS / 2).max(2)
}

/// One connection's part of the budgets.
pub(crate) struct ConnectionLoad {
    /// Of its client. `None` for a unix socket.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) shutdown: GracefulShutdown,
    /// Whether its client asks for a drain or a rebalance, and so has to stay.
    pub(crate) is_operator: AtomicBool,
    pub(crate) time_slice: TimeSlice,
    pub(crate) login_source: LoginSource,
    pub(super) limits: LoadLimits,
    /// In the order of [`Pool`].
    shares: [Resources<Share>; 2],
    pub(super) write_window: Arc<Semaphore>,
    write_queue: Mutex<WriteQueue>,
    /// Long reads of each class that run or wait to be sent.
    pub(super) long_reads: [Arc<Semaphore>; READ_CLASSES.len()],
    /// The present one of the periods that [`ConnectionLoad::stalled`] goes through.
    period: AtomicUsize,
    /// The number of unsent responses to unary calls, by the period of their last progress.
    unsent: [AtomicUsize; STALL_PERIODS],
    /// Pieces of any response since [`ConnectionLoad::take_written`].
    pub(super) written: AtomicU32,
}

impl ConnectionLoad {
    pub(crate) fn new(budgets: &Budgets, address: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            address,
            shutdown: GracefulShutdown::default(),
            is_operator: AtomicBool::new(false),
            time_slice: TimeSlice::default(),
            login_source: LoginSource::new(address),
            limits: budgets.limits,
            shares: budgets.pools.each_ref().map(Resources::shares),
            write_window: Arc::new(Semaphore::new(WRITE_WINDOW_BYTES as usize)),
            write_queue: Mutex::default(),
            long_reads: READ_CLASSES.map(|_| Arc::new(Semaphore::new(parallel_reads()))),
            unsent: Default::default(),
            period: AtomicUsize::new(0),
            written: AtomicU32::new(0),
        })
    }

    pub(super) fn shares(&self, pool: Pool) -> &Resources<Share> {
        &self.shares[pool as usize]
    }

    /// Rejects a write whose headers have just arrived, if it would wait too long for its turn.
    pub(crate) fn admit_write(&self) -> Result<(), Overloaded> {
        static LOG_LIMIT: LazyLock<Mutex<LogRateLimit>> = LazyLock::new(Mutex::default);
        if !self.write_queue().is_full() {
            return Ok(());
        }
        if let Ok(mut limit) = LOG_LIMIT.try_lock()
            && limit.allows("writes", Instant::now())
        {
            tracing::warn!(
                "rejecting writes of a connection that sends them faster than they are committed; slow that client down"
            );
        }
        Err(Overloaded)
    }

    /// Waits for so much room in the write window.
    pub(super) async fn wait_for_write_turn(&self, cost: u32) -> OwnedSemaphorePermit {
        struct Waiting<'a>(&'a ConnectionLoad);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.write_queue().leave();
            }
        }
        self.write_queue().enter();
        let _waiting = Waiting(self);
        let turn = Arc::clone(&self.write_window).acquire_many_owned(cost);
        let turn = turn.await.expect("it is never closed");
        self.write_queue().count_turn(Instant::now());
        turn
    }

    fn write_queue(&self) -> MutexGuard<'_, WriteQueue> {
        let queue = self.write_queue.lock();
        queue.unwrap_or_else(PoisonError::into_inner)
    }

    /// How many pieces of responses were written since the last call.
    pub(crate) fn take_written(&self) -> u32 {
        self.written.swap(0, Relaxed)
    }

    /// Returns when the client has stopped reading a response to a unary call. It would keep its part of the budgets,
    /// and records that were compacted, for as long as the connection lives. Streams may pause without a limit.
    pub(crate) async fn stalled(&self) {
        loop {
            tokio::time::sleep(self.limits.request_timeout).await;
            let oldest = (self.period.load(Relaxed) + 1) % STALL_PERIODS;
            if self.unsent[oldest].load(Relaxed) > 0 {
                return;
            }
            self.period.store(oldest, Relaxed);
        }
    }

    pub(super) fn enter_period(&self) -> usize {
        let period = self.period.load(Relaxed);
        self.unsent[period].fetch_add(1, Relaxed);
        period
    }

    pub(super) fn leave_period(&self, period: usize) {
        self.unsent[period].fetch_sub(1, Relaxed);
    }
}
