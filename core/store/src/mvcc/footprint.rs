//! The memory that records, keys and leases are charged, in bytes.
//!
//! The numbers follow what they take with mimalloc, which `shell/allocator/tests/footprint.rs` checks. Apply rejects entries
//! by them, so they may change only with the cluster version, even if the layout in memory changes.

use super::{INLINE_BYTES_MAX, Record};

/// A lease, its timer on the leader, and most of the first node of its keys.
pub(crate) const LEASE: u64 = 424;

/// A version that a put has replaced: its place in the history, and in the queue of garbage.
pub(super) const REPLACED: u64 = 68;

/// A place in the event log.
const EVENT: u64 = 10;
/// The list of a revision with several records. The second of them pays for it.
const EVENT_LIST: u64 = 72;
/// The location of a value in the files.
const LOCATION: u64 = 24;
/// A delete of many keys copies their leaves, and a delete of one adds to the queue of garbage.
const DELETE: u64 = 28;

/// A put without its value, if that is large. It is 0 for a tombstone, which its key has [reserved](of_tombstone).
pub(super) fn of_record(record: &Record) -> u64 {
    if record.is_tombstone() {
        return 0;
    }
    let (value, location) = match record.value_len() {
        len @ ..=INLINE_BYTES_MAX => (len, 0),
        _ => (8, LOCATION),
    };
    let lease = if record.lease() == 0 { 0 } else { 8 };
    let list = if record.sub_revision() == 1 {
        EVENT_LIST
    } else {
        0
    };
    block(with_header(record.key(), record.version()) + lease + value) + location + EVENT + list
}

/// A put or a tombstone.
pub(crate) fn of_any(record: &Record) -> u64 {
    match record.is_tombstone() {
        true => of_tombstone(record.key()),
        false => of_record(record),
    }
}

/// A key's share of a leaf and of its bound, if the leaf is three quarters full.
pub(super) fn of_key(key: &[u8]) -> u64 {
    34 + key.len() as u64 / 12
}

/// What the delete of a key adds.
pub(super) fn of_tombstone(key: &[u8]) -> u64 {
    block(with_header(key, 0)) + EVENT + DELETE
}

/// The copy of its key that the lease of a live record has.
pub(super) fn of_attachment(record: &Record) -> u64 {
    match record.lease() {
        0 => 0,
        _ => block(16 + record.key().len()) + 32,
    }
}

fn with_header(key: &[u8], version: i64) -> usize {
    key.len()
        + match (key.len(), version) {
            (256.., _) => 54,
            (_, 2..) => 38,
            _ => 30,
        }
}

/// mimalloc has four size classes for each power of two.
fn block(bytes: usize) -> u64 {
    let step = (bytes.next_power_of_two() / 8).max(16);
    ((bytes + step - 1) & !(step - 1)) as u64
}
