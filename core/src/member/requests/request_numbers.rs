//! Numbers the requests that members forward to each other, and detects duplicates.

use crate::raft::request_id::{first_request_id, incarnation_of};
use crate::sizes::Size;
use std::collections::{BTreeMap, BTreeSet};

/// Assigns numbers to this member's requests, and remembers the numbers received from other members.
pub(crate) struct RequestNumbers {
    next: u64,
    /// The numbers received from each other member, by incarnation, the newest last.
    received: BTreeMap<u64, Vec<(u64, Received)>>,
    /// The number of removed members and the leader when senders were last forgotten.
    forgotten_at: (usize, Option<u64>),
    /// The last term in which unlisted senders were forgotten.
    unlisted_forgotten_in: u64,
}

/// The numbers received from one incarnation. All up to the floor count as received.
#[derive(Default)]
struct Received {
    floor: u64,
    above: BTreeSet<u64>,
}

/// Incarnations remembered per member. Their numbers are random, so their order says nothing. No request of an older one
/// arrives any more.
const INCARNATIONS_MAX: usize = 16;

/// Numbers remembered above the floor. An older request that arrives late counts as a duplicate.
const RECEIVED_MAX: usize = 1024;

impl RequestNumbers {
    pub(crate) fn new(incarnation: u32) -> Self {
        Self {
            next: first_request_id(incarnation) + 1,
            received: BTreeMap::new(),
            forgotten_at: (0, None),
            unlisted_forgotten_in: 0,
        }
    }

    /// The number that [`RequestNumbers::take`] returns next.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the number for a new request of this member.
    pub(crate) fn take(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    /// Registers a request of another member. Returns false if it is a duplicate.
    pub(crate) fn receive(&mut self, from: u64, number: u64) -> bool {
        let incarnation = incarnation_of(number);
        let all = self.received.entry(from).or_default();
        if let Some((_, received)) = all.iter_mut().find(|it| it.0 == incarnation) {
            return received.insert(number);
        }
        if all.len() == INCARNATIONS_MAX {
            all.remove(0);
        }
        let mut received = Received::default();
        received.insert(number);
        all.push((incarnation, received));
        true
    }

    /// Forgets removed members, whose requests are rejected anyway. A removed leader is kept until it has handed over,
    /// because its requests are still accepted and must be checked for duplicates.
    pub(crate) fn forget(&mut self, removed: &BTreeSet<u64>, leader: Option<u64>) {
        let now = (removed.len(), leader);
        if std::mem::replace(&mut self.forgotten_at, now) != now {
            let may_send = |id: &u64| !removed.contains(id) || Some(*id) == leader;
            self.received.retain(|id, _| may_send(id));
        }
    }

    /// Forgets senders whose addition was truncated from the log, since no removal will ever name them. Runs once per
    /// term.
    ///
    /// Call this only after an entry of `term` has been applied. Until then, a later leader may restore the addition
    /// and the proposals that follow it.
    pub(crate) fn forget_unlisted(&mut self, term: u64, is_listed: impl Fn(u64) -> bool) {
        if std::mem::replace(&mut self.unlisted_forgotten_in, term) != term {
            self.received.retain(|id, _| is_listed(*id));
        }
    }

    /// The members whose numbers are remembered.
    pub(crate) fn senders(&self) -> impl Iterator<Item = u64> {
        self.received.keys().copied()
    }
}

impl Received {
    /// Returns false if the number was there before.
    fn insert(&mut self, number: u64) -> bool {
        if number <= self.floor || !self.above.insert(number) {
            return false;
        }
        if Size::RequestNumbers.is_exceeded(self.above.len(), RECEIVED_MAX) {
            self.floor = self.above.pop_first().unwrap_or(self.floor);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_member_is_forgotten_when_it_does_not_lead() {
        let mut numbers = RequestNumbers::new(0);
        assert!((1..=3).all(|from| numbers.receive(from, 7)));
        let removed = [1, 2].into();
        numbers.forget(&removed, Some(2));
        assert!(numbers.senders().eq([2, 3]));
        assert!(!numbers.receive(2, 7));
        numbers.forget(&removed, None);
        assert!(numbers.senders().eq([3]));
    }

    #[test]
    fn a_sender_whose_addition_was_truncated_is_forgotten_in_the_next_term() {
        let mut numbers = RequestNumbers::new(0);
        numbers.forget_unlisted(5, |_| true);
        assert!((1..=2).all(|from| numbers.receive(from, 7)));
        numbers.forget_unlisted(5, |id| id == 1);
        assert!(!numbers.receive(2, 7));
        numbers.forget_unlisted(6, |id| id == 1);
        assert!(numbers.senders().eq([1]));
    }
}
