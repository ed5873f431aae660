//! Encodes records as `mvccpb.KeyValue` without building the message first.

use metastore_proto::etcdserverpb::RangeRequest;
use metastore_proto::mvccpb::KeyValue;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, int64};

use crate::mvcc::record::Record;

/// Receives an encoded message. The provided methods copy keys and values.
pub(crate) trait Sink {
    /// The buffer for tags, lengths and numbers.
    fn bytes(&mut self) -> &mut Vec<u8>;

    fn append_key(&mut self, record: &Record) {
        self.bytes().extend_from_slice(record.key());
    }

    fn append_value(&mut self, record: &Record) {
        self.bytes().extend_from_slice(record.value());
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn bytes(&mut self) -> &mut Vec<u8> {
        self
    }
}

/// Selects whether a response includes the value of a record. All other fields are always included.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields {
    value: bool,
}

impl Fields {
    pub(crate) const ALL: Self = Self { value: true };

    /// With `keys_only`, etcd 3.7.5 leaves out the lease too. Earlier releases do not, and Vitess tells locks from data by it.
    pub(crate) fn of(request: &RangeRequest) -> Self {
        Self {
            value: !request.keys_only,
        }
    }

    pub(crate) fn key_value(self, record: &Record) -> KeyValue {
        KeyValue {
            value: if self.value {
                record.value().to_vec()
            } else {
                Vec::new()
            },
            ..record.to_key_only()
        }
    }

    /// Whether the response includes the values.
    pub(crate) fn has_values(self) -> bool {
        self.value
    }

    /// Appends a record as a `KeyValue` field of an enclosing message.
    pub(crate) fn encode(self, tag: u32, record: &Record, sink: &mut impl Sink) {
        encode_field_head(tag, self.len(record), sink.bytes());
        self.encode_fields(record, sink);
    }

    /// Appends the fields of a record's `KeyValue`, without a tag or length before them.
    pub(crate) fn encode_fields(self, record: &Record, sink: &mut impl Sink) {
        encode_field_head(TAG_KEY, record.key().len(), sink.bytes());
        sink.append_key(record);
        for (tag, number) in numbers(record) {
            if number != 0 {
                int64::encode(tag, &number, sink.bytes());
            }
        }
        if let len @ 1.. = self.value_len(record) {
            encode_field_head(TAG_VALUE, len, sink.bytes());
            sink.append_value(record);
        }
        if record.lease() != 0 {
            int64::encode(TAG_LEASE, &record.lease(), sink.bytes());
        }
    }

    /// The size of the `KeyValue`, in bytes.
    pub(crate) fn len(self, record: &Record) -> usize {
        let numbers = numbers(record)
            .into_iter()
            .chain([(TAG_LEASE, record.lease())])
            .filter(|(_, number)| *number != 0)
            .map(|(tag, number)| int64::encoded_len(tag, &number));
        field_len(record.key().len()) + numbers.sum::<usize>() + bytes_len(self.value_len(record))
    }

    fn value_len(self, record: &Record) -> usize {
        if self.value { record.value_len() } else { 0 }
    }
}

/// Appends a whole record as a `KeyValue` field of another message.
pub(crate) fn encode_record(tag: u32, record: &Record, sink: &mut impl Sink) {
    Fields::ALL.encode(tag, record, sink);
}

pub(crate) fn record_len(record: &Record) -> usize {
    Fields::ALL.len(record)
}

/// Appends the tag and length of a length-delimited field with `len` bytes of content.
pub(crate) fn encode_field_head(tag: u32, len: usize, bytes: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, bytes);
    encode_varint(len as u64, bytes);
}

fn numbers(record: &Record) -> [(u32, i64); 3] {
    [
        (TAG_CREATE_REVISION, record.create_revision()),
        (TAG_MOD_REVISION, record.mod_revision()),
        (TAG_VERSION, record.version()),
    ]
}

fn bytes_len(len: usize) -> usize {
    if len == 0 { 0 } else { field_len(len) }
}

/// The encoded size of a length-delimited field with a one-byte tag and `len` bytes of content.
pub(crate) fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

// Fields of `KeyValue`.
pub(crate) const TAG_KEY: u32 = 1;
const TAG_CREATE_REVISION: u32 = 2;
const TAG_MOD_REVISION: u32 = 3;
const TAG_VERSION: u32 = 4;
const TAG_VALUE: u32 = 5;
const TAG_LEASE: u32 = 6;
