//! The entries of a range response, encoded lazily.
//!
//! A range response is a single message of any length. Encoding it whole would hold all values twice, and more while
//! the buffer grows.

use std::vec;

use super::encoding::{encode_record, entry_len};
use super::record::Record;

/// The encoded entries of one [`metastore_proto::etcdserverpb::RangeResponse`], in pieces of whole entries.
#[derive(Clone, Debug)]
pub struct Entries {
    records: vec::IntoIter<Record>,
    piece_bytes: usize,
}

impl Entries {
    /// Every piece but the last has at least `piece_bytes` bytes.
    pub(crate) fn new(records: Vec<Record>, piece_bytes: usize) -> Self {
        Self {
            records: records.into_iter(),
            piece_bytes,
        }
    }

    /// The size of all remaining pieces, in bytes.
    pub fn encoded_len(&self) -> usize {
        let records = self.records.as_slice().iter();
        records.map(|record| entry_len(TAG_KVS, record)).sum()
    }
}

impl Iterator for Entries {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        while bytes.len() < self.piece_bytes {
            let Some(record) = self.records.next() else {
                break;
            };
            bytes.reserve(entry_len(TAG_KVS, &record));
            encode_record(TAG_KVS, &record, &mut bytes);
        }
        (!bytes.is_empty()).then_some(bytes)
    }
}

/// The field number of `kvs` in `RangeResponse`.
const TAG_KVS: u32 = 2;
