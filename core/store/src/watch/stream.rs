//! Stream: the queued responses of one watch stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::response::Response;

/// The watchers of a stream and its queued responses.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) watchers: BTreeMap<i64, u32>,
    /// The ids of watchers that were cancelled as compacted. They stay reserved until the client cancels them too.
    pub(super) compacted_ids: BTreeSet<i64>,
    /// The memory of the watchers, in bytes.
    pub(super) watcher_bytes: usize,
    /// Number of unsynced watchers.
    pub(super) unsynced: usize,
    /// The watchers with progress notifications.
    pub(super) progress_watchers: BTreeMap<i64, u32>,
    /// How many of them the progress window has yet to visit, and the id of the last one that it has visited. They take
    /// turns, so that a slow reader hears of all of them.
    progress_due: usize,
    progress_cursor: i64,
    /// The time of the next progress notification. Valid if any watcher requested them.
    pub(super) progress_at: Duration,
    /// An upper bound of the start revisions of all watchers.
    pub(super) latest_start: i64,
    /// Whether the reader was notified of new responses.
    pub(super) notified: bool,
    /// Whether the stream has been ended, because its responses held compacted data.
    pub(super) is_too_slow: bool,
    /// The number of the first such response, and when it was first seen.
    outdated: Option<(u64, Duration)>,
    queue: VecDeque<Response>,
    /// The queue of unsynced watchers: key, serial, and the number of responses that must be taken before this watcher
    /// reads the history. It may contain removed watchers.
    history: VecDeque<(u32, u64, u64)>,
    queued_bytes: usize,
    /// Number of responses taken from the queue and put into it so far.
    taken: u64,
    put: u64,
    next_id: i64,
    /// Whether the history comes next, if there are queued responses too.
    history_is_next: bool,
    /// Whether the next response continues the last one.
    continues_last: bool,
}

impl Stream {
    pub(super) fn new() -> Self {
        Self {
            watchers: BTreeMap::new(),
            compacted_ids: BTreeSet::new(),
            watcher_bytes: 0,
            unsynced: 0,
            progress_watchers: BTreeMap::new(),
            progress_due: 0,
            progress_cursor: i64::MAX,
            progress_at: Duration::ZERO,
            latest_start: 0,
            notified: false,
            is_too_slow: false,
            outdated: None,
            queue: VecDeque::new(),
            history: VecDeque::new(),
            queued_bytes: 0,
            taken: 0,
            put: 0,
            next_id: 0,
            history_is_next: false,
            continues_last: false,
        }
    }

    /// Whether the queue holds fewer than `bytes_max` bytes, so that live events may be added.
    pub(super) fn has_room(&self, bytes_max: usize) -> bool {
        self.queued_bytes < bytes_max
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Since which call the same queued response has held data from before this compaction.
    pub(super) fn holds_compacted_since(
        &mut self,
        compact_revision: i64,
        now: Duration,
    ) -> Option<Duration> {
        let is_outdated = |it: &Response| {
            it.compact_revision()
                .is_some_and(|it| it < compact_revision)
        };
        let number = self.queue.iter().position(is_outdated);
        self.outdated = number
            .map(|it| self.taken + it as u64)
            .map(|number| match self.outdated {
                Some(same) if same.0 == number => same,
                _ => (number, now),
            });
        self.outdated.map(|it| it.1)
    }

    pub(super) fn put(&mut self, response: Response) {
        self.queued_bytes += response.memory_bytes();
        self.put += 1;
        self.queue.push_back(response);
    }

    /// Puts the rest of a fragmented response back at the front of the queue, because clients expect fragments to be
    /// consecutive.
    pub(super) fn put_back(&mut self, response: Response) {
        self.queued_bytes += response.memory_bytes();
        self.taken = self
            .taken
            .checked_sub(1)
            .expect("the response to the creation was taken before");
        self.continues_last = true;
        self.queue.push_front(response);
    }

    /// Takes the next queued response. Returns `None` if there is none, or if an unsynced watcher goes first.
    pub(super) fn take(&mut self) -> Option<Response> {
        if self.history_is_next && !self.continues_last && self.may_read_history() {
            return None;
        }
        self.history_is_next = true;
        self.continues_last = false;
        let response = self.queue.pop_front()?;
        self.queued_bytes -= response.memory_bytes();
        self.taken += 1;
        if self.queue.is_empty() {
            self.queue.shrink_to(IDLE_ENTRIES);
        }
        Some(response)
    }

    /// Queues a watcher that became unsynced, behind all queued responses.
    pub(super) fn add_unsynced(&mut self, watcher: u32, serial: u64) {
        self.unsynced += 1;
        self.history.push_back((watcher, serial, self.put));
    }

    /// The key and serial of the next watcher to read the history. The watcher may have been removed in the meantime.
    pub(super) fn next_unsynced(&mut self) -> Option<(u32, u64)> {
        if !self.may_read_history() {
            return None;
        }
        self.history_is_next = false;
        let (watcher, serial, _) = self.history.pop_front()?;
        if self.history.is_empty() {
            self.history.shrink_to(IDLE_ENTRIES);
        }
        Some((watcher, serial))
    }

    /// Queues a watcher that is still unsynced.
    pub(super) fn requeue_unsynced(&mut self, watcher: u32, serial: u64) {
        self.history.push_back((watcher, serial, self.taken));
    }

    /// The keys and serial numbers of the unsynced watchers. Removed watchers may be included, and their keys may have
    /// been given to new ones.
    pub(super) fn unsynced_watchers(&self) -> impl Iterator<Item = (u32, u64)> {
        self.history
            .iter()
            .map(|(watcher, serial, ..)| (*watcher, *serial))
    }

    /// Makes all watchers with progress notifications due for one.
    pub(super) fn set_progress_due(&mut self) {
        self.progress_due = self.progress_watchers.len();
    }

    /// The next watcher that is due for a progress notification. `None` while responses are queued, because it would be
    /// outdated by the time it is read.
    pub(super) fn next_progress_due(&mut self) -> Option<u32> {
        if !self.queue.is_empty() {
            return None;
        }
        self.progress_due = self.progress_due.checked_sub(1)?;
        let all = &self.progress_watchers;
        let later = all.range((Excluded(self.progress_cursor), Unbounded));
        let (&id, &watcher) = later.chain(all).next()?;
        self.progress_cursor = id;
        Some(watcher)
    }

    /// Whether a watch id is in use.
    pub(super) fn uses(&self, watch_id: i64) -> bool {
        self.watchers.contains_key(&watch_id) || self.compacted_ids.contains(&watch_id)
    }

    /// Chooses a free watch id. Freed ids are not reused.
    pub(super) fn choose_id(&mut self) -> i64 {
        while self.uses(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn may_read_history(&self) -> bool {
        let front = self.history.front();
        front.is_some_and(|(_, _, after)| *after <= self.taken)
    }
}

/// Capacity that the queues of an idle stream keep.
const IDLE_ENTRIES: usize = 4;
