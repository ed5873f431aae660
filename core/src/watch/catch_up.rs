//! Catch-up: reads the history for an unsynced watcher, one step at a time.

use super::config::HubConfig;
use super::event::{Event, previous_of};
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
        events: batch.into_parts(),
        next,
    }
}

/// Reads the history of a single key. The cost does not depend on changes of other keys.
fn read_key(view: &View, watcher: &Watcher, batch: &mut Batch, changes_max: usize) -> i64 {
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
fn read_range(view: &View, watcher: &Watcher, batch: &mut Batch, settings: &HubConfig) -> i64 {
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
        let (before, bytes_before) = (batch.ends.len(), batch.bytes.len());
        let selection = Selection::of(view, records, watcher);
        let are_too_many = selection.len() > settings.step_changes();
        for index in selection {
            if are_too_many || batch.bytes.len() - bytes_before > settings.step_bytes() {
                batch.ends.truncate(before);
                batch.bytes.truncate(bytes_before);
                return revision;
            }
            batch.add(view, watcher, &records[index]);
        }
        batch.revisions += usize::from(batch.ends.len() > before);
    }
    view.revision() + 1
}

/// The events of one response.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    revisions: usize,
    bytes_max: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes.len() >= self.bytes_max
            || Size::WatchRevisions.is_reached(self.revisions, BATCH_REVISIONS)
    }

    fn add(&mut self, view: &View, watcher: &Watcher, record: &Record) {
        if !watcher.options.matches(record) {
            return;
        }
        let previous = watcher
            .options
            .previous
            .then(|| previous_of(view, record))
            .flatten();
        let event = Event { record, previous };
        self.reserve(event.entry_len());
        event.encode(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    /// A batch that is not small will probably become full. Doubling would copy all its events a second time.
    fn reserve(&mut self, bytes: usize) {
        let needed = self.bytes.len() + bytes;
        if needed > self.bytes.capacity() {
            let is_small = needed <= self.bytes_max / 8;
            let rest = self.bytes_max.saturating_sub(self.bytes.len());
            self.bytes
                .reserve(if is_small { bytes } else { rest + bytes });
        }
    }

    fn into_parts(self) -> Option<Parts> {
        let Batch { bytes, ends, .. } = self;
        (!ends.is_empty()).then_some(Parts::Packed { bytes, ends })
    }
}

/// Maximum number of revisions in one response, as in etcd.
const BATCH_REVISIONS: usize = 1000;
