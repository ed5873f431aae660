//! Detects a flood of HTTP/2 streams that are opened and reset at once ("rapid reset", CVE-2023-44487).
//!
//! A reset stream no longer counts against the limit on concurrent streams, so such a client never has to wait for the
//! server. Ordinary clients cancel many calls too, but those calls have waited for a while or have got a response.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

/// A reset is early if its call is younger than this and has no response.
const EARLY: Duration = Duration::from_millis(25);

/// After so many early resets a connection is asked to leave, and after as many again it is closed.
const TOLERATED: usize = 1024;

/// Counts the early resets of one connection. Each response takes one off the count.
#[derive(Default)]
pub(super) struct EarlyResets(AtomicUsize);

/// What to do with a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectionVerdict {
    Serve,
    /// Send GOAWAY. gRPC clients then make new calls on a new connection and lose none of their open ones. The first
    /// reaction must be this mild, because a server that was paused sees the calls that timed out meanwhile as early
    /// resets.
    AskToLeave,
    Close,
}

impl EarlyResets {
    /// Counts a call that was reset before its response. `arrived` is `None` for a call that was rejected at once.
    pub(super) fn reset(&self, arrived: Option<Instant>) {
        if arrived.is_none_or(|it| it.elapsed() < EARLY) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    /// Counts a call that has got its response, or the headers of it.
    pub(super) fn responded(&self) {
        // Only the thread of the connection changes the count.
        if let count @ 1.. = self.0.load(Relaxed) {
            self.0.store(count - 1, Relaxed);
        }
    }

    pub(super) fn verdict(&self) -> ConnectionVerdict {
        match self.0.load(Relaxed) / TOLERATED {
            0 => ConnectionVerdict::Serve,
            1 => ConnectionVerdict::AskToLeave,
            _ => ConnectionVerdict::Close,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_early_resets_that_outnumber_the_responses_are_a_flood() {
        let resets = EarlyResets::default();
        for _ in 0..3 * TOLERATED {
            resets.reset(Some(Instant::now() - EARLY));
            resets.reset(None);
            resets.responded();
            resets.responded();
        }
        for expected in [ConnectionVerdict::Serve, ConnectionVerdict::AskToLeave] {
            for _ in 0..TOLERATED {
                assert_eq!(resets.verdict(), expected);
                resets.reset(None);
            }
        }
        assert_eq!(resets.verdict(), ConnectionVerdict::Close);
    }
}
