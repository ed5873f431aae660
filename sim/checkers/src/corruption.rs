//! The corruption check names the member whose state differs, and no other.
//!
//! Without a majority nobody knows who is right. Then a follower gives way to its leader, but only after several checks.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Failure;

/// A member whose state differs from that of all others.
#[derive(Debug, Clone, Copy)]
pub struct Divergence {
    /// The member.
    pub member: u64,
    /// All states were equal until this time.
    pub since: Duration,
    /// Whether a majority of the voters is healthy and connected all the time.
    pub has_majority: bool,
    /// The time between two checks.
    pub interval: Duration,
}

/// A member declares itself corrupt.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    /// The member.
    pub member: u64,
    /// Its leader.
    pub leader: Option<u64>,
    /// Whether a majority has another state. Otherwise it gives way to its leader.
    pub by_majority: bool,
    /// When.
    pub at: Duration,
}

/// The members that take themselves for corrupt.
#[derive(Debug, Default)]
pub struct Reports {
    /// What really is the case. None while all states are equal.
    pub divergence: Option<Divergence>,
    /// Whether a majority has confirmed it, by member.
    by_majority: BTreeMap<u64, bool>,
}

impl Reports {
    /// Takes a report.
    ///
    /// # Errors
    /// If it is wrong, or premature.
    pub fn add(&mut self, report: Report) -> Result<(), Failure> {
        let Report { member, leader, .. } = report;
        self.by_majority.insert(member, report.by_majority);
        let why = match self.divergence {
            None => "all members have the same state".to_owned(),
            Some(it) if member != it.member && report.by_majority => {
                format!("it is m{} that differs from the majority", it.member)
            }
            Some(_) if report.by_majority => return Ok(()),
            Some(it) if it.has_majority => "it has not waited for the majority".to_owned(),
            Some(it) if member != it.member && leader != Some(it.member) => {
                "its leader has the same state".to_owned()
            }
            Some(it) if report.at < it.since + it.interval => {
                "its leader has contradicted it only once".to_owned()
            }
            Some(_) => return Ok(()),
        };
        wrong(format!("m{member} declares itself corrupt, and {why}"))
    }

    /// A member serves again.
    ///
    /// # Errors
    /// If its state differs.
    pub fn clear(&mut self, member: u64) -> Result<(), Failure> {
        self.by_majority.remove(&member);
        match self.divergence {
            Some(it) if it.member == member => {
                wrong(format!("m{member} has another state, and serves again"))
            }
            _ => Ok(()),
        }
    }

    /// Whether this member takes itself for corrupt.
    pub fn has(&self, member: u64) -> bool {
        self.by_majority.contains_key(&member)
    }

    /// Whether any member does.
    pub fn has_any(&self) -> bool {
        !self.by_majority.is_empty()
    }

    /// Whether a majority has told this member.
    pub fn is_confirmed(&self, member: u64) -> bool {
        self.by_majority.get(&member) == Some(&true)
    }
}

fn wrong(details: String) -> Result<(), Failure> {
    Err(Failure::new("corruption", details))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 2 differs from second 10 on.
    fn reports(has_majority: bool) -> Reports {
        Reports {
            divergence: Some(Divergence {
                member: 2,
                since: Duration::from_secs(10),
                has_majority,
                interval: Duration::from_secs(5),
            }),
            ..Reports::default()
        }
    }

    fn accepts(mut reports: Reports, member: u64, leader: u64, by_majority: bool, at: u64) -> bool {
        let report = Report {
            member,
            leader: Some(leader),
            by_majority,
            at: Duration::from_secs(at),
        };
        reports.add(report).is_ok()
    }

    #[test]
    fn a_majority_names_only_the_member_that_differs() {
        assert!(accepts(reports(true), 2, 1, true, 11));
        assert!(!accepts(reports(true), 3, 2, true, 11));
        assert!(!accepts(reports(true), 3, 2, false, 30));
        assert!(!accepts(Reports::default(), 2, 1, true, 11));
    }

    #[test]
    fn without_a_majority_a_follower_gives_way_late_and_only_to_another_state() {
        assert!(accepts(reports(false), 2, 1, false, 22));
        assert!(accepts(reports(false), 3, 2, false, 22));
        assert!(!accepts(reports(false), 3, 1, false, 22));
        assert!(!accepts(reports(false), 2, 1, false, 12));
    }

    #[test]
    fn only_a_healthy_member_serves_again() {
        assert!(reports(false).clear(3).is_ok());
        assert!(reports(false).clear(2).is_err());
    }
}
