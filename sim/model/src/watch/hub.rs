//! A simple model of the watch hub for tests. It keeps a list of watchers, and searches the whole history every time.
//!
//! The model sends nothing. It computes which events each watcher must receive and which responses are allowed. The
//! real hub may lag by any amount, as long as the test reports its progress with [`WatchModel::delivered`].

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::WatchCreateRequest;
use metastore_proto::etcdserverpb::watch_create_request::FilterType;
use metastore_proto::mvccpb::event::EventType;
use metastore_proto::mvccpb::{Event, KeyValue};

use crate::keys::in_range;

/// The index of a watcher among all watchers ever created.
pub type Handle = usize;

/// The model of a hub. It starts without watchers, at revision 1.
pub struct WatchModel {
    /// Events by revision. Their previous values are ignored. Revisions 0 and 1 have none.
    revisions: Vec<Vec<Event>>,
    compactions: Vec<i64>,
    watchers: Vec<ModelWatcher>,
    /// The next watch id that the server chooses, by stream.
    next_ids: BTreeMap<u64, i64>,
}

struct ModelWatcher {
    stream: u64,
    watch_id: i64,
    create: WatchCreateRequest,
    /// The first revision to receive.
    start: i64,
    /// The first revision that may not be delivered yet.
    needed: i64,
    /// Whether its start was compacted before it was created.
    starts_compacted: bool,
    /// The revision at which it was cancelled.
    ended: Option<i64>,
    /// Whether the client has cancelled it. Then its id is free.
    cancelled_by_client: bool,
}

/// A new watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Created {
    /// Its index in the model.
    pub handle: Handle,
    /// Its id on the stream.
    pub watch_id: i64,
    /// The revision in the header.
    pub revision: i64,
}

/// Whether a response is expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Due<T> {
    /// The response must not be sent.
    Never,
    /// The response may be sent, depending on whether a watcher of the stream is still unsynced.
    Perhaps(T),
    /// The response must be sent.
    Certainly(T),
}

impl Default for WatchModel {
    fn default() -> Self {
        WatchModel {
            revisions: vec![Vec::new(); 2],
            compactions: Vec::new(),
            watchers: Vec::new(),
            next_ids: BTreeMap::new(),
        }
    }
}

impl WatchModel {
    /// The newest revision.
    pub fn revision(&self) -> i64 {
        self.revisions.len() as i64 - 1
    }

    /// The compact revision. -1 before the first compaction.
    pub fn compact_revision(&self) -> i64 {
        self.compactions.last().copied().unwrap_or(-1)
    }

    /// Adds the changes of one command. Without changes there is no new revision.
    pub fn apply(&mut self, changes: &[Event]) {
        if changes.is_empty() {
            return;
        }
        for event in changes {
            assert_eq!(revision_of(event), self.revision() + 1);
        }
        self.revisions.push(changes.to_vec());
    }

    /// Adds a compaction that the store accepted.
    pub fn compact(&mut self, revision: i64) {
        assert!(self.compact_revision() < revision && revision <= self.revision());
        self.compactions.push(revision);
    }

    /// Creates a watcher, or returns all errors that apply. The hub may respond with any of them.
    pub fn create(
        &mut self,
        stream: u64,
        create: &WatchCreateRequest,
    ) -> Result<Created, Vec<&'static str>> {
        let mut create = create.clone();
        if create.key.is_empty() {
            create.key = vec![0];
        }
        let reasons = self.create_errors(stream, &create);
        if !reasons.is_empty() {
            return Err(reasons);
        }
        let revision = self.revision();
        let start = match create.start_revision {
            0 => revision + 1,
            requested => requested,
        };
        let watch_id = match create.watch_id {
            0 => self.choose_id(stream),
            requested => requested,
        };
        self.watchers.push(ModelWatcher {
            stream,
            watch_id,
            create,
            start,
            needed: start,
            starts_compacted: start < self.compact_revision(),
            ended: None,
            cancelled_by_client: false,
        });
        Ok(Created {
            handle: self.watchers.len() - 1,
            watch_id,
            revision,
        })
    }

    /// Cancels a watcher. Returns `None` if the stream has no such watcher, in which case the hub sends no response.
    pub fn cancel(&mut self, stream: u64, watch_id: i64) -> Option<Handle> {
        let handle = self.find(stream, watch_id)?;
        let revision = self.revision();
        let watcher = &mut self.watchers[handle];
        watcher.ended.get_or_insert(revision);
        watcher.cancelled_by_client = true;
        Some(handle)
    }

    /// Records that the client has received everything up to `revision`.
    pub fn delivered(&mut self, handle: Handle, revision: i64) {
        assert!(revision <= self.revision());
        let watcher = &mut self.watchers[handle];
        watcher.needed = watcher.needed.max(revision + 1);
    }

    /// Returns whether a watcher must be cancelled because of a compaction, and the compact revisions that the response
    /// may carry.
    pub fn compacted(&self, handle: Handle) -> Due<Vec<i64>> {
        let watcher = &self.watchers[handle];
        let is_above = |revision: &i64| *revision > watcher.needed;
        let revisions: Vec<i64> = self.compactions.iter().copied().filter(is_above).collect();
        match (
            watcher.ended,
            watcher.starts_compacted,
            revisions.is_empty(),
        ) {
            (Some(_), ..) | (None, false, true) => Due::Never,
            (None, true, _) => Due::Certainly(revisions),
            (None, false, false) => Due::Perhaps(revisions),
        }
    }

    /// Records that the hub cancelled a watcher as compacted at this revision. The id stays in use until the client
    /// cancels it.
    pub fn cancel_compacted(&mut self, handle: Handle, revision: i64) -> Result<(), String> {
        match self.compacted(handle) {
            Due::Perhaps(allowed) | Due::Certainly(allowed) if allowed.contains(&revision) => {
                self.watchers[handle].ended = Some(self.revision());
                Ok(())
            }
            due => Err(format!(
                "watcher {handle} was cancelled at {revision}, expected {due:?}"
            )),
        }
    }

    /// The expected response to a progress request. There is none if the stream has no watchers, or if the store has
    /// not reached the start revision of one of them.
    pub fn progress(&self, stream: u64) -> Due<i64> {
        let revision = self.revision();
        let running = self.watchers.iter();
        let running = running.filter(|watcher| watcher.stream == stream && watcher.ended.is_none());
        let mut count = 0;
        let mut caught_up = true;
        for watcher in running {
            count += 1;
            if watcher.create.start_revision > revision || watcher.starts_compacted {
                return Due::Never;
            }
            caught_up &= watcher.needed > revision;
        }
        match (count, caught_up) {
            (0, _) => Due::Never,
            (_, true) => Due::Certainly(revision),
            (_, false) => Due::Perhaps(revision),
        }
    }

    /// All events that a watcher must receive up to now, or until it was cancelled.
    pub fn must_receive(&self, handle: Handle) -> Vec<Event> {
        let watcher = &self.watchers[handle];
        let mut events = Vec::new();
        let last = watcher.ended.unwrap_or(self.revision());
        for event in self.revisions.iter().flatten() {
            let kv = event.kv.as_ref().expect("every event has a record");
            let revision = kv.mod_revision;
            let is_in_time =
                watcher.start <= revision && revision <= last && !watcher.starts_compacted;
            if !is_in_time || !matches(&watcher.create, event) {
                continue;
            }
            let created = kv.create_revision == revision;
            let requested = watcher.create.prev_kv && !created;
            events.push(Event {
                prev_kv: requested
                    .then(|| self.record_before(revision, &kv.key))
                    .flatten(),
                ..event.clone()
            });
        }
        events
    }

    /// Checks all events that a watcher received. `drained` means that the hub has nothing more to send.
    ///
    /// A cancelled watcher may miss whole revisions at the end. Previous values may be missing if they were compacted.
    pub fn check(&self, handle: Handle, received: &[Event], drained: bool) -> Result<(), String> {
        let watcher = &self.watchers[handle];
        let due = self.must_receive(handle);
        for (index, event) in received.iter().enumerate() {
            let expected = due.get(index);
            let without_previous = expected.map(|expected| Event {
                prev_kv: None,
                ..expected.clone()
            });
            let compacted =
                expected.is_some_and(|expected| revision_of(expected) <= self.compact_revision());
            if expected != Some(event) && !(compacted && without_previous.as_ref() == Some(event)) {
                return Err(format!(
                    "watcher {handle}, event {index}: {event:?}, expected {expected:?}"
                ));
            }
        }
        let Some(missing) = due.get(received.len()) else {
            return Ok(());
        };
        let may_miss_events = !drained || watcher.ended.is_some();
        let is_split = received.last().map(revision_of) == Some(revision_of(missing));
        match may_miss_events && !is_split && revision_of(missing) >= watcher.needed {
            true => Ok(()),
            false => Err(format!("watcher {handle} misses {missing:?}")),
        }
    }

    fn create_errors(&self, stream: u64, create: &WatchCreateRequest) -> Vec<&'static str> {
        let mut reasons = Vec::new();
        let end = &create.range_end;
        if !end.is_empty() && *end != [0] && *end <= create.key {
            reasons.push("mvcc: watcher range is empty");
        }
        if create.watch_id != 0 && self.find(stream, create.watch_id).is_some() {
            reasons.push("mvcc: duplicate watch ID provided on the WatchStream");
        }
        if create.start_revision < 0 {
            reasons.push("etcdserver: mvcc: required revision has been compacted");
        }
        reasons
    }

    fn choose_id(&mut self, stream: u64) -> i64 {
        let mut id = self.next_ids.get(&stream).copied().unwrap_or(0);
        while self.find(stream, id).is_some() {
            id += 1;
        }
        self.next_ids.insert(stream, id + 1);
        id
    }

    fn find(&self, stream: u64, watch_id: i64) -> Option<Handle> {
        self.watchers.iter().position(|watcher| {
            watcher.stream == stream && watcher.watch_id == watch_id && !watcher.cancelled_by_client
        })
    }

    /// The value of a key before a revision.
    fn record_before(&self, revision: i64, key: &[u8]) -> Option<KeyValue> {
        let mut of_key = self.revisions.iter().flatten().filter(|event| {
            let same_key = event.kv.as_ref().is_some_and(|kv| kv.key == key);
            same_key && revision_of(event) < revision
        });
        let last = of_key.next_back()?;
        last.kv
            .clone()
            .filter(|_| last.r#type == EventType::Put as i32)
    }
}

fn matches(create: &WatchCreateRequest, event: &Event) -> bool {
    let filter = match event.r#type == EventType::Put as i32 {
        true => FilterType::Noput,
        false => FilterType::Nodelete,
    };
    let key = &event.kv.as_ref().expect("every event has a record").key;
    in_range(key, &create.key, &create.range_end) && !create.filters.contains(&(filter as i32))
}

fn revision_of(event: &Event) -> i64 {
    event
        .kv
        .as_ref()
        .expect("every event has a record")
        .mod_revision
}

#[cfg(test)]
mod tests;
