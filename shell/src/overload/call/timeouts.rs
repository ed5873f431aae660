//! When a call times out. All of its deadlines count from the arrival of its headers.

use std::time::Duration;

use tokio::time::Instant;

use super::{Call, CallKind};

/// A call that reaches the member so soon needs no timer: the member's own deadline is close enough.
const DEADLINE_SLACK: Duration = Duration::from_millis(250);

impl Call {
    /// The time at which the call's headers arrived.
    pub(crate) fn arrived(&self) -> Instant {
        self.arrived
    }

    /// The time at which the client gives up, if it has set one.
    pub(crate) fn client_deadline(&self) -> Option<Instant> {
        self.arrived.checked_add(self.timeout?)
    }

    /// The deadline of any wait for the request body, a permit or the member: the request timeout, or the client's
    /// deadline if that is earlier.
    pub(crate) fn deadline(&self) -> Instant {
        let own = self.connection.request_timeout;
        self.arrived + self.timeout.map_or(own, |timeout| timeout.min(own))
    }

    /// The end of the request timeout, if a unary call has used a noticeable part of it.
    pub(crate) fn deadline_if_delayed(&self) -> Option<Instant> {
        let is_delayed = self.kind == CallKind::Unary && self.arrived.elapsed() > DEADLINE_SLACK;
        is_delayed.then(|| self.arrived + self.connection.request_timeout)
    }

    /// The time after which a write is no longer started. It would probably time out, and its client would not know
    /// whether it took effect.
    pub(crate) fn start_deadline(&self) -> Instant {
        self.deadline()
            .min(self.arrived + self.connection.request_timeout * 7 / 8)
    }
}
