//! Catch-up: reads the history for an unsynced watcher, one step at a time.

use super::config::HubConfig;
use super::event::{Event, previous_of};
use super::large_revision::LargeEvents;
use super::large_revision::{LargeRevisions, Selection};
use super::response::Parts;
use super::watcher::Watcher;
use crate::mvcc::{Record, View};
use crate::sizes::Size;

/// The result of one step.
pub(super) struct CatchUp {
    pub(super) events: Option<Parts>,
    /// The first revision that was not read.
    pub(super) next: i64,
}

/// Reads whole revisions, starting at the watcher's next revision. Stops when the response is full, the step's limit on
/// changes is reached, or the view ends. `streams` is the number of streams that share the hub.
pub(super) fn read(
    view: &View,
    watcher: &Watcher,
    settings: &HubConfig,
    streams: usize,
    large: &mut LargeRevisions,
) -> CatchUp {
    assert!(
        watcher.next >= view.compact_revision(),
        "compacted revisions are not read"
    );
    let mut batch = Batch {
        bytes_max: settings.stream_share(streams),
        ..Batch::default()
    };
    let next = match &watcher.range.end {
        None => read_key(view, watcher, &mut batch, settings.step_changes()),
        Some(_) => read_range(view, watcher, &mut batch, settings),
    };
    if next == watcher.next {
        let events = large.events(
            view,
            next,
            Selection::of(view, view.log.records(next), watcher),
            watcher.options.previous,
            settings,
        );
        return CatchUp {
            events: Some(Parts::Large(events.into())),
            next: next + 1,
        };
    }
    CatchUp {
        events: batch.into_parts(view),
        next,
    }
}

/// Reads the history of a single key. The cost does not depend on changes of other keys.
fn read_key<'a>(
    view: &'a View,
    watcher: &Watcher,
    batch: &mut Batch<'a>,
    changes_max: usize,
) -> i64 {
    let history = view.keyspace.get(watcher.range.start.as_bytes());
    let records = history.into_iter().flat_map(|it| it.since(watcher.next));
    let mut last = 0;
    for (looked_at, record) in (0..).zip(records) {
        let revision = record.mod_revision();
        if revision > last {
            if batch.is_full() || looked_at >= changes_max {
                return revision;
            }
            batch.revisions += 1;
            last = revision;
        }
        batch.add(view, watcher, record);
    }
    view.revision() + 1
}

/// Stops before a revision that is too large for one step, also if that is the first.
fn read_range<'a>(
    view: &'a View,
    watcher: &Watcher,
    batch: &mut Batch<'a>,
    settings: &HubConfig,
) -> i64 {
    let mut looked_at = 0;
    for revision in watcher.next..=view.revision() {
        if batch.is_full() || looked_at >= settings.step_changes() {
            return revision;
        }
        let records = view.log.records(revision);
        assert!(
            revision <= view.compact_revision().max(1) || !records.is_empty(),
            "revision {revision} is not compacted, so it has events"
        );
        looked_at += records.len();
        let (before, bytes_before) = (batch.events.len(), batch.bytes);
        let selection = Selection::of(view, records, watcher);
        let are_too_many = selection.len() > settings.step_changes();
        for index in selection {
            if are_too_many || batch.bytes - bytes_before > settings.step_bytes() {
                batch.events.truncate(before);
                batch.bytes = bytes_before;
                return revision;
            }
            batch.add(view, watcher, &records[index]);
        }
        batch.revisions += usize::from(batch.events.len() > before);
    }
    view.revision() + 1
}

/// The events of one response.
#[derive(Default)]
struct Batch<'a> {
    events: Vec<Event<'a>>,
    /// Their encoded size.
    bytes: usize,
    revisions: usize,
    bytes_max: usize,
}

impl<'a> Batch<'a> {
    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
            || Size::WatchRevisions.is_reached(self.revisions, BATCH_REVISIONS)
    }

    fn add(&mut self, view: &'a View, watcher: &Watcher, record: &'a Record) {
        if !watcher.options.matches(record) {
            return;
        }
        let previous = watcher
            .options
            .previous
            .then(|| previous_of(view, record))
            .flatten();
        let event = Event { record, previous };
        self.bytes += event.entry_len();
        self.events.push(event);
    }

    fn into_parts(self, view: &View) -> Option<Parts> {
        let is_oversize = self.bytes > self.bytes_max.saturating_add(COPIED_EXCESS_BYTES);
        if is_oversize || self.events.iter().any(Event::lacks_value) {
            return Some(Parts::Large(LargeEvents::of(view, &self.events).into()));
        }
        let mut bytes = Vec::with_capacity(self.bytes);
        let ends = Vec::from_iter(self.events.into_iter().map(|event| {
            event.encode(&mut bytes);
            bytes.len()
        }));
        (!ends.is_empty()).then_some(Parts::Packed { bytes, ends })
    }
}

/// Maximum number of revisions in one response, as in etcd.
const BATCH_REVISIONS: usize = 1000;

/// The last revision of a response may exceed the share of its stream. Beyond so many bytes the response is not encoded
/// yet, because the server may have no memory for that.
const COPIED_EXCESS_BYTES: usize = 32 << 10;
