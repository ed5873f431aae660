//! The limits of a hub.

use std::time::Duration;

/// Copying this many bytes counts as one change towards the limit of a step.
pub(super) const BYTES_PER_CHANGE: usize = 512;

/// The configuration of a hub.
#[derive(Clone, Copy, Debug)]
pub struct HubConfig {
    /// The interval between progress notifications. A watcher gets one only if it had no events during the interval.
    pub progress_interval: Duration,
    /// For this long after a progress request, the stream's watchers with `progress_notify` are told whenever the revision
    /// advances. etcd has no such window, and zero turns it off.
    pub progress_window: Duration,
    /// The size in bytes at which responses are fragmented, if the watcher allows it.
    pub fragment_bytes: usize,
    /// The maximum size of one stream's queued responses, in bytes. Beyond it, live events are not queued and their
    /// watchers become unsynced. One response may exceed the limit, because a revision is never split.
    pub stream_bytes_max: usize,
    /// The maximum size of the queued responses of all streams together, in bytes. When there are many streams, it is
    /// divided equally among them.
    pub hub_bytes_max: usize,
    /// Number of changes that one step reads or encodes.
    pub changes_per_step: u32,
    /// The maximum number of events that one revision may queue, summed over all watchers. Beyond it, the watchers read
    /// the revision from the history instead, which bounds the memory needed for many changes with many watchers.
    pub events_per_revision_max: usize,
}

impl HubConfig {
    /// A configuration with limits for a server, and without a progress window. A step through the history
    /// takes a few hundred microseconds at most.
    pub fn new(progress_interval: Duration, fragment_bytes: usize) -> Self {
        Self {
            progress_interval,
            progress_window: Duration::ZERO,
            fragment_bytes,
            stream_bytes_max: 256 << 10,
            hub_bytes_max: 64 << 20,
            changes_per_step: 4096,
            events_per_revision_max: 1 << 18,
        }
    }

    pub(super) fn step_changes(&self) -> usize {
        self.changes_per_step.max(1) as usize
    }

    /// The bytes that one step encodes.
    pub(super) fn step_bytes(&self) -> usize {
        self.step_changes() * BYTES_PER_CHANGE
    }

    /// The limit on each stream's queued responses, in bytes, when the hub has `streams` streams. It is at least 1, so
    /// an empty queue always accepts a response.
    pub(super) fn stream_share(&self, streams: usize) -> usize {
        match streams.saturating_mul(self.stream_bytes_max) <= self.hub_bytes_max {
            true => self.stream_bytes_max,
            false => (self.hub_bytes_max / streams).max(1),
        }
    }
}
