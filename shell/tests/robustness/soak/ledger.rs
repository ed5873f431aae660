//! Checks each response and each event as it arrives, because hours of history would not fit in memory.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::Instant;

use crc32c::{crc32c, crc32c_append};
use metastore_proto::mvccpb::{Event, KeyValue, event::EventType};
use prost::Message;

pub(super) type Objects = BTreeMap<Vec<u8>, KeyValue>;

/// A transaction that changes the key if it still has the expected `mod_revision`. An empty value means a delete.
#[derive(Clone, Default)]
pub(super) struct Write {
    pub(super) key: Vec<u8>,
    pub(super) expected: i64,
    pub(super) value: Vec<u8>,
    pub(super) lease: i64,
}

/// Its methods panic at the first contradiction.
#[derive(Default)]
pub(super) struct Ledger {
    /// The store at [`Self::revision`].
    pub(super) objects: Objects,
    /// The earliest time at which each lease may expire.
    pub(super) leases: HashMap<i64, Instant>,
    /// The writes whose event has not arrived, by their key and expected revision.
    pub(super) sent: HashMap<(Vec<u8>, i64), Write>,
    /// A checksum of the write at a revision, from its response or its event, whichever came first.
    claims: HashMap<i64, u32>,
    /// A checksum of the events of each revision after the first.
    history: Vec<u32>,
    /// How much of the history each member's watcher has received.
    received: [usize; 3],
    pub(super) writes: u64,
    pub(super) lists: u64,
    events: usize,
}

impl Ledger {
    /// The newest revision that any watcher has received.
    pub(super) fn revision(&self) -> i64 {
        i64::try_from(self.history.len()).unwrap() + 1
    }

    pub(super) fn revision_of(&self, member: usize) -> i64 {
        i64::try_from(self.received[member]).unwrap() + 1
    }

    /// Whether every watcher has received every write.
    pub(super) fn is_complete(&self) -> bool {
        self.sent.is_empty()
            && self.received == [self.history.len(); 3]
            && self.claims.keys().all(|it| *it <= self.revision())
    }

    pub(super) fn send(&mut self, write: &Write) {
        let id = (write.key.clone(), write.expected);
        self.sent.insert(id, write.clone());
        self.writes += 1;
    }

    pub(super) fn claim(&mut self, revision: i64, key: &[u8], value: &[u8]) {
        let sum = crc32c_append(crc32c(key), value);
        let first = *self.claims.entry(revision).or_insert(sum);
        assert_eq!(first, sum, "two writes have the revision {revision}");
    }

    /// Takes the events of one watch response.
    pub(super) fn receive(&mut self, member: usize, events: &[Event]) {
        self.events += events.len();
        for events in events.chunk_by(|a, b| record(a).mod_revision == record(b).mod_revision) {
            let (first, revision) = (record(&events[0]), self.revision_of(member) + 1);
            assert_eq!(first.mod_revision, revision, "a gap or a repeat");
            let encoded = events.iter().map(Message::encode_to_vec);
            let sum = encoded.fold(0, |sum, it| crc32c_append(sum, &it));
            if let Some(known) = self.history.get(self.received[member]) {
                assert_eq!(*known, sum, "the members differ at {revision}");
            } else {
                self.history.push(sum);
                self.claim(revision, &first.key, &first.value);
                events.iter().for_each(|it| self.apply(it));
            }
            self.received[member] += 1;
        }
    }

    fn apply(&mut self, event: &Event) {
        let (new, is_put) = (record(event), event.r#type() == EventType::Put);
        let (old, revision) = (self.objects.remove(&new.key), new.mod_revision);
        assert!(event.prev_kv == old, "a wrong previous value at {revision}");
        let old = old.unwrap_or_else(|| KeyValue {
            create_revision: revision,
            ..KeyValue::default()
        });
        let Some(write) = self.sent.remove(&(new.key.clone(), old.mod_revision)) else {
            let is_due = (self.leases.get(&old.lease)).is_some_and(|it| *it <= Instant::now());
            return assert!(!is_put && is_due, "nobody asked for {revision}");
        };
        let expected = (!write.value.is_empty()).then_some(KeyValue {
            key: write.key,
            value: write.value,
            lease: write.lease,
            create_revision: old.create_revision,
            mod_revision: revision,
            version: old.version + 1,
        });
        let is_right = is_put.then_some(new) == expected.as_ref();
        assert!(is_right, "a wrong event at {revision}");
        self.objects.extend(expected.map(|it| (it.key.clone(), it)));
    }
}

fn record(event: &Event) -> &KeyValue {
    event.kv.as_ref().unwrap()
}

impl fmt::Display for Ledger {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (writes, events, lists) = (self.writes, self.events, self.lists);
        write!(
            out,
            "verified {writes} writes, {events} events and {lists} lists"
        )
    }
}

#[test]
fn a_lost_altered_or_invented_write_is_noticed() {
    let accepts = |acknowledged, members: usize, change: fn(&mut Vec<Event>)| {
        let check = move || {
            let (mut ledger, mut write) = (Ledger::default(), Write::default());
            write.value = vec![1];
            ledger.send(&write);
            ledger.claim(acknowledged, &write.key, &write.value);
            for member in 0..3 {
                let mut events = vec![Event::default()];
                let new = events[0].kv.insert(KeyValue::default());
                (new.value, new.version) = (vec![1], 1);
                (new.create_revision, new.mod_revision) = (2, 2);
                if member >= 3 - members {
                    change(&mut events);
                }
                ledger.receive(member, &events);
            }
            ledger.is_complete()
        };
        std::panic::catch_unwind(check).unwrap_or(false)
    };
    assert!(accepts(2, 3, |_| {}) && !accepts(3, 3, |_| {}));
    let changes: [fn(&mut Vec<Event>); 7] = [
        |it| it.clear(),
        |it| it.push(it[0].clone()),
        |it| it[0].set_type(EventType::Delete),
        |it| it[0].prev_kv = it[0].kv.clone(),
        |it| it[0].kv.as_mut().unwrap().value.push(0),
        |it| it[0].kv.as_mut().unwrap().version = 2,
        |it| it[0].kv.as_mut().unwrap().mod_revision = 3,
    ];
    for change in changes {
        assert!(!accepts(2, 1, change) && !accepts(2, 3, change));
    }
}
