//! Checks that every request to a running member gets a response, or an error at its deadline.

use std::time::Duration;

use crate::Failure;

/// A request without a response.
#[derive(Debug, Clone, Copy)]
pub struct Unanswered {
    /// Whether the member's process was paused while the request was pending.
    pub paused: bool,
    /// Whether the process that received the request is still running.
    pub alive: bool,
}

/// Checks a request that got no response within `timeout`, which is longer than any request may take. `what` describes
/// the request in the failure message.
///
/// # Errors
/// Fails if the process is still running and was never paused while the request was pending.
pub fn check(request: Unanswered, what: &str, timeout: Duration) -> Result<(), Failure> {
    if !request.alive || request.paused {
        return Ok(());
    }
    let details = format!("{what} was sent {timeout:?} ago and has no response");
    Err(Failure::new("deadline", details))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn a_running_member_responds_unless_it_was_paused() {
        let request = Unanswered {
            paused: false,
            alive: true,
        };
        let failed = check(request, "get a", TIMEOUT).expect_err("nothing excuses it");
        assert_eq!(failed.checker, "deadline");
        for excused in [
            Unanswered {
                alive: false,
                ..request
            },
            Unanswered {
                paused: true,
                ..request
            },
        ] {
            assert_eq!(check(excused, "get a", TIMEOUT), Ok(()));
        }
    }
}
