//! The keys of one revision.

use std::ops::Bound;
use std::rc::Rc;

use im::OrdMap;
use metastore_proto::mvccpb::KeyValue;

/// A key.
pub type Key = Rc<[u8]>;

/// All keys at one revision. Cloning is cheap.
pub type Keys = OrdMap<Key, Rc<KeyValue>>;

/// A change of one key: its new record, or `None` if it was deleted.
pub type KeyChange = (Key, Option<Rc<KeyValue>>);

/// Iterates in key order over the records at or after a key.
pub fn at_or_after<'a>(
    keys: &'a Keys,
    key: &'a [u8],
) -> impl Iterator<Item = (&'a Key, &'a Rc<KeyValue>)> {
    keys.range::<_, [u8]>((Bound::Included(key), Bound::Unbounded))
}

/// The record that a put at `revision` writes.
pub fn record_after_put(
    keys: &Keys,
    key: &[u8],
    value: &[u8],
    lease: i64,
    revision: i64,
) -> KeyValue {
    let previous = keys.get(key);
    KeyValue {
        key: key.to_vec(),
        value: value.to_vec(),
        create_revision: previous.map_or(revision, |kv| kv.create_revision),
        mod_revision: revision,
        version: previous.map_or(1, |kv| kv.version + 1),
        lease,
    }
}

/// Whether `key` is in the range of a request.
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => start <= key,
        _ => start <= key && key < end,
    }
}

/// The records of a range, in order.
pub(crate) fn within<'a>(
    keys: &'a Keys,
    start: &'a [u8],
    end: &'a [u8],
) -> impl Iterator<Item = (&'a Key, &'a Rc<KeyValue>)> {
    at_or_after(keys, start).take_while(move |(key, _)| in_range(key, start, end))
}

/// Applies a change. Returns the previous record.
pub(crate) fn apply(keys: &mut Keys, (key, record): &KeyChange) -> Option<Rc<KeyValue>> {
    match record {
        Some(record) => keys.insert(Rc::clone(key), Rc::clone(record)),
        None => keys.remove(key),
    }
}
