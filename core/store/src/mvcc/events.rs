//! Events: the changes of past revisions, as unsynced watchers read them.

use super::{Change, Record, View};
use crate::api::error::KvError;

/// All changes of one revision, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision of all these changes.
    pub revision: i64,
    /// The changes. `previous` is missing where it was compacted.
    pub changes: Vec<Change>,
}

/// The iterator of [`View::events`].
pub struct Events<'a> {
    view: &'a View,
    next: i64,
    /// The first revision after the requested ones.
    end: i64,
}

impl View {
    /// The changes of at most `revisions_max` revisions, from `from_revision` on, oldest first.
    ///
    /// Fails below the compact revision. At the compact revision the events are complete, unless a restored snapshot
    /// lacked them. A start after the newest revision returns nothing.
    pub fn events(&self, from_revision: i64, revisions_max: usize) -> Result<Events<'_>, KvError> {
        if from_revision < self.compact_revision {
            return Err(KvError::Compacted);
        }
        Ok(Events::new(self, from_revision, revisions_max))
    }
}

impl<'a> Events<'a> {
    fn new(view: &'a View, from_revision: i64, revisions_max: usize) -> Self {
        let next = from_revision.max(view.log.first_revision());
        let end = next.saturating_add(i64::try_from(revisions_max).unwrap_or(i64::MAX));
        Events {
            view,
            next,
            end: end.min(view.revision + 1),
        }
    }
}

impl Iterator for Events<'_> {
    type Item = RevisionEvents;

    fn next(&mut self) -> Option<RevisionEvents> {
        if self.next >= self.end {
            return None;
        }
        let revision = self.next;
        self.next += 1;
        let records = self.view.log.records(revision);
        assert!(
            !records.is_empty(),
            "revision {revision} is not compacted, so it has events"
        );
        let changes = records.iter().map(|record| {
            let history = self
                .view
                .keyspace
                .get(record.key())
                .expect("a key with a retained event has a history");
            let before = history.last_before(record.position());
            // At the compact revision, the previous value may be removed already or not yet. It is never returned, so
            // that all members give the same response. Above the compact revision it is always present.
            let kept = |before: &Record| {
                revision > self.view.compact_revision || before.mod_revision() == revision
            };
            let previous = before.filter(|before| !before.is_tombstone() && kept(before));
            Change {
                record: record.clone(),
                previous: previous.cloned(),
            }
        });
        Some(RevisionEvents {
            revision,
            changes: changes.collect(),
        })
    }
}
