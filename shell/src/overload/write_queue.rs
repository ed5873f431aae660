//! Bounds the time that the writes of one connection wait for a permit, whatever each write costs.
//!
//! A burst is accepted. But for as long as the queue stays non-empty, its service rate is measured, and it takes only
//! as many writes as it can serve in [`WAIT_MAX`] (Little's law). Further writes are rejected when their headers
//! arrive, which is cheap.

use std::time::Duration;

use tokio::time::Instant;

/// The longest wait that a write is admitted to.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The rate is measured over at least this time.
const PERIOD: Duration = Duration::from_millis(250);

/// So many writes may always wait.
const LIMIT_MIN: usize = 256;

#[derive(Default)]
pub(super) struct WriteQueue {
    waiting: usize,
    /// `None` before the first permit that a write had to wait for.
    period: Option<Period>,
    /// What each of the last two periods would serve in [`WAIT_MAX`]. The better one counts: one slow sync is no overload.
    served: [Option<usize>; 2],
}

struct Period {
    start: Instant,
    last_permit: Instant,
    permits: u32,
}

impl WriteQueue {
    pub(super) fn is_full(&self) -> bool {
        let is_beyond = |served: usize| self.waiting >= served.max(LIMIT_MIN);
        self.served.iter().all(|it| it.is_some_and(is_beyond))
    }

    /// Forgets the service rate, which says nothing about overload while the window still grows.
    pub(super) fn forget_rate(&mut self) {
        self.served = [None; 2];
    }

    pub(super) fn enter(&mut self) {
        self.waiting += 1;
    }

    /// Records that a write has got its permit or has given up.
    pub(super) fn leave(&mut self) {
        self.waiting -= 1;
        if self.waiting == 0 {
            *self = Self::default();
        }
    }

    /// Records that a waiting write has got its permit, to measure the service rate.
    pub(super) fn count_permit(&mut self, now: Instant) {
        // An election is no overload, and says nothing about the rate after it.
        if self
            .period
            .take_if(|it| now - it.last_permit > WAIT_MAX)
            .is_some()
        {
            self.served = [None; 2];
        }
        let period = self.period.get_or_insert(Period::starting(now));
        let elapsed = now - period.start;
        if elapsed >= PERIOD {
            let served = (WAIT_MAX * period.permits).as_nanos() / elapsed.as_nanos();
            self.served = [self.served[1], usize::try_from(served).ok()];
            *period = Period::starting(now);
        }
        period.last_permit = now;
        period.permits += 1;
    }
}

impl Period {
    fn starting(now: Instant) -> Self {
        Self {
            start: now,
            last_permit: now,
            permits: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    /// Each millisecond so many writes arrive, and so many get their permit. Returns the longest wait in milliseconds of
    /// those that came in the last of ten seconds, and how many were rejected in all.
    fn run(arrive: impl Fn(u64) -> usize, serve: impl Fn(u64) -> usize) -> (u64, usize) {
        let (start, mut queue) = (Instant::now(), WriteQueue::default());
        let (mut arrivals, mut longest, mut rejected) = (VecDeque::new(), 0, 0);
        for now in 0..12_000 {
            for _ in 0..if now < 10_000 { arrive(now) } else { 0 } {
                if queue.is_full() {
                    rejected += 1;
                } else {
                    queue.enter();
                    arrivals.push_back(now);
                }
            }
            for arrived in arrivals.drain(..serve(now).min(arrivals.len())) {
                queue.count_permit(start + Duration::from_millis(now));
                queue.leave();
                if arrived >= 9000 {
                    longest = longest.max(now - arrived);
                }
            }
        }
        assert!(arrivals.is_empty() && queue.served == [None; 2]);
        (longest, rejected)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn under_any_overload_a_write_waits_about_a_second(
            rate in 1..4_usize, overload in 2..=10_usize, batch in 1..50_usize,
        ) {
            let serve = |now: u64| if now.is_multiple_of(batch as u64) { rate * batch } else { 0 };
            let (longest, _) = run(|_| rate * overload, serve);
            prop_assert!((900..1100).contains(&longest), "{longest} ms");
        }
    }

    #[test]
    fn a_burst_is_accepted_and_so_is_what_arrives_during_a_slow_sync_or_an_election() {
        assert_eq!(run(|now| if now == 0 { 5000 } else { 0 }, |_| 1).1, 0);
        for pause in [300, 900, 1400] {
            let serve = |now| match now {
                0..20 => 1,
                _ if now < 20 + pause => 0,
                _ => 4,
            };
            assert_eq!(run(|_| 2, serve).1, 0, "{pause} ms");
        }
    }
}
