//! The invariants of the store as code.

use super::values::{needs_files, unloaded};
use super::view::{FIRST_REVISION, NEVER_COMPACTED};
use super::{Record, Store};
use crate::api::key::KeyRange;

impl Store {
    /// Panics if an invariant is broken. Reads the whole store, so it is only for tests and simulation.
    pub fn validate(&self) {
        let view = &self.view;
        assert!(
            view.revision >= FIRST_REVISION,
            "revisions start at {FIRST_REVISION}"
        );
        assert!(
            view.compact_revision >= NEVER_COMPACTED,
            "the compact revision starts at {NEVER_COMPACTED}"
        );
        assert!(
            view.compact_revision <= view.revision,
            "the compact revision is not above the current one"
        );
        view.keyspace.validate();
        self.validate_histories();
        self.validate_log();
        self.validate_leases();
        self.usage.validate(view);
        let records = view.histories(KeyRange::ALL).flat_map(|it| it.iter());
        let resident_bytes: u64 = records.map(|it| self.residency.bytes_of(it)).sum();
        assert_eq!(
            resident_bytes,
            self.resident_value_bytes(),
            "the values in memory are counted"
        );
        for record in unloaded(view.held()) {
            assert!(
                view.may_lack_values() && view.files.has_values_of([record]),
                "an evicted value is in a file: {record:?}"
            );
        }
    }

    fn validate_leases(&self) {
        let mut attached = 0;
        for history in self.view.keyspace.histories(KeyRange::ALL) {
            let newest = history.newest();
            if newest.lease() == 0 {
                continue;
            }
            attached += 1;
            let lease = self.leases.get(newest.lease());
            let lease = lease.unwrap_or_else(|| panic!("the lease of a key exists: {newest:?}"));
            assert!(
                lease.keys.contains(newest.key()),
                "a lease has all its keys: {newest:?}"
            );
        }
        let listed: usize = self.leases.iter().map(|(_, lease)| lease.keys.len()).sum();
        assert_eq!(
            listed, attached,
            "a lease has only keys whose newest record names it"
        );
    }

    fn validate_histories(&self) {
        let view = &self.view;
        let mut bytes = 0;
        for history in view.keyspace.histories(KeyRange::ALL) {
            let mut previous: Option<&Record> = None;
            for record in history.iter() {
                assert_eq!(record.key(), history.key(), "a history has one key");
                assert!(
                    record.mod_revision() <= view.revision,
                    "no record is newer than the store: {record:?}"
                );
                if let Some(previous) = previous {
                    assert!(
                        previous.position() < record.position(),
                        "the positions of a history ascend: {previous:?} {record:?}"
                    );
                    assert!(
                        !(previous.is_tombstone() && record.is_tombstone()),
                        "nothing is deleted twice: {record:?}"
                    );
                    let (create, version) = match previous.is_tombstone() {
                        true => (record.mod_revision(), 1),
                        false => (previous.create_revision(), previous.version() + 1),
                    };
                    let follows = record.create_revision() == create && record.version() == version;
                    assert!(
                        record.is_tombstone() || follows,
                        "the versions of a generation are consecutive: {record:?}"
                    );
                }
                if record.mod_revision() >= view.compact_revision {
                    let events = view.log.records(record.mod_revision());
                    let index = events.binary_search_by_key(&record.position(), Record::position);
                    let event = index.ok().map(|index| &events[index]);
                    assert_eq!(
                        event,
                        Some(record),
                        "every record at or after the compact revision has an event"
                    );
                    assert!(
                        event.is_some_and(|it| needs_files([it]) == needs_files([record])),
                        "an event is evicted with its record"
                    );
                }
                previous = Some(record);
                bytes += record.size();
            }
        }
        assert_eq!(
            bytes, self.bytes_in_use,
            "the bytes in use are the sizes of all records"
        );
    }

    fn validate_log(&self) {
        let view = &self.view;
        assert_eq!(
            view.log.next_revision(),
            view.revision + 1,
            "the log ends at the current revision"
        );
        // After a restore, the compact revision may lack records.
        let first_complete = view.compact_revision.max(FIRST_REVISION) + 1;
        assert!(
            view.log.first_revision() <= first_complete,
            "the log reaches back to the compact revision"
        );
        if self.is_compaction_finished() {
            assert_eq!(
                self.bytes_in_use,
                self.retained_bytes(),
                "no compacted record is left"
            );
            assert!(
                view.log.records(view.compact_revision - 1).is_empty(),
                "the log keeps no compacted record in memory"
            );
        }
        for revision in view.compact_revision.max(view.log.first_revision())..=view.revision {
            let records = view.log.records(revision);
            assert!(!records.is_empty(), "revision {revision} changed something");
            for (sub, record) in (0u32..).zip(records) {
                assert!(
                    record.mod_revision() == revision
                        && (record.sub_revision() == sub || revision < first_complete),
                    "events are in order of position"
                );
                let history = view
                    .keyspace
                    .get(record.key())
                    .expect("a retained event's key has a history");
                let stored = history
                    .last_at(revision)
                    .filter(|stored| stored.position() >= record.position());
                assert!(stored.is_some(), "every event has a record: {record:?}");
            }
        }
    }
}
