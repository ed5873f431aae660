//! Encodes records as `mvccpb.KeyValue` without building the message first.

use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int64, key_len};

use super::record::Record;

/// Appends a record as a `KeyValue` field of another message.
pub(crate) fn encode_record(tag: u32, record: &Record, bytes: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, bytes);
    encode_varint(record_len(record) as u64, bytes);
    encode_bytes(TAG_KEY, record.key(), bytes);
    for (tag, number) in numbers(record) {
        if number != 0 {
            int64::encode(tag, &number, bytes);
        }
    }
    encode_bytes(TAG_VALUE, record.value(), bytes);
    if record.lease() != 0 {
        int64::encode(TAG_LEASE, &record.lease(), bytes);
    }
}

/// The size of what [`encode_record`] appends, in bytes.
pub(crate) fn entry_len(tag: u32, record: &Record) -> usize {
    let len = record_len(record);
    key_len(tag) + encoded_len_varint(len as u64) + len
}

pub(crate) fn record_len(record: &Record) -> usize {
    let numbers = numbers(record)
        .into_iter()
        .chain([(TAG_LEASE, record.lease())])
        .filter(|(_, number)| *number != 0)
        .map(|(tag, number)| int64::encoded_len(tag, &number));
    bytes_len(record.key()) + numbers.sum::<usize>() + bytes_len(record.value())
}

fn numbers(record: &Record) -> [(u32, i64); 3] {
    [
        (TAG_CREATE_REVISION, record.create_revision()),
        (TAG_MOD_REVISION, record.mod_revision()),
        (TAG_VERSION, record.version()),
    ]
}

fn encode_bytes(tag: u32, content: &[u8], bytes: &mut Vec<u8>) {
    if !content.is_empty() {
        encode_key(tag, WireType::LengthDelimited, bytes);
        encode_varint(content.len() as u64, bytes);
        bytes.extend_from_slice(content);
    }
}

fn bytes_len(content: &[u8]) -> usize {
    match content {
        [] => 0,
        content => field_len(content.len()),
    }
}

/// The size of a field with a tag of one byte.
pub(crate) fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

// Fields of `KeyValue`.
const TAG_KEY: u32 = 1;
const TAG_CREATE_REVISION: u32 = 2;
const TAG_MOD_REVISION: u32 = 3;
const TAG_VERSION: u32 = 4;
const TAG_VALUE: u32 = 5;
const TAG_LEASE: u32 = 6;
