//! Checks that the corruption check identifies the member whose state differs, and no other.
//!
//! Without a majority, no member can tell which state is correct. A follower that disagrees with its leader then
//! declares itself corrupt, but only after several checks.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Failure;

/// A member whose state differs from that of all others.
#[derive(Debug, Clone, Copy)]
pub struct Divergence {
    /// The member.
    pub member: u64,
    /// The time until which all members had the same state.
    pub since: Duration,
    /// Whether a majority of the voters stays healthy and connected throughout.
    pub has_majority: bool,
    /// The interval between two corruption checks.
    pub interval: Duration,
}

/// A member's declaration that it is corrupt.
#[derive(Debug, Clone, Copy)]
pub struct Report {
    /// The member.
    pub member: u64,
    /// The leader that the member knows.
    pub leader: Option<u64>,
    /// Whether the member found that a majority has a different state. If not, it only disagrees with its leader.
    pub by_majority: bool,
    /// The time of the declaration.
    pub at: Duration,
}

/// Tracks the members that consider themselves corrupt.
#[derive(Debug, Default)]
pub struct Reports {
    /// The corruption that was really injected. `None` while all states are equal.
    pub divergence: Option<Divergence>,
    /// Whether a majority has confirmed it, by member.
    by_majority: BTreeMap<u64, bool>,
}

impl Reports {
    /// Records and checks a report.
    ///
    /// # Errors
    /// Fails if the report is wrong or premature.
    pub fn add(&mut self, report: Report) -> Result<(), Failure> {
        let Report { member, leader, .. } = report;
        self.by_majority.insert(member, report.by_majority);
        let why = match self.divergence {
            None => "all members have the same state".to_owned(),
            Some(it) if member != it.member && report.by_majority => {
                format!("it is m{} that differs from the majority", it.member)
            }
            Some(_) if report.by_majority => return Ok(()),
            // The majority may need a snapshot, which it gets only from another leader.
            Some(it) if member == it.member && leader == Some(member) => return Ok(()),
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

    /// Records that a member withdrew its report and serves clients again.
    ///
    /// # Errors
    /// Fails if that member is the corrupt one.
    pub fn clear(&mut self, member: u64) -> Result<(), Failure> {
        self.by_majority.remove(&member);
        match self.divergence {
            Some(it) if it.member == member => {
                wrong(format!("m{member} has another state, and serves again"))
            }
            _ => Ok(()),
        }
    }

    /// Whether this member considers itself corrupt.
    pub fn has(&self, member: u64) -> bool {
        self.by_majority.contains_key(&member)
    }

    /// Whether any member considers itself corrupt.
    pub fn has_any(&self) -> bool {
        !self.by_majority.is_empty()
    }

    /// Whether a majority has confirmed that this member is corrupt.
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
