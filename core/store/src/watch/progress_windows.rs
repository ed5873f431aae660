//! Progress windows: for a short time after a progress request, a stream is told whenever the revision advances.
//!
//! The watch cache of Kubernetes 1.38 serves a consistent read once its watch has reached the store's revision, but it
//! requests progress only every 100 ms. Without a window, each read of a quiet resource waits for the next request.
//!
//! This module decides only when a stream is due. The hub creates a notification when the reader asks for a response, so
//! a slow reader gets only the newest revision.

use std::collections::BTreeMap;
use std::time::Duration;

/// The least time between two rounds of notifications.
const PAUSE: Duration = Duration::from_millis(2);

/// A stream pauses once more for each of this many watchers, which bounds the work that one request causes.
const WATCHERS_PER_PAUSE: usize = 100;

/// The open windows of one hub.
#[derive(Debug, Default)]
pub(super) struct ProgressWindows {
    /// By stream index.
    open: BTreeMap<usize, Window>,
    /// At most the lowest revision of the windows, or `None` without any.
    revision: Option<i64>,
    /// All streams share their rounds, so that a new view costs the same with any number of windows.
    next_round: Duration,
}

#[derive(Debug)]
struct Window {
    until: Duration,
    /// The revision at which it was opened, or last due.
    revision: i64,
    not_before: Duration,
}

impl ProgressWindows {
    /// Opens a stream's window at `revision`, or extends it.
    pub(super) fn open(&mut self, stream: usize, revision: i64, until: Duration) {
        let window = self.open.entry(stream).or_insert(Window {
            until,
            revision,
            not_before: Duration::ZERO,
        });
        window.until = until;
        self.revision.get_or_insert(revision);
    }

    pub(super) fn close(&mut self, stream: usize) {
        self.open.remove(&stream);
    }

    /// When the next round is due, if the store is at `revision`.
    pub(super) fn deadline(&self, revision: i64) -> Option<Duration> {
        (self.revision? < revision).then_some(self.next_round)
    }

    /// Returns the streams that must be told of `revision` now. `watchers` counts those of a stream that want to know.
    pub(super) fn take_due(
        &mut self,
        revision: i64,
        now: Duration,
        watchers: impl Fn(usize) -> usize,
    ) -> Vec<usize> {
        let mut due = Vec::new();
        if self.deadline(revision).is_none_or(|at| at > now) {
            return due;
        }
        self.open.retain(|_, window| now < window.until);
        for (&stream, window) in &mut self.open {
            if window.revision < revision && window.not_before <= now {
                let pauses = watchers(stream).div_ceil(WATCHERS_PER_PAUSE);
                window.not_before = now + PAUSE * u32::try_from(pauses).unwrap_or(u32::MAX);
                window.revision = revision;
                due.push(stream);
            }
        }
        self.revision = self.open.values().map(|it| it.revision).min();
        self.next_round = now + PAUSE;
        due
    }
}
