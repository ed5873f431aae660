//! Divides a resource, such as memory for requests, among all connections.
//!
//! A connection may hold as much as remains free. This is the dynamic threshold of switches with a shared buffer
//! (Choudhury and Hahne, 1998). One greedy connection gets half of the budget, and several get less each.
//!
//! Greedy connections that arrive one after the other would halve the remainder until nothing is left. So the last
//! quarter is reserved for connections that hold little.
//!
//! Enough connections can still exhaust a budget. So calls without credentials have small budgets of their own and take
//! nothing from users. Logins and probes are among those calls, so each connection is guaranteed a minimum there, which
//! costs about as much memory as the connection itself.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::write_window::Distance;
use crate::logging::rate_limit::LogRateLimit;
use crate::sync::atomic::AtomicUsize;
use crate::sync::atomic::Ordering::Relaxed;

#[cfg(test)]
mod interleavings;

/// The limits of all connections together.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadLimits {
    pub(crate) calls: usize,
    pub(crate) streams: usize,
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
    /// How long a call may take from its first header.
    pub(crate) request_timeout: Duration,
}

/// The budgets of a server. Clones refer to the same budgets.
#[derive(Clone)]
pub(crate) struct Budgets {
    /// How far apart the members are.
    pub(super) distance: Distance,
    /// How long a call may take from its first header.
    pub(super) request_timeout: Duration,
    /// The budgets of each pool, indexed by [`Pool`].
    pub(super) pools: [Resources<Arc<Budget>>; 2],
    /// See [`Call::wait_for_oversize_permit`](super::Call::wait_for_oversize_permit).
    pub(super) oversize_permit: Arc<Semaphore>,
}

/// The set of budgets that a call counts against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pool {
    /// The budgets that the flags set. While auth is disabled, they serve everybody.
    Users,
    /// The small budgets for calls that have not shown valid credentials.
    Anonymous,
}

/// One value for each resource that calls use.
#[derive(Clone)]
pub(super) struct Resources<T> {
    pub(super) calls: T,
    pub(super) streams: T,
    pub(super) request_bytes: T,
    pub(super) response_bytes: T,
}

/// The calls, and also the streams, that all anonymous callers may have together.
const ANONYMOUS_CALLS_MAX: usize = 1024;
/// Their memory for requests, and also for responses.
const ANONYMOUS_BYTES_MAX: usize = 16 << 20;
/// What each connection may hold although those are used up. The bytes are enough for a response of `/metrics`.
const GUARANTEED_CALLS: usize = 4;
const GUARANTEED_BYTES: usize = 256 << 10;

/// The connection has used up its share of a budget. The call has had no effect.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overloaded;

pub(super) struct Budget {
    /// The flag that sets the total. `None` for a budget of [`Pool::Anonymous`].
    flag: Option<&'static str>,
    total: AtomicUsize,
    /// A connection may always hold this much, also beyond the total.
    guaranteed: usize,
    used: AtomicUsize,
    /// How often a connection that held little did not get more.
    shortages: AtomicUsize,
    log_limit: Mutex<LogRateLimit>,
}

/// What one connection holds of a budget.
pub(super) struct Share {
    budget: Arc<Budget>,
    held: AtomicUsize,
}

impl Budgets {
    pub(crate) fn new(limits: LoadLimits) -> Self {
        let users = Resources {
            calls: Budget::new("--max-inflight-calls", limits.calls),
            streams: Budget::new("--max-open-streams", limits.streams),
            request_bytes: Budget::new("--max-inflight-request-bytes", limits.request_bytes),
            response_bytes: Budget::new("--max-inflight-response-bytes", limits.response_bytes),
        };
        let calls = |limit| Budget::anonymous(ANONYMOUS_CALLS_MAX.min(limit), GUARANTEED_CALLS);
        let bytes = |limit| Budget::anonymous(ANONYMOUS_BYTES_MAX.min(limit), GUARANTEED_BYTES);
        let anonymous = Resources {
            calls: calls(limits.calls),
            streams: calls(limits.streams),
            request_bytes: bytes(limits.request_bytes),
            response_bytes: bytes(limits.response_bytes),
        };
        Self {
            distance: Distance::default(),
            request_timeout: limits.request_timeout,
            pools: [users, anonymous],
            oversize_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// Changes the totals for users. Calls keep what they hold.
    pub(crate) fn resize(&self, limits: LoadLimits) {
        let users = &self.pools[Pool::Users as usize];
        users.calls.total.store(limits.calls, Relaxed);
        users.streams.total.store(limits.streams, Relaxed);
        users
            .request_bytes
            .total
            .store(limits.request_bytes, Relaxed);
        users
            .response_bytes
            .total
            .store(limits.response_bytes, Relaxed);
    }

    /// The present total for the responses of users, in bytes.
    pub(crate) fn response_bytes(&self) -> usize {
        self.pools[Pool::Users as usize]
            .response_bytes
            .total
            .load(Relaxed)
    }

    pub(crate) fn at_distance(self, distance: Distance) -> Self {
        Self { distance, ..self }
    }
}

impl Resources<Arc<Budget>> {
    /// The shares of a new connection.
    pub(super) fn shares(&self) -> Resources<Share> {
        Resources {
            calls: Share::of(&self.calls),
            streams: Share::of(&self.streams),
            request_bytes: Share::of(&self.request_bytes),
            response_bytes: Share::of(&self.response_bytes),
        }
    }
}

impl Budget {
    fn new(flag: &'static str, total: usize) -> Arc<Self> {
        Arc::new(Self {
            flag: Some(flag),
            total: AtomicUsize::new(total),
            guaranteed: 0,
            used: AtomicUsize::new(0),
            shortages: AtomicUsize::new(0),
            log_limit: Mutex::default(),
        })
    }

    fn anonymous(total: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self {
            flag: None,
            total: AtomicUsize::new(total),
            guaranteed,
            used: AtomicUsize::new(0),
            shortages: AtomicUsize::new(0),
            log_limit: Mutex::default(),
        })
    }

    /// Whether a connection may hold `held` of the `used` of all.
    fn allows(&self, used: usize, held: usize) -> bool {
        let total = self.total.load(Relaxed);
        let reserve = if self.is_little(held) { 0 } else { total / 4 };
        used + held.max(reserve) <= total || held <= self.guaranteed
    }

    fn is_little(&self, held: usize) -> bool {
        held <= self.total.load(Relaxed).div_ceil(512)
    }

    fn log_rejection(&self) {
        let may_log =
            |mut limit: MutexGuard<'_, LogRateLimit>| limit.allows("full", Instant::now());
        if !self.log_limit.try_lock().is_some_and(may_log) {
            return;
        }
        let (limit, in_use) = (self.total.load(Relaxed), self.used.load(Relaxed));
        match self.flag {
            Some(flag) => tracing::warn!(
                flag,
                limit,
                in_use,
                "rejecting calls of a connection that has used up its share; slow that client down, or raise the limit"
            ),
            None => tracing::warn!(
                limit,
                in_use,
                "rejecting calls without valid credentials, which have used up their budget; users are not affected"
            ),
        }
    }
}

impl Share {
    fn of(budget: &Arc<Budget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            held: AtomicUsize::new(0),
        }
    }

    /// Takes `amount` from the budget, if the connection then holds no more than remains free. Logs a rejection.
    pub(super) fn take(&self, amount: usize) -> Result<(), Overloaded> {
        if !self.try_take(amount) {
            self.budget.log_rejection();
            return Err(Overloaded);
        }
        Ok(())
    }

    /// Like [`Share::take`], but logs nothing, because its caller waits and tries again.
    pub(super) fn try_take(&self, amount: usize) -> bool {
        let held = self.held() + amount;
        let fits = |used| Some(used + amount).filter(|used| self.budget.allows(*used, held));
        let is_taken = self
            .budget
            .used
            .fetch_update(Relaxed, Relaxed, fits)
            .is_ok();
        if is_taken {
            self.held.fetch_add(amount, Relaxed);
        } else if self.holds_little() {
            self.budget.shortages.fetch_add(1, Relaxed);
        }
        is_taken
    }

    /// Logs that its caller has given up waiting.
    pub(super) fn log_rejection(&self) {
        self.budget.log_rejection();
    }

    /// The present total of the budget.
    pub(super) fn total(&self) -> usize {
        self.budget.total.load(Relaxed)
    }

    pub(super) fn holds_little(&self) -> bool {
        self.budget.is_little(self.held())
    }

    /// A count that rises while connections are refused although they hold little.
    pub(super) fn shortages(&self) -> usize {
        self.budget.shortages.load(Relaxed)
    }

    /// Charges memory that is already allocated, even beyond the share.
    pub(super) fn add(&self, amount: usize) {
        self.budget.used.fetch_add(amount, Relaxed);
        self.held.fetch_add(amount, Relaxed);
    }

    pub(super) fn release(&self, amount: usize) {
        if amount > 0 {
            let held = self.held.fetch_sub(amount, Relaxed);
            assert!(held >= amount, "only what was taken is released");
            self.budget.used.fetch_sub(amount, Relaxed);
        }
    }

    pub(super) fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// Whether the connection holds less than remains free, or nothing.
    pub(super) fn has_capacity(&self) -> bool {
        self.budget
            .allows(self.budget.used.load(Relaxed), self.held())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn greedy_connections_take_half_of_what_they_find_and_leave_a_quarter() {
        let budget = Budget::new("--flag", 100);
        let taken = [(); 5].map(|()| {
            let share = Share::of(&budget);
            while share.take(1).is_ok() {}
            share.held()
        });
        assert_eq!(taken, [50, 25, 1, 1, 1]);
    }

    #[test]
    fn every_connection_gets_its_guaranteed_part_of_a_budget_that_is_used_up() {
        let budget = Budget::anonymous(100, 4);
        let taken = [(); 40].map(|()| {
            let share = Share::of(&budget);
            while share.take(1).is_ok() {}
            share.held()
        });
        assert_eq!((&taken[..2], &taken[2..]), (&[50, 25][..], &[4; 38][..]));
    }

    proptest! {
        #[test]
        fn what_is_free_is_never_less_than_what_the_last_taker_holds(
            steps in prop::collection::vec((0..4_usize, 1..60_usize, any::<bool>()), 0..60),
        ) {
            let budget = Budget::new("--flag", 100);
            let shares = [(); 4].map(|()| Share::of(&budget));
            for (index, amount, takes) in steps {
                let share = &shares[index];
                if !takes {
                    share.release(amount.min(share.held()));
                } else if share.take(amount).is_ok() {
                    prop_assert!(share.held() <= 100 - budget.used.load(Relaxed));
                }
                prop_assert_eq!(budget.used.load(Relaxed), shares.iter().map(Share::held).sum::<usize>());
            }
        }
    }
}
