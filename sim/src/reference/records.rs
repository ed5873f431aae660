//! The records that a store must retain, and the space that they count as.
//!
//! The sizes decide which entries are rejected, so they are part of the protocol between releases. That is why the
//! model repeats the numbers instead of asking the core.

use std::collections::BTreeMap;

use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{Compaction, View};
use metastore_model::Model;
use metastore_proto::etcdserverpb::{HashKvResponse, RangeRequest, ResponseHeader};
use metastore_proto::mvccpb::{Event, KeyValue};
use prost::Message;

use super::difference::same;

/// A record that survives the compact revision. A tombstone has version 0.
pub(crate) struct Retained<'a> {
    pub(crate) kv: &'a KeyValue,
    /// The retained value of its key that it replaces.
    replaced: Option<&'a KeyValue>,
}

impl Retained<'_> {
    /// The size in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        record_bytes(self.kv)
    }
}

/// The size of a record in bytes.
pub(super) fn record_bytes(kv: &KeyValue) -> u64 {
    let lease = if kv.lease == 0 { 0 } else { 8 };
    (48 + lease + kv.key.len() + kv.value.len()) as u64
}

/// The values that were live at the compact revision, followed by all changes from that revision on.
pub(crate) fn retained(model: &Model) -> impl Iterator<Item = Retained<'_>> {
    let compacted = model.compact_revision().max(1);
    let older = model
        .keys(compacted)
        .values()
        .filter(move |kv| kv.mod_revision < compacted);
    let changes = (compacted..=model.revision()).flat_map(|it| model.changes(it));
    let older = older.map(|kv| Retained { kv, replaced: None });
    older.chain(changes.map(move |it| of_change(it, compacted)))
}

fn of_change(change: &Event, compacted: i64) -> Retained<'_> {
    let kv = change.kv.as_ref().expect("a change has a record");
    let is_kept =
        |before: &KeyValue| kv.mod_revision > compacted || before.mod_revision == compacted;
    Retained {
        kv,
        replaced: change.prev_kv.as_ref().filter(|it| is_kept(it)),
    }
}

/// The space of the retained records, in bytes.
#[derive(Clone, Default)]
pub(super) struct Sizes {
    pub(super) records: u64,
    /// The memory of the puts and their keys, and that of a tombstone for each key.
    pub(super) taken: u64,
    pub(super) tombstones: u64,
    /// The records under each prefix that has a quota.
    pub(super) prefixes: BTreeMap<Vec<u8>, u64>,
}

impl Sizes {
    pub(super) fn of(model: &Model, quotas: &BTreeMap<Vec<u8>, u64>) -> Self {
        let prefixes = quotas.keys().map(|it| (it.clone(), 0)).collect();
        let mut sizes = Self {
            prefixes,
            ..Self::default()
        };
        retained(model).for_each(|it| sizes.add(model, &it));
        sizes
    }

    /// Adds the newest revision.
    pub(super) fn add_revision(&mut self, model: &Model) {
        for change in model.changes(model.revision()) {
            self.add(model, &of_change(change, model.compact_revision()));
        }
    }

    fn add_memory(&mut self, model: &Model, &Retained { kv, replaced }: &Retained<'_>) {
        let (key, value) = (kv.key.len() as u64, kv.value.len() as u64);
        let header = |version| {
            if key > 255 {
                54
            } else if version > 1 {
                38
            } else {
                30
            }
        };
        let attached = |it: &KeyValue| u64::from(it.lease != 0) * (size_class(16 + key) + 32);
        if kv.version > 0 {
            let second = model
                .changes(kv.mod_revision)
                .get(1)
                .and_then(|it| it.kv.as_ref());
            let (value, location) = if value > 256 { (8, 24) } else { (value, 0) };
            self.taken +=
                size_class(header(kv.version) + 8 * u64::from(kv.lease != 0) + key + value)
                    + location
                    + 10
                    + 72 * u64::from(second == Some(kv))
                    + 68 * u64::from(replaced.is_some())
                    + attached(kv);
        }
        match replaced {
            Some(replaced) => self.taken -= attached(replaced),
            None => {
                self.taken += 34 + key / 12;
                self.tombstones += size_class(header(0) + key) + 38;
            }
        }
    }

    fn add(&mut self, model: &Model, record: &Retained<'_>) {
        self.add_memory(model, record);
        self.records += record.bytes();
        for (_, bytes) in self
            .prefixes
            .iter_mut()
            .filter(|it| record.kv.key.starts_with(it.0))
        {
            *bytes += record.bytes();
        }
    }
}

/// The smallest multiple of 16 from `bytes` on that has at most three significant bits.
fn size_class(bytes: u64) -> u64 {
    let mut sizes = (bytes.next_multiple_of(16)..).step_by(16);
    sizes
        .find(|it| it >> it.trailing_zeros() < 8)
        .expect("there is a power of two")
}

/// etcd's HashKV: the CRC-32C of the bucket's name and of every record up to a revision, in order. At or below the
/// compact revision, only the values that are live at that revision count.
pub(crate) fn hash_kv(model: &Model, compacted: i64, up_to: i64) -> HashKvResponse {
    let live = (up_to > 0)
        .then(|| model.keys(up_to).values())
        .into_iter()
        .flatten();
    let mut old: Vec<i64> = live
        .map(|it| it.mod_revision)
        .filter(|it| *it <= compacted)
        .collect();
    old.sort_unstable();
    old.dedup();
    let mut hash = crc32c::crc32c(b"key");
    for revision in old.into_iter().chain(compacted.max(0) + 1..=up_to) {
        for (change, sub) in model.changes(revision).iter().zip(0_i64..) {
            let mut kv = change.kv.clone().expect("a change has a record");
            if revision > compacted
                || model
                    .keys(up_to)
                    .get(&kv.key[..])
                    .is_some_and(|it| **it == kv)
            {
                let mark: &[u8] = if kv.version == 0 { b"t" } else { b"" };
                kv.mod_revision *= i64::from(kv.version > 0);
                let bytes = [
                    &revision.to_be_bytes()[..],
                    b"_",
                    &sub.to_be_bytes(),
                    mark,
                    &kv.encode_to_vec(),
                ];
                hash = crc32c::crc32c_append(hash, &bytes.concat());
            }
        }
    }
    let header = Some(ResponseHeader {
        revision: model.revision(),
        ..ResponseHeader::default()
    });
    HashKvResponse {
        header,
        hash,
        compact_revision: compacted,
        hash_revision: up_to,
    }
}

/// Checks the first view that lists a compaction. It must still have the records that the compaction removes.
pub(super) fn check_compaction(
    view: &View,
    compaction: Compaction,
    model: &Model,
) -> Result<(), String> {
    let Compaction { before, revision } = compaction;
    same(
        "the hash of a compaction",
        &compaction.hash(view),
        &hash_kv(model, before, revision),
    )?;
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        revision: before.max(1),
        count_only: true,
        ..RangeRequest::default()
    };
    let count = view
        .without_compaction(compaction)
        .range(&all)
        .map(|it| it.count);
    same(
        "the keys before a compaction",
        &count,
        &Ok(model.keys(all.revision).len() as i64),
    )
}

/// Compares every retained record of a view with the model.
pub(super) fn check(view: &View, model: &Model) -> Result<(), String> {
    let mut expected: Vec<&KeyValue> = retained(model).map(|it| it.kv).collect();
    expected.sort_by_key(|kv| &kv.key);
    let load = |it| {
        Work::at_most(u64::MAX)
            .load(view.files(), it)
            .expect("checkers read intact files")
    };
    let (mut found, mut expected) = (view.retained().map(load), expected.into_iter());
    loop {
        match (found.next(), expected.next()) {
            (None, None) => return Ok(()),
            (Some(it), Some(kv))
                if (it.key(), it.value(), it.lease()) == (&kv.key, &kv.value, kv.lease)
                    && (it.create_revision(), it.mod_revision(), it.version())
                        == (kv.create_revision, kv.mod_revision, kv.version) => {}
            (found, expected) => {
                let found = found.map(|it| it.to_key_value());
                let kv = expected.or(found.as_ref()).expect("there is one of them");
                let (key, revision) = (kv.key.escape_ascii(), kv.mod_revision);
                let named =
                    |why| format!("the record of {key} at revision {revision} differs:\n{why}");
                return same("record", &found.as_ref(), &expected).map_err(named);
            }
        }
    }
}
