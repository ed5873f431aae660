//! Progress notifications: on request, periodically, and in the window after a request.
//!
//! Each one names the hub's newest revision, goes only to synced watchers, and is queued behind their events. So it is
//! never ahead of a watcher's events, and never below an earlier response.

use std::time::Duration;

use super::{Hub, INVALID_WATCH_ID, StreamKey};
use crate::mvcc::View;
use crate::watch::intervals::split_mix;
use crate::watch::response::Content;

impl Hub {
    /// Queues a progress notification for the stream, provided that all its watchers are synced and the store has
    /// reached their start revisions. It also opens the stream's
    /// [progress window](crate::watch::HubConfig::progress_window).
    pub fn request_progress(&mut self, view: &View, now: Duration, stream: StreamKey) {
        self.advance(view);
        let open = &self.streams[stream.0];
        if !open.progress_watchers.is_empty() && !self.settings.progress_window.is_zero() {
            let until = now + self.settings.progress_window;
            self.windows.open(stream.0, self.tail, until);
        }
        let is_before_start = |watcher: &u32| self.watchers[*watcher as usize].start > self.tail;
        let any_before_start =
            open.latest_start > self.tail && open.watchers.values().any(is_before_start);
        if !open.watchers.is_empty() && open.unsynced == 0 && !any_before_start {
            self.respond(stream, INVALID_WATCH_ID, Content::Progress);
        }
    }

    /// Tells the watchers of a stream that is about to end where to resume. Returns `false`, and does nothing, while one of
    /// them is unsynced.
    ///
    /// A client resumes after the revision of a notification. One for the whole stream would thus rewind a watcher that starts
    /// in the future, so the others get their own then.
    pub fn announce_resumption(&mut self, view: &View, stream: StreamKey) -> bool {
        self.advance(view);
        let open = &self.streams[stream.0];
        if open.unsynced > 0 {
            return false;
        }
        let watchers = open
            .watchers
            .values()
            .map(|it| &self.watchers[*it as usize]);
        let started = watchers.filter(|it| it.start <= self.tail);
        let mut ids = Vec::from_iter(started.map(|it| it.id));
        if !ids.is_empty() && ids.len() == open.watchers.len() {
            ids = vec![INVALID_WATCH_ID];
        }
        for id in ids {
            self.respond(stream, id, Content::Progress);
        }
        true
    }

    /// When to call [`Hub::handle_timeout`]. Any call with a new view may bring this time forward.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let periodic = self.progress.first().map(|(at, _)| *at);
        periodic
            .into_iter()
            .chain(self.windows.deadline(self.tail))
            .min()
    }

    /// Sends the progress notifications that are due.
    pub fn handle_timeout(&mut self, view: &View, now: Duration) {
        self.advance(view);
        self.large.step();
        while let Some(&(at, key)) = self.progress.first()
            && at <= now
        {
            let next = now + self.interval_of(key);
            self.progress.remove(&(at, key));
            self.progress.insert((next, key));
            self.streams[key].progress_at = next;
            self.send_progress(StreamKey(key));
        }
        let watchers = |key: usize| self.streams[key].progress_watchers.len();
        for key in self.windows.take_due(self.tail, now, watchers) {
            self.streams[key].set_progress_due();
            self.notify(StreamKey(key));
        }
    }

    /// Queues one notification of the stream's progress window, if one is due.
    pub(super) fn send_window_progress(&mut self, stream: StreamKey) {
        while let Some(key) = self.streams[stream.0].next_progress_due() {
            let watcher = &mut self.watchers[key as usize];
            // This skips a watcher that knows the revision, and one that starts after it.
            if !watcher.unsynced && watcher.next <= self.tail {
                watcher.next = self.tail + 1;
                let id = watcher.id;
                return self.respond(stream, id, Content::Progress);
            }
        }
    }

    fn send_progress(&mut self, stream: StreamKey) {
        let mut notified_ids = Vec::new();
        for &watcher in self.streams[stream.0].progress_watchers.values() {
            let watcher = &mut self.watchers[watcher as usize];
            let caught_up = !watcher.unsynced && watcher.start <= self.tail;
            if std::mem::replace(&mut watcher.quiet, true) && caught_up {
                notified_ids.push(watcher.id);
            }
        }
        for id in notified_ids {
            // If the reader is behind, another progress notification is useless.
            if self.streams[stream.0].has_room(self.settings.stream_share(self.streams.len())) {
                self.respond(stream, id, Content::Progress);
            }
        }
    }

    /// The progress interval of a stream. It varies, so that not all streams send at the same time.
    pub(super) fn interval_of(&self, stream: usize) -> Duration {
        let jitter = u32::try_from(split_mix(stream as u64) % 1024).expect("a number below 1,024");
        self.settings.progress_interval + self.settings.progress_interval / 10 * jitter / 1024
    }
}
