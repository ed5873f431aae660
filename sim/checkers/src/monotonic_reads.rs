//! Checks that the revisions that a client reads from one process of a member never decrease, for any kind of request.
//!
//! This includes read-your-writes on the same member, because a member acknowledges a write only after it has applied
//! it. The linearizability checker verifies that each response matches a real past state.

use super::Failure;

/// The newest revision that one client has read from the member it asked last.
#[derive(Debug, Default)]
pub struct MonotonicReads {
    member: u64,
    incarnation: u32,
    newest: i64,
}

impl MonotonicReads {
    /// Records the revision of a response from one process (`incarnation`) of a member.
    ///
    /// # Errors
    /// Fails if the same process has already returned a later revision to this client.
    pub fn observe(&mut self, member: u64, incarnation: u32, revision: i64) -> Result<(), Failure> {
        if (member, incarnation) != (self.member, self.incarnation) {
            *self = Self {
                member,
                incarnation,
                newest: revision,
            };
            return Ok(());
        }
        let before = self.newest;
        self.newest = before.max(revision);
        match revision < before {
            false => Ok(()),
            true => {
                let details = format!(
                    "m{member} answered from revision {revision}, and had returned {before} in this incarnation"
                );
                Err(Failure::new("monotonic-reads", details))
            }
        }
    }

    /// Checks an error which says that a revision does not exist yet.
    ///
    /// # Errors
    /// Fails if the same process has already returned that revision or a later one to this client.
    pub fn check_missing(
        &self,
        member: u64,
        incarnation: u32,
        revision: i64,
    ) -> Result<(), Failure> {
        let shown = match (member, incarnation) == (self.member, self.incarnation) {
            true => self.newest,
            false => 0,
        };
        match revision <= shown {
            false => Ok(()),
            true => {
                let details = format!(
                    "m{member} says that there is no revision {revision} yet, and had returned {shown} in this incarnation"
                );
                Err(Failure::new("monotonic-reads", details))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_keeps_every_revision_that_it_returned() {
        let mut follower = MonotonicReads::default();
        assert_eq!(follower.check_missing(1, 1, 7), Ok(()));
        assert_eq!(follower.observe(1, 1, 7), Ok(()));
        assert_eq!(follower.check_missing(1, 1, 8), Ok(()));
        assert_eq!(follower.check_missing(1, 2, 7), Ok(()));
        let checked = follower
            .check_missing(1, 1, 7)
            .map_err(|failure| failure.checker);
        assert_eq!(checked, Err("monotonic-reads"));
    }

    #[test]
    fn an_older_response_is_noticed_within_one_incarnation() {
        let mut follower = MonotonicReads::default();
        assert_eq!(follower.observe(1, 1, 7), Ok(()));
        assert_eq!(follower.observe(2, 1, 5), Ok(()));
        assert_eq!(follower.observe(2, 1, 6), Ok(()));
        assert_eq!(follower.observe(2, 2, 4), Ok(()));
        let checked = follower.observe(2, 2, 3).map_err(|failure| failure.checker);
        assert_eq!(checked, Err("monotonic-reads"));
    }
}
