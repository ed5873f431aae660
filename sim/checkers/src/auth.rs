//! Checks permissions. A user must not be served at a revision at which it lacks the permission, and must not be denied
//! while it has the permission.

use std::time::Duration;

use crate::Failure;

/// An acknowledged revocation of a permission.
#[derive(Debug, Clone, Copy)]
pub struct Revocation {
    /// When the revocation was requested.
    pub begun: Duration,
    /// When the revocation was acknowledged.
    pub ended: Duration,
    /// The last revision at which the user had the permission.
    pub revision: i64,
}

impl Revocation {
    /// The value for a permission that is never revoked.
    pub const NEVER: Self = Self {
        begun: Duration::MAX,
        ended: Duration::MAX,
        revision: i64::MAX,
    };
}

/// One use of a permission: a request that started after the permission was granted, or an event that a watcher
/// received.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// The start and end times of a linearizable request. `None` for any other attempt.
    pub time: Option<(Duration, Duration)>,
    /// The revision of the response, or `None` if the attempt was denied.
    pub revision: Option<i64>,
}

/// Checks all attempts to use one permission.
///
/// # Errors
/// Reports the first attempt whose result contradicts the revocation.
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
