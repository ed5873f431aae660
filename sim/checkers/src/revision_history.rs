//! Records and checks the revision history. All members must publish the same changes under the same revisions, without
//! gaps, and each record must follow from the previous record of its key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use metastore_core::api::error::KvError;
use metastore_core::state::published::Published;

use super::{Failure, bank};
use crate::model::{KeyChange, Keys, changes_in_words, fold};

/// All revisions that any member has published.
pub struct RevisionHistory {
    /// The revision before the first one that is kept. It is 1, the empty store, until revisions are discarded.
    base: i64,
    base_keys: Keys,
    /// The revisions after the base, in order.
    revisions: Vec<Revision>,
    /// All compact revisions, each with the time when it was first published.
    compact_revisions: BTreeMap<i64, Duration>,
}

impl Default for RevisionHistory {
    /// The history of an empty store.
    fn default() -> Self {
        Self {
            base: 1,
            base_keys: Keys::new(),
            revisions: Vec::new(),
            compact_revisions: BTreeMap::new(),
        }
    }
}

/// The changes of one revision, and the keys after it.
pub struct Revision {
    /// The changes in order.
    pub changes: Vec<KeyChange>,
    /// All keys after the revision.
    pub keys: Keys,
    /// When a member first published it.
    pub shown_at: Duration,
}

impl RevisionHistory {
    /// The newest published revision.
    pub fn last(&self) -> i64 {
        self.base + self.revisions.len() as i64
    }

    /// The oldest revision that can be read: 1 for the empty store, or the newest revision at the last call of
    /// [`RevisionHistory::forget`].
    pub fn base(&self) -> i64 {
        self.base
    }

    /// The revisions whose changes are known.
    pub fn known(&self) -> RangeInclusive<i64> {
        self.base + 1..=self.last()
    }

    /// Discards all revisions before the newest. All members must have that revision, and no later request may refer to
    /// an older one.
    pub fn forget(&mut self) {
        if let Some(newest) = self.revisions.last() {
            self.base_keys = newest.keys.clone();
            self.base = self.last();
            self.revisions.clear();
        }
        let newest = self.compact_revisions.pop_last();
        self.compact_revisions = newest.into_iter().collect();
    }

    /// Looks up a revision. Returns `None` if it is not yet published, or not after [`RevisionHistory::base`].
    pub fn revision(&self, revision: i64) -> Option<&Revision> {
        let place = usize::try_from(revision.checked_sub(self.base + 1)?).ok()?;
        self.revisions.get(place)
    }

    /// The keys at a revision. Returns `None` if it is not yet published, or before [`RevisionHistory::base`].
    pub fn keys(&self, revision: i64) -> Option<Keys> {
        match revision == self.base {
            true => Some(self.base_keys.clone()),
            false => self.revision(revision).map(|it| it.keys.clone()),
        }
    }

    /// All published compact revisions, ascending.
    pub fn compact_revisions(&self) -> impl Iterator<Item = i64> + '_ {
        self.compact_revisions.keys().copied()
    }

    /// Whether a compact revision of at least `least` was published at or before `time`.
    pub fn compacted_by(&self, least: i64, time: Duration) -> bool {
        let mut enough = self.compact_revisions.range(least..);
        enough.any(|(_, since)| *since <= time)
    }

    /// Whether a compact revision of at least `least` was published strictly before `time`.
    pub fn compacted_before(&self, least: i64, time: Duration) -> bool {
        let mut enough = self.compact_revisions.range(least..);
        enough.any(|(_, since)| *since < time)
    }

    /// Adds a compact revision that a member acknowledged or may have applied.
    pub fn compacted(&mut self, revision: i64, since: Duration) {
        let known = self.compact_revisions.entry(revision).or_insert(since);
        *known = since.min(*known);
    }

    /// Adds the changes in a published view, starting at the revision `from`.
    ///
    /// # Errors
    /// Fails if revisions are missing, or for the reasons of [`RevisionHistory::learn_revision`].
    pub fn learn(
        &mut self,
        from: i64,
        published: &Published,
        now: Duration,
    ) -> Result<(), Failure> {
        let view = &published.view;
        if view.compact_revision() >= 0 {
            self.compacted(view.compact_revision(), now);
        }
        let from = from.max(view.compact_revision()).max(2);
        if from > view.revision() {
            return Ok(());
        }
        if from > self.last() + 1 {
            let details = format!("revisions {} to {from} were never shown", self.last() + 1);
            return Err(Failure::new("compaction", details));
        }
        let events = view.events(from, usize::MAX).map(|events| {
            events.map(|event| {
                let changes = event.changes.iter().map(|change| {
                    let record = &change.record;
                    let value = (!record.is_tombstone()).then(|| {
                        Rc::new(view.key_value(record).expect("checkers read intact files"))
                    });
                    (Rc::from(record.key()), value)
                });
                (event.revision, changes.collect())
            })
        });
        self.learn_events(from..=view.revision(), events, now)
    }

    /// Adds the changes that a view has of these revisions, or reports its error.
    fn learn_events(
        &mut self,
        revisions: RangeInclusive<i64>,
        events: Result<impl Iterator<Item = (i64, Vec<KeyChange>)>, KvError>,
        now: Duration,
    ) -> Result<(), Failure> {
        let (from, newest) = revisions.into_inner();
        let broken = |details: String| Err(Failure::new("revisions", details));
        let events = match events {
            Ok(events) => events,
            Err(error) => return broken(format!("no events from revision {from} on: {error}")),
        };
        let mut next = from;
        for (revision, changes) in events {
            if revision != next {
                return broken(format!("revision {revision} follows {}", next - 1));
            }
            next += 1;
            self.learn_revision(revision, changes, now)?;
        }
        if next != newest + 1 {
            return broken(format!(
                "the events end before {next}, the view at {newest}"
            ));
        }
        Ok(())
    }

    /// Adds the changes of one revision. If the revision is already known, the changes must be identical. A discarded
    /// revision is not checked.
    ///
    /// # Errors
    /// Fails if the revision was published with different changes before, if a record does not follow from the previous
    /// one, or if the total of the bank accounts changed.
    ///
    /// # Panics
    /// Panics if the previous revision is unknown.
    pub fn learn_revision(
        &mut self,
        revision: i64,
        changes: Vec<KeyChange>,
        now: Duration,
    ) -> Result<(), Failure> {
        if revision <= self.base {
            return Ok(());
        }
        if let Some(known) = self.revision(revision) {
            if known.changes == changes {
                return Ok(());
            }
            let details = format!(
                "revision {revision} is {}\n  and has been {}",
                changes_in_words(&changes),
                changes_in_words(&known.changes)
            );
            return Err(Failure::new("one-history", details));
        }
        let before = self
            .keys(revision - 1)
            .expect("the revision before is known");
        let keys = fold(&before, &changes, revision)
            .map_err(|fault| Failure::new("records", format!("revision {revision}: {fault}")))?;
        bank::check_total(&keys, revision)?;
        self.revisions.push(Revision {
            changes,
            keys,
            shown_at: now,
        });
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    //! Views for the tests of all checkers, and the tests of this one.

    use std::iter;

    use metastore_core::mvcc::{Changes, Store};
    use metastore_proto::etcdserverpb::PutRequest;
    use metastore_proto::mvccpb::KeyValue;

    use super::*;

    /// What a member with this store publishes.
    pub fn shown_by(store: &Store, applied: u64, term: u64) -> Published {
        Published {
            applied,
            committed: applied,
            term,
            leader: Some(1),
            ..Published::at_start(store.view(), 0)
        }
    }

    /// An empty store.
    pub fn shown(applied: u64, term: u64) -> Published {
        shown_by(&Store::new(), applied, term)
    }

    /// A store with one key of this value.
    pub fn store_with(value: &str) -> Store {
        let mut store = Store::new();
        let request = PutRequest {
            key: b"k".to_vec(),
            value: value.into(),
            ..PutRequest::default()
        };
        store
            .put(&request, &mut Changes::new())
            .expect("a plain put");
        store
    }

    #[test]
    fn two_versions_of_a_revision_are_noticed() {
        let mut revision_history = RevisionHistory::default();
        let mut learn = |value| {
            let learnt =
                revision_history.learn(1, &shown_by(&store_with(value), 2, 1), Duration::ZERO);
            learnt.map_err(|failure| failure.checker)
        };
        assert_eq!(learn("a"), Ok(()));
        assert_eq!(learn("a"), Ok(()));
        assert_eq!(learn("b"), Err("one-history"));
    }

    #[test]
    fn a_history_continues_after_it_was_forgotten() {
        let mut revision_history = RevisionHistory::default();
        let mut store = store_with("a");
        let learn = |revision_history: &mut RevisionHistory, store: &Store| {
            let learnt = revision_history.learn(1, &shown_by(store, 2, 1), Duration::ZERO);
            learnt.map_err(|failure| failure.checker)
        };
        assert_eq!(learn(&mut revision_history, &store), Ok(()));
        revision_history.forget();
        assert_eq!((revision_history.base(), revision_history.last()), (2, 2));
        assert!(revision_history.revision(2).is_none() && revision_history.keys(1).is_none());
        assert_eq!(revision_history.keys(2).map(|keys| keys.len()), Some(1));
        let request = PutRequest {
            key: b"k".to_vec(),
            ..PutRequest::default()
        };
        let mut changes = Changes::new();
        store.put(&request, &mut changes).expect("a plain put");
        assert_eq!(learn(&mut revision_history, &store), Ok(()));
        assert_eq!(revision_history.known(), 3..=3);
        assert_eq!(learn(&mut revision_history, &store_with("b")), Ok(()));
    }

    #[test]
    fn a_gap_before_the_first_revision_is_noticed() {
        let mut revision_history = RevisionHistory::default();
        let mut store = store_with("a");
        let request = PutRequest {
            key: b"k".to_vec(),
            ..PutRequest::default()
        };
        for _ in 0..2 {
            store
                .put(&request, &mut Changes::new())
                .expect("a plain put");
        }
        let learnt = revision_history.learn(4, &shown_by(&store, 4, 1), Duration::ZERO);
        assert_eq!(learnt.map_err(|it| it.checker), Err("compaction"));
    }

    /// The changes of a revision that only puts one key.
    fn put(key: &str, mod_revision: i64, create_revision: i64, version: i64) -> Vec<KeyChange> {
        let record = KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            ..KeyValue::default()
        };
        vec![(Rc::from(key.as_bytes()), Some(Rc::new(record)))]
    }

    #[test]
    fn a_missing_revision_is_noticed() {
        let verdict = |shown: &[i64]| {
            let events = shown.iter().map(|it| (*it, put("k", *it, 2, it - 1)));
            let learnt = RevisionHistory::default().learn_events(2..=4, Ok(events), Duration::ZERO);
            learnt.map_err(|failure| failure.checker)
        };
        assert_eq!(verdict(&[2, 3, 4]), Ok(()));
        assert_eq!(verdict(&[2, 4]), Err("revisions"), "one within");
        assert_eq!(verdict(&[3, 4]), Err("revisions"), "the first");
        assert_eq!(verdict(&[2, 3]), Err("revisions"), "the newest");
        assert_eq!(verdict(&[]), Err("revisions"), "all");
    }

    #[test]
    fn a_view_without_the_events_that_it_must_have_is_noticed() {
        let refused = Err::<iter::Empty<_>, _>(KvError::Compacted);
        let learnt = RevisionHistory::default().learn_events(2..=4, refused, Duration::ZERO);
        assert_eq!(learnt.map_err(|it| it.checker), Err("revisions"));
    }

    #[test]
    fn a_record_that_does_not_follow_from_the_one_before_is_noticed() {
        let verdict = |changes: Vec<KeyChange>| {
            let mut revision_history = RevisionHistory::default();
            let first = revision_history.learn_revision(2, put("k", 2, 2, 1), Duration::ZERO);
            assert_eq!(first, Ok(()));
            let learnt = revision_history.learn_revision(3, changes, Duration::ZERO);
            learnt.map_err(|failure| failure.checker)
        };
        assert_eq!(verdict(put("k", 3, 2, 2)), Ok(()));
        assert_eq!(verdict(put("k", 3, 2, 3)), Err("records"), "a version");
        assert_eq!(verdict(put("k", 3, 3, 2)), Err("records"), "the creation");
        assert_eq!(verdict(put("k", 4, 2, 2)), Err("records"), "the change");
        assert_eq!(verdict(put("new", 3, 2, 1)), Err("records"), "a new key");
        let deleted = |key: &str| vec![(Rc::from(key.as_bytes()), None)];
        assert_eq!(verdict(deleted("k")), Ok(()));
        assert_eq!(verdict(deleted("l")), Err("records"), "never there");
        let twice = [deleted("k"), deleted("k")].concat();
        assert_eq!(verdict(twice), Err("records"), "no longer there");
    }
}
