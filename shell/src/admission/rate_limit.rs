//! Enforces the rate limits of users with the generic cell rate algorithm. Each member counts only its own calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::state::prefix_quota::{QUOTAS_MAX, rate_limit};
use metastore_proto::metastorepb::Quotas;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::metrics;
use crate::rpc::methods::Method;
use crate::rpc::status;

/// A user that was quiet may make the calls of this time at once.
const BURST: Duration = Duration::from_secs(1);

/// The theoretical arrival time of each limited user: when its calls so far would have been made at the allowed rate.
#[derive(Default)]
pub(super) struct RateLimits(Mutex<BTreeMap<Arc<str>, Instant>>);

impl RateLimits {
    /// Counts a call of a user. Watch and keep-alive streams are exempt, because clients give up their watches and
    /// leases after this error. So is the Admin service, because root must be able to lift its own limit.
    ///
    /// # Errors
    /// `ResourceExhausted`, if the user is over its limit.
    pub(super) fn check(
        &self,
        quotas: &Quotas,
        method: &Method,
        user: &Arc<str>,
    ) -> Result<(), Status> {
        match rate_limit(quotas, user) {
            Some(limit)
                if !method.kind.has_request_stream()
                    && !method.is_admin()
                    && !self.allows(user, limit, Instant::now()) =>
            {
                metrics::OVER_QUOTA.with_label_values(&["rate"]).inc();
                Err(status::rate_exceeded(user, limit))
            }
            _ => Ok(()),
        }
    }

    /// Counts a call unless it would exceed the limit, which must not be 0.
    fn allows(&self, user: &Arc<str>, calls_per_second: u32, now: Instant) -> bool {
        let mut users = self.0.lock();
        let interval = Duration::from_secs(1) / calls_per_second;
        let Some(until) = users.get_mut(user) else {
            // Some of them have no limit any more.
            if users.len() > QUOTAS_MAX {
                users.retain(|_, until| *until > now);
            }
            users.insert(Arc::clone(user), now + interval);
            return true;
        };
        let after = now.max(*until) + interval;
        let is_allowed = after <= now + BURST;
        if is_allowed {
            *until = after;
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_one_burst_and_then_its_rate_whatever_others_do() {
        let (limits, start) = (RateLimits::default(), Instant::now());
        let allowed = |user: &str, millis| {
            let now = start + Duration::from_millis(millis);
            (0..100)
                .filter(|_| limits.allows(&user.into(), 10, now))
                .count()
        };
        let counts = [("a", 0), ("a", 99), ("b", 99), ("a", 350), ("a", 60_000)];
        assert_eq!(
            counts.map(|(user, at)| allowed(user, at)),
            [10, 0, 10, 3, 10]
        );
    }
}
