//! Queues the events of a new revision for the synced watchers.

use std::collections::BTreeMap;

use super::{Hub, key_of};
use crate::mvcc::{Record, View};
use crate::watch::config::BYTES_PER_CHANGE;
use crate::watch::event::{EncodedEvent, Event, previous_of};
use crate::watch::large_revision::LargeEvents;
use crate::watch::large_revision::Selection;
use crate::watch::response::{Content, Events, Parts, Response};

impl Hub {
    /// Queues the events of a revision with a single change. This is the usual case. It needs no sorting and encodes
    /// the event at most twice.
    pub(super) fn dispatch_one(&mut self, view: &View, record: &Record) {
        let mut found = std::mem::take(&mut self.found);
        self.index.watchers_of(record.key(), &mut found);
        let mut encoded = LazyEvent::new(view, record);
        for watcher in found.drain(..) {
            let matches = self.watchers[watcher as usize].matches(record);
            if matches {
                let event = encoded.get(self.watchers[watcher as usize].options.previous);
                self.queue_events(watcher, record.mod_revision(), event);
            }
        }
        self.found = found;
    }

    pub(super) fn dispatch_many(&mut self, view: &View, records: &[Record]) {
        let (revision, settings) = (records[0].mod_revision(), self.settings);
        let selections =
            match records.len() > settings.step_changes() && view.log.is_sorted_delete(revision) {
                true => Some(self.select_by_watcher(view, revision)),
                false => self.select_by_record(records),
            };
        let Some(selections) = selections else {
            return self.mark_unsynced(revision, revision);
        };
        let mut encoder = StepEncoder {
            view,
            records,
            encoded: BTreeMap::new(),
            bytes_left: settings.step_bytes(),
            events_left: settings.events_per_revision_max,
        };
        for (watcher, selection) in selections {
            let previous = self.watchers[watcher as usize].options.previous;
            let encoded = (selection.len() <= settings.step_changes())
                .then(|| encoder.encode(selection.clone(), previous));
            let parts = encoded.flatten().unwrap_or_else(|| {
                Parts::Large(
                    self.large
                        .events(view, revision, selection, previous, &settings)
                        .into(),
                )
            });
            self.queue_events(watcher, revision, parts);
        }
    }

    /// The watchers with events. It costs a binary search for each watcher.
    fn select_by_watcher(&self, view: &View, revision: i64) -> Vec<(u32, Selection)> {
        let records = view.log.records(revision);
        let synced = self
            .watchers
            .iter()
            .filter(|(_, it)| !it.unsynced && it.next <= revision);
        synced
            .map(|(key, it)| (key_of(key), Selection::of(view, records, it)))
            .filter(|(_, it)| it.len() > 0)
            .collect()
    }

    /// Finds the watchers with events by looking up each record. `None` if there are too many events.
    fn select_by_record(&mut self, records: &[Record]) -> Option<Vec<(u32, Selection)>> {
        let mut matched: Vec<(u32, usize)> = Vec::new();
        let mut found = std::mem::take(&mut self.found);
        for (index, record) in records.iter().enumerate() {
            self.index.watchers_of(record.key(), &mut found);
            let matches = |watcher: &u32| self.watchers[*watcher as usize].matches(record);
            matched.extend(found.drain(..).filter(matches).map(|it| (it, index)));
            if matched.len() > self.settings.events_per_revision_max {
                self.found = found;
                return None;
            }
        }
        self.found = found;
        matched.sort_unstable();
        let by_watcher = matched.chunk_by(|a, b| a.0 == b.0);
        Some(
            by_watcher
                .map(|events| (events[0].0, events.iter().map(|it| it.1).collect()))
                .collect(),
        )
    }

    /// Queues the events of one revision for a synced watcher. If the stream has no room, the watcher becomes unsynced.
    fn queue_events(&mut self, key: u32, revision: i64, parts: Parts) {
        let watcher = &mut self.watchers[key as usize];
        watcher.quiet = false;
        let stream = watcher.stream;
        let share = self.settings.stream_share(self.streams.len());
        let open = &mut self.streams[stream.0];
        if open.has_room(share) {
            let events = Events::new(parts, watcher.options.fragments);
            open.put(Response::new(watcher.id, revision, Content::Events(events)));
        } else {
            watcher.unsynced = true;
            watcher.next = revision;
            open.add_unsynced(key, watcher.serial);
        }
        self.notify(stream);
    }
}

/// An event with and without its previous value. Each form is encoded on first use.
struct LazyEvent<'a> {
    view: &'a View,
    record: &'a Record,
    plain: Option<Parts>,
    with_previous: Option<Parts>,
}

impl<'a> LazyEvent<'a> {
    fn new(view: &'a View, record: &'a Record) -> Self {
        Self {
            view,
            record,
            plain: None,
            with_previous: None,
        }
    }

    fn get(&mut self, previous: bool) -> Parts {
        let (view, record) = (self.view, self.record);
        let form = if previous {
            &mut self.with_previous
        } else {
            &mut self.plain
        };
        let parts = form.get_or_insert_with(|| {
            let previous = previous.then(|| previous_of(view, record)).flatten();
            match (Event { record, previous }) {
                event if event.lacks_value() => {
                    Parts::Large(LargeEvents::of(view, &[event]).into())
                }
                event => Parts::One(event.to_shared()),
            }
        });
        parts.clone()
    }
}

/// Encodes the events of one revision for all watchers, as far as one step allows.
struct StepEncoder<'a> {
    view: &'a View,
    records: &'a [Record],
    /// By index, and by whether they have the previous value.
    encoded: BTreeMap<(usize, bool), EncodedEvent>,
    bytes_left: usize,
    events_left: usize,
}

impl StepEncoder<'_> {
    fn encode(&mut self, indexes: Selection, previous: bool) -> Option<Parts> {
        self.events_left = self.events_left.checked_sub(indexes.len())?;
        let event = |index: usize| {
            let record = &self.records[index];
            let previous = previous.then(|| previous_of(self.view, record)).flatten();
            Event { record, previous }
        };
        let missing = indexes
            .clone()
            .filter(|index| !self.encoded.contains_key(&(*index, previous)))
            .map(|index| (index, event(index)));
        let missing: Vec<_> = missing.collect();
        // What does not fit costs nothing, so that it leaves the step to other watchers.
        let bytes = missing
            .iter()
            .map(|(_, event)| event.entry_len().max(BYTES_PER_CHANGE));
        self.bytes_left = self.bytes_left.checked_sub(bytes.sum())?;
        if missing.iter().any(|(_, event)| event.lacks_value()) {
            return Some(Parts::Large(
                LargeEvents::of(self.view, &Vec::from_iter(indexes.map(event))).into(),
            ));
        }
        self.encoded.extend(
            missing
                .into_iter()
                .map(|(index, event)| ((index, previous), event.to_shared())),
        );
        Some(Parts::Many(
            indexes
                .map(|index| EncodedEvent::clone(&self.encoded[&(index, previous)]))
                .collect(),
        ))
    }
}
