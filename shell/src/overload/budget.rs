//! A resource that all connections share.
//!
//! A connection may hold as much as remains free: the dynamic threshold of switches with a shared buffer (Choudhury and
//! Hahne, 1998). One greedy connection gets half. With more of them each gets less.
//!
//! Greedy connections that come one after the other would halve the rest to nothing. So the last quarter is only for
//! connections that hold little.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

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

/// The budgets of a server; cloning gives other handles on the same ones.
#[derive(Clone)]
pub(crate) struct Budgets {
    pub(super) limits: LoadLimits,
    pub(super) calls: Arc<Budget>,
    pub(super) streams: Arc<Budget>,
    pub(super) request_bytes: Arc<Budget>,
    pub(super) response_bytes: Arc<Budget>,
}

/// The connection has used up its share. The call has had no effect.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overloaded;

pub(super) struct Budget {
    /// The flag that sets the total.
    flag: &'static str,
    total: usize,
    used: AtomicUsize,
    log_limit: Mutex<LogRateLimit>,
}

/// What one connection holds of a budget.
pub(super) struct Share {
    budget: Arc<Budget>,
    held: AtomicUsize,
}

impl Budgets {
    pub(crate) fn new(limits: LoadLimits) -> Self {
        Self {
            limits,
            calls: Budget::new("--max-inflight-calls", limits.calls),
            streams: Budget::new("--max-open-streams", limits.streams),
            request_bytes: Budget::new("--max-inflight-request-bytes", limits.request_bytes),
            response_bytes: Budget::new("--max-inflight-response-bytes", limits.response_bytes),
        }
    }
}

impl Budget {
    fn new(flag: &'static str, total: usize) -> Arc<Self> {
        Arc::new(Self {
            flag,
            total,
            used: AtomicUsize::new(0),
            log_limit: Mutex::default(),
        })
    }

    /// Whether a connection may hold `held` of the `used` of all.
    fn allows(&self, used: usize, held: usize) -> bool {
        let holds_little = held <= self.total.div_ceil(512);
        let reserve = if holds_little { 0 } else { self.total / 4 };
        used + held.max(reserve) <= self.total
    }

    fn log_rejection(&self) {
        if let Ok(mut limit) = self.log_limit.try_lock()
            && limit.allows(self.flag, Instant::now())
        {
            tracing::warn!(
                flag = self.flag,
                limit = self.total,
                in_use = self.used.load(Relaxed),
                "rejecting calls of a connection that has used up its share; slow that client down, or raise the limit"
            );
        }
    }
}

impl Share {
    pub(super) fn of(budget: &Arc<Budget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            held: AtomicUsize::new(0),
        }
    }

    /// Takes so much, if the connection then holds no more than remains free.
    pub(super) fn take(&self, amount: usize) -> Result<(), Overloaded> {
        if !self.try_take(amount) {
            self.budget.log_rejection();
            return Err(Overloaded);
        }
        Ok(())
    }

    /// The same for a caller that waits, and so rejects nothing.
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
        }
        is_taken
    }

    /// Counts what exists already, also beyond the share.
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
    pub(super) fn has_room(&self) -> bool {
        let held = self.held();
        held == 0 || self.budget.allows(self.budget.used.load(Relaxed), held)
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
