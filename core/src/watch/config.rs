//! The limits of a hub.

use std::time::Duration;

use crate::failpoint::Failpoints;

/// Copying so many bytes counts as much as one change.
pub(super) const BYTES_PER_CHANGE: usize = 512;

/// The configuration of a hub.
#[derive(Clone, Copy, Debug)]
pub struct HubConfig {
    /// The interval of progress notifications. Only watchers without events in between get them.
    pub progress_interval: Duration,
    /// Responses are fragmented at this size, if the watcher allows it.
    pub fragment_bytes: usize,
    /// Maximum size of queued responses for one stream, in bytes. Above it, live events are not queued and their
    /// watchers read the history. One response may exceed it, because a revision is never split.
    pub stream_bytes_max: usize,
    /// The same for all streams of the hub together. If there are many, each gets an equal part of it.
    pub hub_bytes_max: usize,
    /// Number of changes that one step reads or encodes.
    pub changes_per_step: u32,
    /// Maximum number of events of one revision, summed over all watchers, that are queued. Above it, all watchers read
    /// the revision from the history. Many changes for many watchers would need too much memory.
    pub events_per_revision_max: usize,
    /// The injected fault.
    #[cfg(feature = "failpoints")]
    pub failpoints: Failpoints,
}

impl HubConfig {
    /// A configuration with limits for a server. A step through the history takes a few hundred microseconds at most.
    pub fn new(progress_interval: Duration, fragment_bytes: usize) -> Self {
        Self {
            progress_interval,
            fragment_bytes,
            stream_bytes_max: 256 << 10,
            hub_bytes_max: 64 << 20,
            changes_per_step: 4096,
            events_per_revision_max: 1 << 18,
            #[cfg(feature = "failpoints")]
            failpoints: Failpoints::default(),
        }
    }

    pub(super) fn step_changes(&self) -> usize {
        self.changes_per_step.max(1) as usize
    }

    /// The bytes that one step encodes.
    pub(super) fn step_bytes(&self) -> usize {
        self.step_changes() * BYTES_PER_CHANGE
    }

    /// The maximum size of the queued responses of each of so many streams, in bytes. An empty queue always has room.
    pub(super) fn stream_share(&self, streams: usize) -> usize {
        match streams.saturating_mul(self.stream_bytes_max) <= self.hub_bytes_max {
            true => self.stream_bytes_max,
            false => (self.hub_bytes_max / streams).max(1),
        }
    }

    /// The failpoints of this hub.
    #[cfg(feature = "failpoints")]
    pub(super) fn failpoints(&self) -> Failpoints {
        self.failpoints
    }

    /// The failpoints of this hub.
    #[cfg(not(feature = "failpoints"))]
    pub(super) fn failpoints(&self) -> Failpoints {
        Failpoints::default()
    }
}
