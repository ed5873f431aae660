//! The encoding of a record in etcd's `key` bucket, which is also the input of HashKV.

use std::ops::Deref;

use super::Record;
use super::encoding::{self, Fields, Sink, TAG_KEY};
use super::record::Position;

/// A key in etcd's `key` bucket: the main revision, `_` and the sub revision, each as eight big-endian bytes. A
/// tombstone has a trailing `t`.
pub(crate) struct Key {
    bytes: [u8; 18],
    is_tombstone: bool,
}

impl Key {
    pub(crate) fn new((main, sub): Position, is_tombstone: bool) -> Self {
        let mut bytes = *b"00000000_00000000t";
        bytes[..8].copy_from_slice(&main.to_be_bytes());
        bytes[9..17].copy_from_slice(&i64::from(sub).to_be_bytes());
        Self {
            bytes,
            is_tombstone,
        }
    }

    pub(crate) fn of(record: &Record) -> Self {
        Self::new(record.position(), record.is_tombstone())
    }

    /// Parses a key into its position and tombstone flag. This is the inverse of [`Key::new`].
    pub(crate) fn parse(bytes: &[u8]) -> Option<(Position, bool)> {
        let main = i64::from_be_bytes(*bytes.first_chunk()?);
        let sub = u32::from_be_bytes(*bytes.get(13..)?.first_chunk()?);
        let is_tombstone = bytes.len() == 18;
        (*Self::new((main, sub), is_tombstone) == *bytes).then_some(((main, sub), is_tombstone))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..17 + usize::from(self.is_tombstone)]
    }
}

/// Appends the record's encoded `KeyValue`. For a tombstone it contains only the key.
pub(crate) fn encode_value(record: &Record, sink: &mut impl Sink) {
    if record.is_tombstone() {
        encoding::encode_field_head(TAG_KEY, record.key().len(), sink.bytes());
        sink.append_key(record);
    } else {
        Fields::ALL.encode_fields(record, sink);
    }
}

pub(crate) fn value_len(record: &Record) -> usize {
    match record.is_tombstone() {
        true => encoding::field_len(record.key().len()),
        false => encoding::record_len(record),
    }
}
