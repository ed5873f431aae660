//! Handles revisions whose events are too many or too large to encode in one step.
//!
//! One request can delete a million keys, and a response must contain a whole revision. Such a response holds only
//! references to the records, which all watchers share. Its encoded size is computed in steps once it reaches the front
//! of its stream's queue, and it is encoded as it is read. Events whose values are not in memory take the same way.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

use super::config::HubConfig;
use super::event::{Event, previous_of};
use super::watcher::Watcher;
use crate::mvcc::event_log::ManyRecords;
use crate::mvcc::{FileSet, Piece};
use crate::mvcc::{Record, View};
use crate::sizes::Size;

/// A subset of the records of a revision, identified by their indexes.
#[derive(Clone, Debug)]
pub(super) struct Selection {
    /// Indexes of `listed` if there is a list, else of the records.
    span: Range<usize>,
    listed: Option<Arc<[usize]>>,
}

impl Selection {
    /// Selects the records of one revision that `watcher` receives. Large deletes are sorted and use binary search.
    /// Only transactions are scanned linearly, and their size is limited.
    pub(super) fn of(view: &View, records: &[Record], watcher: &Watcher) -> Self {
        let range = &watcher.range;
        let matches = |it: &Record| range.contains(it.key()) && watcher.options.matches(it);
        if records.len() > 1 && !view.log.is_sorted_delete(records[0].mod_revision()) {
            return (0..records.len())
                .filter(|index| matches(&records[*index]))
                .collect();
        }
        let start = records.partition_point(|it| it.key() < range.start.as_bytes());
        Self {
            span: start..start + records[start..].partition_point(matches),
            listed: None,
        }
    }
}

impl FromIterator<usize> for Selection {
    fn from_iter<I: IntoIterator<Item = usize>>(indexes: I) -> Self {
        let listed: Arc<[usize]> = indexes.into_iter().collect();
        Self {
            span: 0..listed.len(),
            listed: Some(listed),
        }
    }
}

impl Iterator for Selection {
    type Item = usize;

    fn next(&mut self) -> Option<usize> {
        self.span
            .next()
            .map(|index| self.listed.as_ref().map_or(index, |it| it[index]))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.span.size_hint()
    }
}

impl ExactSizeIterator for Selection {}

#[derive(Debug)]
struct LargeRevision {
    records: Arc<ManyRecords>,
    /// The previous values, a block for each step. Empty if they are not wanted.
    previous: Vec<OnceLock<Vec<Option<Record>>>>,
    records_per_step: usize,
    files: Arc<FileSet>,
    /// That of the view from which the records were taken.
    compact_revision: i64,
}

impl LargeRevision {
    /// `None` until its previous value is looked up.
    fn event(&self, index: usize) -> Option<Event<'_>> {
        let previous = match self.previous.get(index / self.records_per_step) {
            Some(block) => block.get()?[index % self.records_per_step].as_ref(),
            None => None,
        };
        Some(Event {
            record: &self.records[index],
            previous,
        })
    }
}

/// The large revisions that a hub's queued responses refer to.
#[derive(Debug, Default)]
pub(super) struct LargeRevisions {
    /// By revision, and by whether they have previous values.
    shared: BTreeMap<(i64, bool), Weak<LargeRevision>>,
    /// Those that lack previous values, with the view that has them, and the next block.
    unfinished: VecDeque<(Weak<LargeRevision>, View, usize)>,
}

impl LargeRevisions {
    /// Creates a watcher's events for the selected records of `revision`. `selection` must not be empty.
    pub(super) fn events(
        &mut self,
        view: &View,
        revision: i64,
        selection: Selection,
        previous: bool,
        settings: &HubConfig,
    ) -> LargeEvents {
        let previous = previous && revision > view.compact_revision();
        let shared = self
            .shared
            .get(&(revision, previous))
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                let (records, records_per_step) =
                    (view.log.share(revision), settings.step_changes());
                let blocks = if previous {
                    records.len().div_ceil(records_per_step)
                } else {
                    0
                };
                let files = match previous {
                    true => Arc::clone(view.files()),
                    false if view.log.is_sorted_delete(revision) => Arc::default(),
                    false => view.files().only_for(records.iter()).into(),
                };
                let new = Arc::new(LargeRevision {
                    records,
                    previous: vec![OnceLock::new(); blocks],
                    records_per_step,
                    files,
                    compact_revision: view.compact_revision(),
                });
                self.shared.retain(|_, it| it.strong_count() > 0);
                self.shared
                    .insert((revision, previous), Arc::downgrade(&new));
                self.unfinished
                    .extend(previous.then(|| (Arc::downgrade(&new), view.clone(), 0)));
                new
            });
        LargeEvents {
            revision: shared,
            unmeasured: selection.clone(),
            selection,
            bytes: 0,
            queued_bytes: settings.step_bytes(),
        }
    }

    /// Drops the views of the revisions that no response refers to any more.
    pub(super) fn forget_unused(&mut self) {
        self.unfinished.retain(|it| it.0.strong_count() > 0);
    }

    /// Looks up one block of previous values. Every new view triggers a step too, so a client that stops reading keeps
    /// an old view alive only for a limited number of writes.
    pub(super) fn step(&mut self) {
        let Some((weak, view, block)) = self.unfinished.pop_front() else {
            return;
        };
        if let Some(revision) = weak.upgrade()
            && let Some(records) = revision
                .records
                .chunks(revision.records_per_step)
                .nth(block)
        {
            revision.previous[block].get_or_init(|| {
                records
                    .iter()
                    .map(|it| previous_of(&view, it).cloned())
                    .collect()
            });
            self.unfinished.push_front((weak, view, block + 1));
        }
    }
}

/// The events of one watcher in a large revision.
#[derive(Clone, Debug)]
pub(super) struct LargeEvents {
    revision: Arc<LargeRevision>,
    pub(super) selection: Selection,
    unmeasured: Selection,
    /// The encoded size of the events measured so far, in bytes.
    pub(super) bytes: usize,
    /// The bytes that these events count for in a stream's queue, since they keep their records alive.
    pub(super) queued_bytes: usize,
}

impl LargeEvents {
    /// Holds the events of one step, which may belong to several revisions, until their values are read.
    pub(super) fn of(view: &View, events: &[Event<'_>]) -> Self {
        let previous = Vec::from_iter(events.iter().map(|it| it.previous.cloned()));
        let bytes = events.iter().map(|it| it.entry_len()).sum();
        let records = events
            .iter()
            .flat_map(|it| it.previous.into_iter().chain([it.record]));
        let first = |count| Selection {
            span: 0..count,
            listed: None,
        };
        Self {
            revision: Arc::new(LargeRevision {
                records: Arc::new(Vec::from_iter(events.iter().map(|it| it.record.clone())).into()),
                previous: vec![previous.into()],
                records_per_step: events.len(),
                files: view.files().only_for(records).into(),
                compact_revision: view.compact_revision(),
            }),
            selection: first(events.len()),
            unmeasured: first(0),
            bytes,
            queued_bytes: bytes,
        }
    }

    /// See [`Response::compact_revision`](super::Response::compact_revision).
    pub(super) fn compact_revision(&self) -> i64 {
        // The first view after a compaction still has the compacted records.
        let before_first = self.revision.records[0].mod_revision() - 1;
        self.revision.compact_revision.min(before_first)
    }

    /// Computes the encoded size of one step's worth of events. Returns whether all events have been measured, which
    /// the other methods require.
    pub(super) fn measure(&mut self) -> bool {
        let step = self.unmeasured.clone().take(self.revision.records_per_step);
        for event in step.map_while(|index| self.revision.event(index)) {
            self.bytes += event.entry_len();
            self.unmeasured.next();
        }
        self.unmeasured.len() == 0
    }

    /// Splits the events so that `self` keeps fewer than `bytes_max` bytes, but at least one event. Returns the rest,
    /// if any.
    pub(super) fn cut(&mut self, bytes_max: usize) -> Option<Self> {
        let (mut rest, mut bytes) = (self.clone(), 0);
        for length in self.events().map(Event::entry_len) {
            if bytes > 0 && bytes + length >= bytes_max {
                break;
            }
            bytes += length;
            rest.selection.next();
        }
        rest.bytes -= bytes;
        (self.bytes, self.selection.span.end) = (bytes, rest.selection.span.start);
        (rest.bytes > 0).then_some(rest)
    }

    /// Encodes the events in pieces. Each piece is smaller than `bytes_max` or consists of a single event.
    pub(super) fn pieces(self, bytes_max: usize) -> impl Iterator<Item = Piece> {
        let mut rest = Some(self);
        std::iter::from_fn(move || {
            let mut piece = rest.take()?;
            rest = piece.cut(Size::WatchPieceBytes.or(bytes_max));
            Size::WatchPieceBytes.counted(rest.is_some());
            Some(piece.to_piece())
        })
    }

    /// Encodes all events.
    fn to_piece(&self) -> Piece {
        let mut piece = Piece::new(&self.revision.files, self.bytes);
        self.events().for_each(|it| it.encode(&mut piece));
        piece
    }

    fn events(&self) -> impl Iterator<Item = Event<'_>> {
        self.selection
            .clone()
            .map(|index| self.revision.event(index).expect("it is measured"))
    }
}
