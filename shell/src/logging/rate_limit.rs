//! Limits how often a repeated message is logged.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The messages that were logged recently, and when.
#[derive(Default)]
pub(crate) struct LogRateLimit(BTreeMap<String, Instant>);

/// How long a message is not repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Different messages in that time. Further ones are not logged.
const MESSAGES_MAX: usize = 64;

impl LogRateLimit {
    /// Whether to log this message now.
    pub(crate) fn allows(&mut self, message: &str, now: Instant) -> bool {
        if self
            .0
            .get(message)
            .is_some_and(|logged_at| now - *logged_at < REPEAT_INTERVAL)
        {
            return false;
        }
        if self.0.len() >= MESSAGES_MAX {
            self.0
                .retain(|_, logged_at| now - *logged_at < REPEAT_INTERVAL);
        }
        if self.0.len() >= MESSAGES_MAX {
            return false;
        }
        self.0.insert(message.to_owned(), now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_logged_once_per_interval_and_does_not_suppress_others() {
        let mut limit = LogRateLimit::default();
        let now = Instant::now();
        assert!(limit.allows("a", now));
        assert!(!limit.allows("a", now));
        assert!(limit.allows("b", now));
        assert!(limit.allows("a", now + REPEAT_INTERVAL));
    }
}
