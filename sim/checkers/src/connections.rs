//! Checks that a connection between members delivers its messages in order and without gaps, or returns them to the
//! sender.

use std::collections::VecDeque;
use std::time::Duration;

use super::Failure;

/// How many finished messages are remembered, because a message may arrive twice.
const ENDED_MAX: usize = 1 << 14;

/// Tracks the messages of one send queue across all its connections. A message is identified by a hash of its bytes.
#[derive(Default)]
pub struct MessageOrder {
    /// The messages that were neither received nor returned, each with the time at which it was queued.
    open: VecDeque<(u64, Duration)>,
    ended: VecDeque<u64>,
}

impl MessageOrder {
    /// Records that the queue accepted a message.
    pub fn queued(&mut self, message: u64, now: Duration) {
        self.open.push_back((message, now));
    }

    /// Records that a message arrived. Returns `true` if it had already arrived or had been returned to its sender.
    ///
    /// # Errors
    /// Fails if the message was never sent, or if an earlier one is missing.
    pub fn received(&mut self, message: u64) -> Result<bool, Failure> {
        if self.open.pop_front_if(|it| it.0 == message).is_some() {
            self.end(message);
            return Ok(false);
        }
        match self.ended.iter().rev().any(|it| *it == message) {
            true => Ok(true),
            false => wrong("a message arrives before an earlier one, or was never sent"),
        }
    }

    /// Records that `messages` were returned to the sender because they were queued earlier than `before`.
    ///
    /// # Errors
    /// Fails if an undelivered message of that age was not returned, or if a newer undelivered message was.
    pub fn returned(&mut self, messages: &[u64], before: Duration) -> Result<(), Failure> {
        while let Some((message, _)) = self.open.pop_front_if(|it| it.1 < before) {
            if !messages.contains(&message) {
                return wrong("a message without a connection is not returned in time");
            }
            self.end(message);
        }
        match messages.iter().all(|it| self.ended.contains(it)) {
            true => Ok(()),
            false => wrong("a message is returned too early"),
        }
    }

    /// Checks a connection that is established and has nothing in transit.
    ///
    /// # Errors
    /// Fails if a queued message has not arrived.
    pub fn check_idle(&self) -> Result<(), Failure> {
        match self.open.front() {
            Some((_, since)) => wrong(&format!(
                "the message that was queued at {since:?} is never sent"
            )),
            None => Ok(()),
        }
    }

    fn end(&mut self, message: u64) {
        if self.ended.len() == ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(message);
    }
}

fn wrong<T>(details: &str) -> Result<T, Failure> {
    Err(Failure::new("connections", details.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages 1 to 3, each queued in the second of its number.
    fn three() -> MessageOrder {
        let mut order = MessageOrder::default();
        (1..=3).for_each(|it| order.queued(it, Duration::from_secs(it)));
        order
    }

    #[test]
    fn messages_may_repeat_but_not_overtake() {
        let mut order = three();
        let repeated = [1, 2, 1, 2].map(|it| order.received(it).ok());
        assert_eq!(repeated, [false, false, true, true].map(Some));
        assert!(order.check_idle().is_err());
        assert!(order.received(3).is_ok() && order.check_idle().is_ok());
        assert!(order.received(4).is_err() && three().received(2).is_err());
    }

    #[test]
    fn exactly_the_old_messages_are_returned() {
        let returned =
            |messages: &[u64]| three().returned(messages, Duration::from_secs(3)).is_ok();
        assert!(returned(&[1, 2]) && !returned(&[1]) && !returned(&[1, 2, 3]));
    }
}
