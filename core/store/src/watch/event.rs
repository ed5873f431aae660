//! Encodes events. The bytes of an event are shared by all its watchers.

use std::sync::Arc;

use metastore_proto::mvccpb::event::EventType;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int32, key_len};

use crate::mvcc::encoding::{Sink, encode_record, field_len, record_len};
use crate::mvcc::values::needs_files;
use crate::mvcc::{Record, View};

/// An encoded event as an entry of `WatchResponse.events`: tag, length and message.
pub(super) type EncodedEvent = Arc<[u8]>;

/// An event to encode.
#[derive(Clone, Copy)]
pub(super) struct Event<'a> {
    pub(super) record: &'a Record,
    /// The previous value, if requested and available.
    pub(super) previous: Option<&'a Record>,
}

impl Event<'_> {
    /// Whether a value is not in memory, so that the event cannot be encoded now.
    pub(super) fn lacks_value(&self) -> bool {
        needs_files([self.record]) || needs_files(self.previous)
    }

    pub(super) fn to_shared(self) -> EncodedEvent {
        let mut bytes = Vec::with_capacity(self.entry_len());
        self.encode(&mut bytes);
        bytes.into()
    }

    /// Appends the encoded entry.
    pub(super) fn encode(self, sink: &mut impl Sink) {
        let bytes = sink.bytes();
        encode_key(TAG_EVENTS, WireType::LengthDelimited, bytes);
        encode_varint(self.len() as u64, bytes);
        if self.record.is_tombstone() {
            int32::encode(TAG_TYPE, &(EventType::Delete as i32), bytes);
        }
        encode_record(TAG_KV, self.record, sink);
        if let Some(previous) = self.previous {
            encode_record(TAG_PREV_KV, previous, sink);
        }
    }

    pub(super) fn entry_len(self) -> usize {
        let len = self.len();
        key_len(TAG_EVENTS) + encoded_len_varint(len as u64) + len
    }

    fn len(self) -> usize {
        let kind = match self.record.is_tombstone() {
            true => int32::encoded_len(TAG_TYPE, &(EventType::Delete as i32)),
            false => 0,
        };
        let previous = self.previous.map_or(0, |it| field_len(record_len(it)));
        kind + field_len(record_len(self.record)) + previous
    }
}

/// The value of the key one revision before `record`.
///
/// `None` if `record` created the key, or if that revision was compacted. It does not matter whether the compacted
/// record is already removed.
pub(super) fn previous_of<'a>(view: &'a View, record: &Record) -> Option<&'a Record> {
    let revision = record.mod_revision();
    if revision <= view.compact_revision || record.create_revision() == revision {
        return None;
    }
    let history = view.keyspace.get(record.key())?;
    let before = history.last_before((revision, 0))?;
    (!before.is_tombstone()).then_some(before)
}

// Fields of `WatchResponse`.
const TAG_EVENTS: u32 = 11;
// Fields of `Event`.
const TAG_TYPE: u32 = 1;
const TAG_KV: u32 = 2;
const TAG_PREV_KV: u32 = 3;
