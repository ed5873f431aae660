//! Hub: all watchers of one connection thread, and the responses for each stream.

mod dispatch;
mod progress;

use std::collections::BTreeSet;
use std::time::Duration;

use metastore_proto::etcdserverpb::WatchCreateRequest;
use slab::Slab;

use super::catch_up::{self, CatchUp};
use super::config::HubConfig;
use super::index::Index;
use super::large_revision::LargeRevisions;
use super::progress_windows::ProgressWindows;
use super::response::{Content, Events, Response};
use super::stream::Stream;
use super::watcher::{WatchOptions, Watcher, range_of};
use crate::api::error::AuthError;
use crate::api::key::KeyRange;
use crate::mvcc::View;

/// Serves watch streams from published views.
///
/// The caller must follow these rules:
/// 1. Pass the newest published view to every method that takes a [`View`]. A view older than a previous one changes
///    nothing. Views may be skipped, except for the first view with each compact revision, because only that one still
///    has the events before the compact revision. If it is skipped, a synced watcher may be cancelled as compacted.
/// 2. Call [`Hub::next`] for a stream whenever its reader can accept a response, until it returns [`Next::Idle`]. When
///    the stream has something to send again, [`Hub::take_ready`] returns it once.
/// 3. Call [`Hub::handle_timeout`] at the time given by [`Hub::poll_timeout`], and after new views.
///
/// As soon as the hub gets a view, it queues the new events for all synced watchers. If a stream's queue is full, its
/// watchers read those events from the history later. A slow reader therefore uses bounded memory, misses nothing, and
/// does not delay other readers.
///
/// Progress notifications go through the same queue, behind all the events that they cover.
#[derive(Debug)]
pub struct Hub {
    settings: HubConfig,
    streams: Slab<Stream>,
    watchers: Slab<Watcher>,
    index: Index,
    large: LargeRevisions,
    /// The newest revision that was sent to synced watchers.
    tail: i64,
    ready: Vec<StreamKey>,
    /// Streams with progress notifications, ordered by the time of the next one.
    progress: BTreeSet<(Duration, usize)>,
    windows: ProgressWindows,
    /// Number of watchers created so far.
    serial: u64,
    /// Buffer that is reused for each revision.
    found: Vec<u32>,
}

/// Identifies an open stream of a hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamKey(usize);

/// The result of [`Hub::next`].
#[derive(Debug)]
pub enum Next {
    /// A response to send.
    Response(Response),
    /// No response is ready yet, but the stream has more work to do. Call again after serving other streams.
    Again,
    /// There is nothing to send until [`Hub::take_ready`] returns the stream.
    Idle,
}

impl StreamKey {
    /// The number of the stream. It is small and is reused after the stream is closed.
    pub fn index(self) -> usize {
        self.0
    }
}

impl Hub {
    /// Creates a hub whose live events start after the revision of `view`.
    pub fn new(settings: HubConfig, view: &View) -> Self {
        Self {
            settings,
            streams: Slab::new(),
            watchers: Slab::new(),
            index: Index::new(),
            large: LargeRevisions::default(),
            tail: view.revision(),
            ready: Vec::new(),
            progress: BTreeSet::new(),
            windows: ProgressWindows::default(),
            serial: 0,
            found: Vec::new(),
        }
    }

    pub(super) fn set_bytes_max(&mut self, bytes: usize) {
        self.settings.hub_bytes_max = bytes;
    }

    /// Number of open streams.
    pub fn streams(&self) -> usize {
        self.streams.len()
    }

    /// Number of watchers.
    pub fn watchers(&self) -> usize {
        self.watchers.len()
    }

    /// For each unsynced watcher, the number of revisions that it has yet to read.
    pub fn lags(&self) -> impl Iterator<Item = i64> {
        let keys = self
            .streams
            .iter()
            .flat_map(|(_, it)| it.unsynced_watchers());
        let watchers = keys.filter_map(|(key, serial)| {
            self.watchers
                .get(key as usize)
                .filter(|it| it.serial == serial)
        });
        watchers
            .filter(|it| it.unsynced)
            .map(|it| self.tail + 1 - it.next)
    }

    /// Lists every watcher as its stream, its key range and the number of revisions that it has yet to read.
    pub fn list(&self) -> impl Iterator<Item = (StreamKey, KeyRange<'_>, i64)> {
        self.watchers.iter().map(|(_, it)| {
            let next = if it.unsynced { it.next } else { self.tail + 1 };
            (it.stream, it.range.as_range(), self.tail + 1 - next)
        })
    }

    /// Whether a stream has any watcher.
    pub fn has_watchers(&self, stream: StreamKey) -> bool {
        !self.streams[stream.0].watchers.is_empty()
    }

    /// Size of the queued responses of a stream, in bytes. Shared events count in full.
    pub fn waiting_bytes(&self, stream: StreamKey) -> usize {
        self.streams[stream.0].waiting_bytes()
    }

    /// The approximate memory, in bytes, of a stream's watchers and of the ids that its compacted watchers still
    /// reserve.
    pub fn watcher_bytes(&self, stream: StreamKey) -> usize {
        let open = &self.streams[stream.0];
        open.watcher_bytes + 2 * size_of::<i64>() * open.compacted_ids.len()
    }

    /// Rejects a create request with `reason`. Call this instead of [`Hub::create`].
    pub fn reject(&mut self, stream: StreamKey, reason: &'static str) {
        self.respond(stream, INVALID_WATCH_ID, Content::Refused(reason));
    }

    /// Opens a stream.
    pub fn open(&mut self) -> StreamKey {
        StreamKey(self.streams.insert(Stream::new()))
    }

    /// Closes a stream and removes its watchers.
    pub fn close(&mut self, stream: StreamKey) {
        let closed = self.streams.remove(stream.0);
        for watcher in closed.watchers.into_values() {
            let watcher = self.watchers.remove(watcher as usize);
            self.remove_from_index(&watcher);
        }
        self.progress.remove(&(closed.progress_at, stream.0));
        self.windows.close(stream.0);
        self.ready.retain(|ready| *ready != stream);
    }

    /// Creates a watcher, and queues either the confirmation or the error.
    pub fn create(
        &mut self,
        view: &View,
        now: Duration,
        stream: StreamKey,
        request: &WatchCreateRequest,
    ) {
        self.advance(view);
        match self.add_watcher(now, stream, request) {
            Err(reason) => self.reject(stream, reason),
            Ok(watcher) => {
                let Watcher {
                    id,
                    unsynced,
                    serial,
                    ..
                } = self.watchers[watcher as usize];
                self.respond(stream, id, Content::Created);
                if unsynced {
                    self.streams[stream.0].add_unsynced(watcher, serial);
                }
            }
        }
    }

    /// Cancels a watcher and confirms it. Does nothing if the stream has no such watcher.
    pub fn cancel(&mut self, view: &View, stream: StreamKey, watch_id: i64) {
        self.advance(view);
        let open = &mut self.streams[stream.0];
        if let Some(&watcher) = open.watchers.get(&watch_id) {
            self.remove(watcher);
        } else if !open.compacted_ids.remove(&watch_id) {
            return;
        }
        self.respond(stream, watch_id, Content::Canceled);
    }

    /// Cancels the watchers whose caller no longer has permission to read their range.
    pub(super) fn cancel_denied(
        &mut self,
        authorize: impl Fn(StreamKey, KeyRange<'_>) -> Result<(), AuthError>,
    ) {
        let denied = self.watchers.iter().filter_map(|(key, it)| {
            let error = authorize(it.stream, it.range.as_range()).err()?;
            Some((key_of(key), it.stream, it.id, error))
        });
        for (watcher, stream, id, error) in denied.collect::<Vec<_>>() {
            self.remove(watcher);
            self.respond(stream, id, Content::Denied(error));
        }
    }

    /// Queues the events that `view` adds, for all synced watchers.
    pub fn advance(&mut self, view: &View) {
        if self.watchers.is_empty() {
            self.tail = self.tail.max(view.revision());
        }
        while self.tail < view.revision() {
            let revision = self.tail + 1;
            match view.log.records(revision) {
                [] => {
                    self.handle_missing_log(view);
                    self.tail = view.revision();
                    return;
                }
                [record] => self.dispatch_one(view, record),
                records => self.dispatch_many(view, records),
            }
            self.tail = revision;
        }
    }

    /// Returns the next response for the reader of a stream.
    ///
    /// # Panics
    /// If `view` is older than a previous one.
    pub fn next(&mut self, view: &View, stream: StreamKey) -> Next {
        self.advance(view);
        assert!(self.tail == view.revision(), "the view is the newest one");
        loop {
            self.send_window_progress(stream);
            if let Some(response) = self.streams[stream.0].take() {
                return self.prepare(stream, response);
            }
            let Some(unsynced) = self.streams[stream.0].next_unsynced() else {
                self.streams[stream.0].notified = false;
                return Next::Idle;
            };
            if let Some(next) = self.read_history(view, stream, unsynced) {
                return next;
            }
        }
    }

    /// The streams that became ready since they were last idle.
    pub fn take_ready(&mut self) -> impl Iterator<Item = StreamKey> + '_ {
        let streams = &self.streams;
        // Skip streams that were read to the end in the meantime.
        self.ready
            .drain(..)
            .filter(|ready| streams[ready.0].notified)
    }

    /// See [`WatchStreams::end_slow`](super::WatchStreams::end_slow).
    pub(super) fn end_slow(&mut self, view: &View, now: Duration, patience: Duration) -> usize {
        let streams = self.streams.iter_mut();
        let slow = Vec::from_iter(streams.filter_map(|(key, it)| {
            let since = it.holds_compacted_since(view.compact_revision(), now)?;
            (since + patience <= now).then_some(key)
        }));
        for &key in &slow {
            for watcher in Vec::from_iter(self.streams[key].watchers.values().copied()) {
                self.remove(watcher);
            }
            self.streams[key] = Stream::new();
            self.streams[key].is_too_slow = true;
        }
        self.large.forget_unused();
        slow.len()
    }

    pub(super) fn is_too_slow(&self, stream: StreamKey) -> bool {
        self.streams[stream.0].is_too_slow
    }

    /// Adds a new watcher.
    fn add_watcher(
        &mut self,
        now: Duration,
        stream: StreamKey,
        request: &WatchCreateRequest,
    ) -> Result<u32, &'static str> {
        if request.start_revision < 0 {
            return Err(COMPACTED);
        }
        let range = range_of(request).ok_or(EMPTY_RANGE)?;
        let open = &mut self.streams[stream.0];
        let id = match request.watch_id {
            0 => open.choose_id(),
            id if open.uses(id) => return Err(DUPLICATE_ID),
            id => id,
        };
        let start = request.start_revision;
        let options = WatchOptions::of(request);
        self.serial += 1;
        let entry = self.watchers.vacant_entry();
        let key = key_of(entry.key());
        let position = self.index.insert(&range, key);
        let watcher = entry.insert(Watcher {
            stream,
            id,
            serial: self.serial,
            range,
            position,
            start,
            next: if start == 0 { self.tail + 1 } else { start },
            unsynced: (1..=self.tail).contains(&start),
            quiet: true,
            options,
        });
        open.watcher_bytes += watcher.memory_bytes();
        open.watchers.insert(id, key);
        open.latest_start = open.latest_start.max(start);
        if options.progress {
            open.progress_watchers.insert(id, key);
            if open.progress_watchers.len() == 1 {
                let at = now + self.interval_of(stream.0);
                self.streams[stream.0].progress_at = at;
                self.progress.insert((at, stream.0));
            }
        }
        Ok(key)
    }

    fn remove(&mut self, watcher: u32) {
        let removed = self.watchers.remove(watcher as usize);
        let open = &mut self.streams[removed.stream.0];
        open.watcher_bytes -= removed.memory_bytes();
        open.watchers.remove(&removed.id);
        open.unsynced -= usize::from(removed.unsynced);
        if removed.options.progress {
            open.progress_watchers.remove(&removed.id);
            if open.progress_watchers.is_empty() {
                self.progress.remove(&(open.progress_at, removed.stream.0));
            }
        }
        self.remove_from_index(&removed);
    }

    fn remove_from_index(&mut self, removed: &Watcher) {
        if let Some(moved) = self.index.remove(&removed.range, removed.position) {
            self.watchers[moved as usize].position = removed.position;
        }
    }

    fn respond(&mut self, stream: StreamKey, watch_id: i64, content: Content) {
        let response = Response::new(watch_id, self.tail, content);
        self.streams[stream.0].put(response);
        self.notify(stream);
    }

    fn notify(&mut self, stream: StreamKey) {
        if !std::mem::replace(&mut self.streams[stream.0].notified, true) {
            self.ready.push(stream);
        }
    }

    /// Handles a view whose log does not reach back to the tail. The watchers read what is left of the history.
    fn handle_missing_log(&mut self, view: &View) {
        let compact_revision = view.compact_revision();
        assert!(
            self.tail + 1 < compact_revision,
            "revision {} is not compacted at {compact_revision}, so the view has it",
            self.tail + 1
        );
        self.mark_unsynced(self.tail + 1, view.revision());
    }

    /// Number of unsynced watchers.
    #[cfg(test)]
    pub(super) fn unsynced(&self) -> usize {
        let all = self.watchers.iter();
        all.filter(|(_, watcher)| watcher.unsynced).count()
    }

    /// Makes all synced watchers that wait for one of these revisions unsynced.
    fn mark_unsynced(&mut self, first: i64, last: i64) {
        let mut streams = Vec::new();
        let synced = self.watchers.iter_mut().filter(|(_, it)| !it.unsynced);
        for (key, watcher) in synced {
            watcher.next = watcher.next.max(first);
            if watcher.next <= last {
                watcher.unsynced = true;
                self.streams[watcher.stream.0].add_unsynced(key_of(key), watcher.serial);
                streams.push(watcher.stream);
            }
        }
        for stream in streams {
            self.notify(stream);
        }
    }

    /// Reads the next part of the history for a watcher. `None` if the watcher was removed, or became synced without an
    /// event.
    fn read_history(
        &mut self,
        view: &View,
        stream: StreamKey,
        (key, serial): (u32, u64),
    ) -> Option<Next> {
        let watcher = self.watchers.get_mut(key as usize);
        let watcher = watcher.filter(|it| it.serial == serial)?;
        let id = watcher.id;
        let compact_revision = view.compact_revision();
        if watcher.next < compact_revision {
            self.remove(key);
            // For clients the id is in use until they cancel the watcher.
            self.streams[stream.0].compacted_ids.insert(id);
            let content = Content::Compacted { compact_revision };
            return Some(Next::Response(Response::new(id, 0, content)));
        }
        let CatchUp { events, next } = catch_up::read(
            view,
            watcher,
            &self.settings,
            self.streams.len(),
            &mut self.large,
        );
        watcher.next = next;
        watcher.unsynced = next <= self.tail;
        let open = &mut self.streams[stream.0];
        if watcher.unsynced {
            open.requeue_unsynced(key, serial);
        } else {
            open.unsynced -= 1;
        }
        let Some(parts) = events else {
            return watcher.unsynced.then_some(Next::Again);
        };
        watcher.quiet = false;
        let events = Events::new(parts, watcher.options.fragments);
        // Some clients, such as APISIX, resume after the revision in the header. So unlike etcd's, it covers no later event.
        let response = Response::new(id, next - 1, Content::Events(events));
        Some(self.prepare(stream, response))
    }

    /// Returns what can be sent of a response now, and puts the rest back into the queue.
    fn prepare(&mut self, stream: StreamKey, mut response: Response) -> Next {
        if !response.measure() {
            self.large.step();
            self.streams[stream.0].put_back(response);
            return Next::Again;
        }
        if let Content::Events(events) = &mut response.content
            && let Some(rest) = events.cut(self.settings.fragment_bytes)
        {
            let rest = Response::new(response.watch_id, response.revision, Content::Events(rest));
            self.streams[stream.0].put_back(rest);
        }
        Next::Response(response)
    }
}

fn key_of(index: usize) -> u32 {
    u32::try_from(index).expect("memory holds fewer than 2^32 watchers")
}

/// The watch id in responses that belong to no watcher.
pub const INVALID_WATCH_ID: i64 = -1;
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
