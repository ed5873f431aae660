//! Record: one change of one key, packed into one allocation.

use std::fmt;

use metastore_proto::mvccpb::KeyValue;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use triomphe::Arc;

use super::crc;

/// The revision of a command, and the index of the change within it (etcd: main and sub revision).
pub type Position = (i64, u32);

/// The record of one put or delete. Clones share the bytes.
///
/// Key, value and numbers share one allocation. In a store of small values most memory is allocator overhead, and a
/// separate key would cost another block, a pointer and a cache miss. The layout, with little-endian numbers and sizes
/// in bytes:
///
/// ```text
/// mod revision 8 | create revision 8 | version 6 | sub revision 4 | key length 4 | flags 1 | 0
/// [lease 8, if flagged] | key | value
/// ```
///
/// An *evicted* record has the length and the CRC-32C of its value, four bytes each, in place of the value. The value is
/// then in the [`FileSet`](super::FileSet) of the view that the record came from. Eviction changes neither the size nor
/// the hash of a record, and both forms compare as equal.
#[derive(Clone, Eq)]
pub struct Record(Arc<[u8]>);

impl Record {
    /// The revision of the command that made this change.
    pub fn mod_revision(&self) -> i64 {
        self.number(MOD)
    }

    /// The revision that created the key. 0 for a tombstone.
    pub fn create_revision(&self) -> i64 {
        self.number(CREATE)
    }

    /// Number of puts since the creation of the key, including this one. 0 for a tombstone.
    pub fn version(&self) -> i64 {
        let mut bytes = [0; 8];
        bytes[..VERSION_BYTES].copy_from_slice(&self.0[VERSION..VERSION + VERSION_BYTES]);
        i64::from_le_bytes(bytes)
    }

    /// The index of this change within its revision, from 0.
    pub fn sub_revision(&self) -> u32 {
        self.short(SUB)
    }

    /// Mod revision and sub revision. Unique among all records.
    pub fn position(&self) -> Position {
        (self.mod_revision(), self.sub_revision())
    }

    /// The lease of the key. 0 for none.
    pub fn lease(&self) -> i64 {
        if self.0[FLAGS] & LEASED == 0 {
            0
        } else {
            self.number(HEADER)
        }
    }

    /// Whether this change deleted the key.
    pub fn is_tombstone(&self) -> bool {
        self.0[FLAGS] & TOMBSTONE != 0
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        let start = self.key_start();
        &self.0[start..start + self.short(KEY_LENGTH) as usize]
    }

    /// The value. Empty for a tombstone.
    ///
    /// # Panics
    /// If the record is evicted.
    pub fn value(&self) -> &[u8] {
        assert!(!self.is_evicted(), "a value is loaded before it is used");
        &self.0[self.value_start()..]
    }

    /// Whether the value is in a file and not in memory.
    #[inline]
    pub fn is_evicted(&self) -> bool {
        self.0[FLAGS] & EVICTED != 0
    }

    /// The length of the value in bytes, whether or not it is in memory.
    pub fn value_len(&self) -> usize {
        match self.is_evicted() {
            true => self.short(self.0.len() - REFERENCE_BYTES) as usize,
            false => self.0.len() - self.value_start(),
        }
    }

    /// The CRC-32C of the value, whether or not it is in memory.
    pub fn value_checksum(&self) -> u32 {
        match self.is_evicted() {
            true => self.short(self.0.len() - 4),
            false => crc32c::crc32c(self.value()),
        }
    }

    /// This record without its value, which must not be empty.
    #[must_use]
    pub fn evicted(&self) -> Self {
        let len = u32::try_from(self.value_len()).expect("a value is shorter than 4 GiB");
        let reference = [len, self.value_checksum()].map(u32::to_le_bytes);
        self.with_tail(EVICTED, reference.as_flattened())
    }

    /// This record with its value, which the caller has compared with the checksum.
    pub(super) fn with_value(&self, value: &[u8]) -> Self {
        self.with_tail(0, value)
    }

    fn with_tail(&self, flag: u8, tail: &[u8]) -> Self {
        let mut bytes = [&self.0[..self.value_start()], tail].concat();
        bytes[FLAGS] = bytes[FLAGS] & !EVICTED | flag;
        Self(Arc::from(&bytes[..]))
    }

    /// Extends a CRC-32C by the packed bytes that this record has when its value is in memory.
    pub(crate) fn append_to_crc(&self, crc: u32) -> u32 {
        if !self.is_evicted() {
            return crc32c::crc32c_append(crc, &self.0);
        }
        let parts = [
            &self.0[..FLAGS],
            &[self.0[FLAGS] & !EVICTED],
            &self.0[FLAGS + 1..self.value_start()],
        ];
        self.append_value_to_crc(parts.into_iter().fold(crc, crc32c::crc32c_append))
    }

    /// Extends a CRC-32C by the value.
    pub(super) fn append_value_to_crc(&self, crc: u32) -> u32 {
        match self.is_evicted() {
            true => crc::concatenate(crc, self.value_checksum(), self.value_len()),
            false => crc32c::crc32c_append(crc, self.value()),
        }
    }

    /// The number of packed bytes when the value is in memory.
    pub(crate) fn loaded_len(&self) -> usize {
        match self.is_evicted() {
            true => self.0.len() - REFERENCE_BYTES + self.value_len(),
            false => self.0.len(),
        }
    }

    /// The size of this record for quotas and costs, in bytes. It must be the same on all members.
    pub fn size(&self) -> u64 {
        (self.loaded_len() + OVERHEAD_BYTES) as u64
    }

    /// The record as an API message. A tombstone has only key and mod revision.
    pub fn to_key_value(&self) -> KeyValue {
        KeyValue {
            value: self.value().to_vec(),
            ..self.to_key_only()
        }
    }

    /// Like [`Record::to_key_value`], without the value.
    pub fn to_key_only(&self) -> KeyValue {
        KeyValue {
            key: self.key().to_vec(),
            create_revision: self.create_revision(),
            mod_revision: self.mod_revision(),
            version: self.version(),
            value: Vec::new(),
            lease: self.lease(),
        }
    }

    /// The packed bytes, as written to checkpoints and snapshots.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The packed bytes, without a copy.
    pub(crate) fn share(&self) -> bytes::Bytes {
        bytes::Bytes::from_owner(Arc::clone(&self.0))
    }

    /// Restores a record from packed bytes. `None` if no store could have written them, or if the record is evicted.
    pub fn from_bytes(bytes: &[u8]) -> Option<Record> {
        Self::from_index_bytes(bytes).filter(|it| !it.is_evicted())
    }

    /// Like [`Record::from_bytes`], but accepts an evicted record.
    pub(crate) fn from_index_bytes(bytes: &[u8]) -> Option<Record> {
        if bytes.len() < HEADER
            || bytes[FLAGS] & !(TOMBSTONE | LEASED | EVICTED) != 0
            || bytes[HEADER - 1] != 0
        {
            return None;
        }
        let record = Record(Arc::from(bytes));
        let rest = bytes.len().checked_sub(record.key_start())?;
        let key_fits = (1..=rest).contains(&(record.short(KEY_LENGTH) as usize));
        let leased = bytes[FLAGS] & LEASED != 0;
        if !key_fits || (leased && record.lease() == 0) {
            return None;
        }
        let has_reference =
            || bytes.len() - record.value_start() == REFERENCE_BYTES && record.value_len() > 0;
        if record.is_evicted() && !has_reference() {
            return None;
        }
        let numbers_are_valid = if record.is_tombstone() {
            let is_empty = record.create_revision() == 0 && record.version() == 0 && !leased;
            is_empty && record.value_len() == 0
        } else {
            (1..=record.mod_revision()).contains(&record.create_revision()) && record.version() > 0
        };
        (numbers_are_valid && record.mod_revision() > 1).then_some(record)
    }

    fn value_start(&self) -> usize {
        self.key_start() + self.short(KEY_LENGTH) as usize
    }

    fn key_start(&self) -> usize {
        HEADER + if self.0[FLAGS] & LEASED == 0 { 0 } else { 8 }
    }

    fn number(&self, at: usize) -> i64 {
        i64::from_le_bytes(
            self.0[at..at + 8]
                .try_into()
                .expect("eight bytes were sliced"),
        )
    }

    fn short(&self, at: usize) -> u32 {
        u32::from_le_bytes(
            self.0[at..at + 4]
                .try_into()
                .expect("four bytes were sliced"),
        )
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        match self.is_evicted() == other.is_evicted() {
            true => self.0 == other.0,
            false => self.evicted().0 == other.evicted().0,
        }
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_index_bytes(Deserialize::deserialize(deserializer)?)
            .ok_or_else(|| de::Error::custom("an invalid record"))
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (main, sub) = self.position();
        let action = if self.is_tombstone() { "delete" } else { "put" };
        write!(f, "{action} \"{}\"@{main}.{sub}", self.key().escape_ascii())
    }
}

/// The numeric fields of a put's record.
#[derive(Clone, Copy, Debug)]
pub struct PutNumbers {
    /// Mod revision and sub revision.
    pub position: Position,
    /// The revision that created the key.
    pub create_revision: i64,
    /// The version of the key: 1 if this put creates it.
    pub version: i64,
    /// The lease id, or 0 for none.
    pub lease: i64,
}

/// Packs records. It reuses one buffer, so that a record costs exactly one allocation.
#[derive(Clone, Debug, Default)]
pub struct RecordPacker {
    buffer: Vec<u8>,
}

impl RecordPacker {
    /// The record of a put.
    pub fn put(&mut self, key: &[u8], value: &[u8], numbers: PutNumbers) -> Record {
        let flags = if numbers.lease == 0 { 0 } else { LEASED };
        self.header(
            key,
            numbers.position,
            numbers.create_revision,
            numbers.version,
            flags,
        );
        if numbers.lease != 0 {
            self.buffer.extend_from_slice(&numbers.lease.to_le_bytes());
        }
        self.finish(key, value)
    }

    /// The record of a delete.
    pub fn tombstone(&mut self, key: &[u8], position: Position) -> Record {
        self.header(key, position, 0, 0, TOMBSTONE);
        self.finish(key, &[])
    }

    fn header(&mut self, key: &[u8], (main, sub): Position, create: i64, version: i64, flags: u8) {
        let key_length = u32::try_from(key.len()).expect("a key is shorter than 4 GiB");
        assert!(
            version >> (8 * VERSION_BYTES) == 0,
            "a version fits in {VERSION_BYTES} bytes"
        );
        let buffer = &mut self.buffer;
        buffer.clear();
        buffer.extend_from_slice(&main.to_le_bytes());
        buffer.extend_from_slice(&create.to_le_bytes());
        buffer.extend_from_slice(&version.to_le_bytes()[..VERSION_BYTES]);
        buffer.extend_from_slice(&sub.to_le_bytes());
        buffer.extend_from_slice(&key_length.to_le_bytes());
        buffer.extend_from_slice(&[flags, 0]);
        assert!(buffer.len() == HEADER, "the header has its fixed length");
    }

    fn finish(&mut self, key: &[u8], value: &[u8]) -> Record {
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        let record = Record(Arc::from(&self.buffer[..]));
        // Do not keep the memory of one large value forever.
        if self.buffer.capacity() > BUFFER_BYTES_KEPT {
            self.buffer = Vec::new();
        }
        record
    }
}

const MOD: usize = 0;
const CREATE: usize = 8;
const VERSION: usize = 16;
const VERSION_BYTES: usize = 6;
const SUB: usize = 22;
const KEY_LENGTH: usize = 26;
const FLAGS: usize = 30;
const HEADER: usize = 32;

const TOMBSTONE: u8 = 1;
const LEASED: u8 = 2;
const EVICTED: u8 = 4;

/// The length and the checksum of an evicted value.
const REFERENCE_BYTES: usize = 8;

/// The reference count, and a word for the allocator: mimalloc may add the alignment to the size of a block.
const OVERHEAD_BYTES: usize = 2 * size_of::<usize>();
const BUFFER_BYTES_KEPT: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(lease: i64) -> PutNumbers {
        PutNumbers {
            position: (7, 3),
            create_revision: 5,
            version: 2,
            lease,
        }
    }

    #[test]
    fn a_record_returns_what_was_packed() {
        for lease in [0, 9, -1, i64::MIN] {
            let record = RecordPacker::default().put(b"key", b"value", numbers(lease));
            assert_eq!(record.position(), (7, 3));
            assert_eq!(
                (record.create_revision(), record.version(), record.lease()),
                (5, 2, lease)
            );
            assert_eq!((record.key(), record.value()), (&b"key"[..], &b"value"[..]));
            assert!(!record.is_tombstone());
            assert_eq!(
                Record::from_bytes(record.as_bytes()).as_ref(),
                Some(&record)
            );
        }
    }

    #[test]
    fn a_key_of_16_and_a_value_of_256_bytes_fit_a_block_of_320() {
        let record = RecordPacker::default().put(&[1; 16], &[2; 256], numbers(0));
        assert_eq!(record.size(), 320);
    }

    #[test]
    fn bytes_that_no_store_could_write_are_rejected() {
        let good = RecordPacker::default()
            .put(b"k", b"v", numbers(4))
            .as_bytes()
            .to_vec();
        for length in 0..HEADER + 9 {
            assert_eq!(Record::from_bytes(&good[..length]), None, "cut to {length}");
        }
        let spoiled = |at: usize, byte: u8| {
            let mut bytes = good.clone();
            bytes[at] = byte;
            Record::from_bytes(&bytes)
        };
        assert_eq!(spoiled(FLAGS, 8), None, "unknown flag");
        assert_eq!(spoiled(FLAGS, TOMBSTONE), None, "a tombstone with numbers");
        assert_eq!(spoiled(HEADER - 1, 1), None, "padding is zero");
        assert_eq!(spoiled(KEY_LENGTH, 0), None, "no key");
        assert_eq!(spoiled(KEY_LENGTH, 9), None, "key beyond the end");
        assert_eq!(spoiled(CREATE, 8), None, "created after its own change");
        assert_eq!(spoiled(VERSION, 0), None, "version zero");
    }
}
