//! Group commit: holds proposals back during an fsync of the WAL, so that more of them share the next fsync.

use std::time::Duration;

use super::queue::ProposalMode;
use crate::sync::Instant;

/// Tracks whether an fsync of the WAL is in progress.
///
/// A leader defers proposals during an fsync, because they cannot be written until it completes and a larger batch is
/// cheaper. It never defers them for longer than [`DEFER_MAX`]. That bound applies to a single fsync, because other
/// members may have faster disks. It also applies to a series of fsyncs, which messages from other members can trigger
/// back to back.
#[derive(Debug)]
pub(crate) struct GroupCommit {
    /// The ticket of the last write that needs an fsync.
    last_started: u64,
    /// The ticket of the last write that is synced.
    last_synced: u64,
    /// Since when proposals are deferred.
    deferring_since: Instant,
    /// Whether deferred proposals may still be in the queue.
    deferred: bool,
}

/// How long a leader defers proposals.
const DEFER_MAX: Duration = Duration::from_millis(3);

impl GroupCommit {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last_started: 0,
            last_synced: 0,
            deferring_since: now,
            deferred: false,
        }
    }

    /// Records that the WAL was given a write that needs an fsync.
    pub(crate) fn fsync_started(&mut self, ticket: u64, now: Instant) {
        if !self.fsync_in_progress() && !self.deferred {
            self.deferring_since = now;
        }
        self.last_started = ticket;
    }

    /// Records that all writes up to this ticket are durable.
    pub(crate) fn synced(&mut self, up_to: u64) {
        self.last_synced = up_to;
    }

    /// How the next receive from the queue should treat proposals.
    pub(crate) fn proposal_mode(&mut self, leads: bool, now: Instant) -> ProposalMode {
        let waited = now.saturating_duration_since(self.deferring_since);
        let mode = match self.fsync_in_progress() {
            false => ProposalMode::Wake,
            true if leads && waited < DEFER_MAX => ProposalMode::Defer,
            true => ProposalMode::Piggyback,
        };
        self.deferred = mode == ProposalMode::Defer;
        mode
    }

    fn fsync_in_progress(&self) -> bool {
        self.last_started > self.last_synced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_micros(300);

    #[test]
    fn during_an_fsync_a_leader_defers_proposals_and_a_follower_takes_them_with_other_calls() {
        let now = Instant::now();
        let mut commit = GroupCommit::new(now);
        assert_eq!(commit.proposal_mode(true, now), ProposalMode::Wake);
        commit.fsync_started(1, now);
        assert_eq!(commit.proposal_mode(false, now), ProposalMode::Piggyback);
        assert_eq!(commit.proposal_mode(true, now), ProposalMode::Defer);
        commit.synced(1);
        assert_eq!(commit.proposal_mode(true, now + SYNC), ProposalMode::Wake);
        let second = now + DEFER_MAX;
        commit.fsync_started(2, second);
        assert_eq!(commit.proposal_mode(true, second), ProposalMode::Defer);
        let late = now + 2 * DEFER_MAX;
        assert_eq!(commit.proposal_mode(true, late), ProposalMode::Piggyback);
    }

    #[test]
    fn proposals_are_taken_in_time_even_if_each_fsync_is_followed_by_another() {
        let mut now = Instant::now();
        let mut commit = GroupCommit::new(now);
        let mut taken_at = now;
        let mut deferred = 0;
        commit.fsync_started(0, now);
        for ticket in 1..1000 {
            // The end of the last sync is taken together with a message that is written at once.
            commit.synced(ticket - 1);
            commit.fsync_started(ticket, now);
            match commit.proposal_mode(true, now) {
                ProposalMode::Defer => deferred += 1,
                ProposalMode::Wake | ProposalMode::Piggyback => taken_at = now,
            }
            assert!(now - taken_at <= DEFER_MAX + SYNC);
            now += SYNC;
        }
        assert!(
            deferred > 800,
            "they are deferred most of the time: {deferred}"
        );
    }
}
