//! The rate limits of users, by the generic cell rate algorithm. Each member counts its own calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use metastore_core::state::prefix_quota::QUOTAS_MAX;
use tokio::time::Instant;

/// A user that was quiet may make the calls of this time at once.
const BURST: Duration = Duration::from_secs(1);

/// For each user with a limit, until when its calls so far would last at its rate.
#[derive(Default)]
pub(crate) struct RateLimits(Mutex<BTreeMap<Arc<str>, Instant>>);

impl RateLimits {
    /// Counts a call, unless it is beyond the limit, which is not 0.
    pub(super) fn allows(&self, user: &Arc<str>, calls_per_second: u32, now: Instant) -> bool {
        let mut users = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
