//! Decides when requests are due: as soon as a client is free (closed loop), or at fixed times (open loop).

use std::time::{Duration, Instant};

/// The times at which the requests of a run are due.
///
/// With a rate, request `i` is due at `start + i / rate`, whether or not earlier requests have completed. Latency
/// counts from that time. So a stall of the server adds to the latency of every request that had to wait.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    start: Instant,
    rate: Option<f64>,
    until: Until,
    issued: u64,
}

/// When a run ends.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Until {
    /// After this many requests.
    Total(u64),
    /// When this time has passed. No request is due later.
    Elapsed(Duration),
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    /// Send the next request. Its latency counts from this time.
    Now(Instant),
    /// Nothing is due before this time.
    At(Instant),
    /// All requests have been sent.
    Done,
}

impl Schedule {
    /// Creates a schedule. `rate` is in requests per second and above zero.
    pub(crate) fn new(start: Instant, rate: Option<f64>, until: Until) -> Self {
        assert!(
            rate.is_none_or(|rate| rate.is_finite() && rate > 0.0),
            "a rate is above zero"
        );
        Self {
            start,
            rate,
            until,
            issued: 0,
        }
    }

    pub(crate) fn due(&self, now: Instant) -> Due {
        match self.until {
            Until::Total(total) if self.issued >= total => return Due::Done,
            Until::Elapsed(limit) if now >= self.start + limit => return Due::Done,
            _ => {}
        }
        let due_time = self.due_time(self.issued).unwrap_or(now);
        match self.until {
            Until::Elapsed(limit) if due_time >= self.start + limit => Due::Done,
            _ if due_time <= now => Due::Now(due_time),
            _ => Due::At(due_time),
        }
    }

    /// Records that a request was sent.
    pub(crate) fn issue(&mut self) {
        self.issued += 1;
    }

    /// Ends the schedule at `now`, unless it has ended before.
    pub(crate) fn close(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.start);
        self.until = match self.until {
            Until::Elapsed(limit) if limit <= elapsed => return,
            Until::Total(total) if total <= self.issued => return,
            _ => Until::Elapsed(elapsed),
        };
    }

    /// The due times of requests that were never sent, since no client was free until the end.
    ///
    /// Empty unless there is a rate and the server was too slow for it.
    pub(crate) fn missed(&self, now: Instant) -> impl Iterator<Item = Instant> {
        let end = match self.until {
            Until::Total(_) => self.start,
            Until::Elapsed(limit) => (self.start + limit).min(now),
        };
        (self.issued..)
            .map_while(|request| self.due_time(request))
            .take_while(move |due_time| *due_time < end)
    }

    fn due_time(&self, request: u64) -> Option<Instant> {
        #[allow(clippy::cast_precision_loss)]
        self.rate
            .map(|rate| self.start + Duration::from_secs_f64(request as f64 / rate))
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Due, Schedule, Until};

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn without_a_rate_requests_are_due_immediately_until_the_total() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, None, Until::Total(2));
        for now in [start, start + MS] {
            assert_eq!(schedule.due(now), Due::Now(now));
            schedule.issue();
        }
        assert_eq!(schedule.due(start + MS), Due::Done);
    }

    #[test]
    fn without_a_rate_nothing_is_due_after_the_time_is_over() {
        let start = Instant::now();
        let schedule = Schedule::new(start, None, Until::Elapsed(10 * MS));
        assert_eq!(schedule.due(start + 9 * MS), Due::Now(start + 9 * MS));
        assert_eq!(schedule.due(start + 10 * MS), Due::Done);
        assert_eq!(schedule.missed(start + 10 * MS).count(), 0);
    }

    #[test]
    fn a_rate_spreads_requests_evenly() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, Some(500.0), Until::Total(3));
        assert_eq!(schedule.due(start), Due::Now(start));
        schedule.issue();
        assert_eq!(schedule.due(start), Due::At(start + 2 * MS));
        assert_eq!(schedule.due(start + 2 * MS), Due::Now(start + 2 * MS));
    }

    #[test]
    fn a_late_request_counts_from_the_time_it_was_due() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, Some(1000.0), Until::Total(100));
        for request in 0..50 {
            assert_eq!(
                schedule.due(start + 50 * MS),
                Due::Now(start + request * MS)
            );
            schedule.issue();
        }
        assert_eq!(schedule.due(start + 49 * MS), Due::At(start + 50 * MS));
    }

    #[test]
    fn requests_that_were_due_but_never_sent_are_missed() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, Some(1000.0), Until::Elapsed(10 * MS));
        (0..4).for_each(|_| schedule.issue());
        assert_eq!(schedule.due(start + 20 * MS), Due::Done);
        let missed: Vec<Instant> = schedule.missed(start + 20 * MS).collect();
        assert_eq!(
            missed,
            (4..10)
                .map(|request| start + request * MS)
                .collect::<Vec<_>>()
        );
    }

    #[test]
    fn a_closed_schedule_is_done_and_misses_earlier_requests() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, Some(1000.0), Until::Elapsed(100 * MS));
        schedule.issue();
        schedule.close(start + 3 * MS);
        // The second call has no effect.
        schedule.close(start + 50 * MS);
        assert_eq!(schedule.due(start + 50 * MS), Due::Done);
        assert_eq!(schedule.missed(start + 50 * MS).count(), 2);
    }

    #[test]
    fn a_rate_ends_with_the_last_request_due_in_time() {
        let start = Instant::now();
        let mut schedule = Schedule::new(start, Some(1000.0), Until::Elapsed(2 * MS));
        (0..2).for_each(|_| schedule.issue());
        assert_eq!(schedule.due(start + MS), Due::Done);
    }
}
