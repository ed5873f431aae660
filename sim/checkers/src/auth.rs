//! Auth: a user gets no response without the right at its revision, and no denial while the right holds.

use std::time::Duration;

use crate::Failure;

/// The acknowledged end of a right.
#[derive(Debug, Clone, Copy)]
pub struct Revocation {
    /// When it was asked for.
    pub begun: Duration,
    /// When it was acknowledged.
    pub ended: Duration,
    /// The last revision with the right.
    pub revision: i64,
}

impl Revocation {
    /// For a right that holds all the time.
    pub const NEVER: Self = Self {
        begun: Duration::MAX,
        ended: Duration::MAX,
        revision: i64::MAX,
    };
}

/// A request that needs the right and began after its grant, or an event of such a watcher.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// When it began and ended, if it is linearizable.
    pub time: Option<(Duration, Duration)>,
    /// The revision of the response. `None` for a denial.
    pub revision: Option<i64>,
}

/// Checks all attempts to use one right.
///
/// # Errors
/// The first attempt whose result contradicts the revocation.
pub fn check(revocation: Revocation, attempts: &[Attempt]) -> Result<(), Failure> {
    attempts.iter().try_for_each(|attempt| {
        let what = match (attempt.revision, attempt.time) {
            (Some(revision), _) if revision > revocation.revision => {
                "is served at a revision after"
            }
            (Some(_), Some((begun, _))) if begun > revocation.ended => {
                "is served although it began after"
            }
            (None, Some((_, ended))) if ended < revocation.begun => "is denied before",
            _ => return Ok(()),
        };
        Err(Failure::new(
            "auth",
            format!("{attempt:?} {what} {revocation:?}"),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attempts_during_the_revocation_may_end_either_way() {
        let at = Duration::from_secs;
        let revocation = Revocation {
            begun: at(4),
            ended: at(6),
            revision: 10,
        };
        for (second, expected) in [
            (1, [false, true, false]),
            (5, [true, true, false]),
            (9, [true, false, false]),
        ] {
            let time = Some((at(second), at(second)));
            let passes = |revision| check(revocation, &[Attempt { time, revision }]).is_ok();
            assert_eq!([None, Some(10), Some(11)].map(passes), expected);
        }
    }
}
