//! Catch-up: reads the history for an unsynced watcher, one step at a time.

use super::config::HubConfig;
use super::event::{Event, previous_of};
use super::response::Parts;
use super::watcher::Watcher;
use crate::failpoint::Failpoint;
use crate::mvcc::{Record, View};

/// The result of one step.
pub(super) struct CatchUp {
    pub(super) events: Option<Parts>,
    /// The first revision that was not read.
    pub(super) next: i64,
}

/// Reads whole revisions from the next revision of the watcher on. Stops when a response is full, the maximum number of
/// changes is reached, or the view ends. `streams` is the number of streams that share the hub.
pub(super) fn read(
    view: &View,
    watcher: &Watcher,
    settings: &HubConfig,
    streams: usize,
) -> CatchUp {
    assert!(
        watcher.next >= view.compact_revision(),
        "compacted revisions are not read"
    );
    let mut batch = Batch {
        bytes_max: settings.stream_share(streams),
        newest_as_previous: settings.failpoints().is(Failpoint::NewestAsPrevious),
        forgets_previous: settings.failpoints().is(Failpoint::OmitsPrevious),
        ..Batch::default()
    };
    let changes_max = i64::from(settings.changes_per_step.max(1));
    let next = match &watcher.range.end {
        None => read_key(view, watcher, &mut batch, changes_max),
        Some(_) => read_range(view, watcher, &mut batch, changes_max),
    };
    CatchUp {
        events: batch.into_parts(),
        next,
    }
}

/// Reads the history of a single key. The cost does not depend on changes of other keys.
fn read_key(view: &View, watcher: &Watcher, batch: &mut Batch, changes_max: i64) -> i64 {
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

fn read_range(view: &View, watcher: &Watcher, batch: &mut Batch, changes_max: i64) -> i64 {
    let end = view.revision().min(watcher.next + changes_max - 1);
    for revision in watcher.next..=end {
        if batch.is_full() {
            return revision;
        }
        let records = view.log.records(revision);
        assert!(
            revision <= view.compact_revision().max(1) || !records.is_empty(),
            "revision {revision} is not compacted, so it has events"
        );
        let before = batch.ends.len();
        for record in records {
            if watcher.range.contains(record.key()) {
                batch.add(view, watcher, record);
            }
        }
        batch.revisions += i64::from(batch.ends.len() > before);
    }
    end + 1
}

/// The events of one response.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    revisions: i64,
    bytes_max: usize,
    /// Injected faults.
    newest_as_previous: bool,
    forgets_previous: bool,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes.len() >= self.bytes_max || self.revisions >= BATCH_REVISIONS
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
        let newest = || Some(view.keyspace.get(record.key())?.newest());
        let previous = match previous {
            Some(_) if self.newest_as_previous => newest(),
            Some(_) if self.forgets_previous => None,
            previous => previous,
        };
        Event { record, previous }.encode(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    fn into_parts(self) -> Option<Parts> {
        let Batch { bytes, ends, .. } = self;
        (!ends.is_empty()).then_some(Parts::Packed { bytes, ends })
    }
}

/// Maximum number of revisions in one response, as in etcd.
const BATCH_REVISIONS: i64 = 1000;
