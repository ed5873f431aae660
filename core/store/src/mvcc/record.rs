//! Record: one change of one key, packed into one allocation.

use std::fmt;

use metastore_proto::mvccpb::KeyValue;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use triomphe::ThinArc;

use self::header::{EVICTED, Header, LEASED, STORED_BYTES, TOMBSTONE};
use super::crc;

mod header;

/// The revision of a command, and the index of the change within it (etcd: main and sub revision).
pub type Position = (i64, u32);

/// The record of one put or delete. Clones share the bytes.
///
/// Key, value and numbers share one allocation. In a store of small values most memory is allocator overhead, and a
/// separate key would cost another block, a pointer and a cache miss. A record consists of a header, the lease as eight
/// little-endian bytes if there is one, the key and the value. `record/header.rs` has the two forms of the header: a short
/// one for memory, and the *stored* one for files, peers, hashes and quotas.
///
/// An *evicted* record has the length and the CRC-32C of its value, four bytes each, in place of the value. The value is
/// then in the [`FileSet`](super::FileSet) of the view that the record came from. Eviction changes neither the size nor
/// the hash of a record, and both forms compare as equal.
#[derive(Clone, Eq)]
pub struct Record(ThinArc<(), u8>);

impl Record {
    /// The revision of the command that made this change.
    pub fn mod_revision(&self) -> i64 {
        header::mod_revision(self.bytes())
    }

    /// The revision that created the key. 0 for a tombstone.
    pub fn create_revision(&self) -> i64 {
        header::generation(self.bytes()).0
    }

    /// Number of puts since the creation of the key, including this one. 0 for a tombstone.
    pub fn version(&self) -> i64 {
        header::generation(self.bytes()).1
    }

    /// The index of this change within its revision, from 0.
    pub fn sub_revision(&self) -> u32 {
        header::sub_revision(self.bytes())
    }

    /// Mod revision and sub revision. Unique among all records.
    pub fn position(&self) -> Position {
        (self.mod_revision(), self.sub_revision())
    }

    /// The lease of the key. 0 for none.
    pub fn lease(&self) -> i64 {
        if self.bytes()[header::FLAGS] & LEASED == 0 {
            0
        } else {
            i64::from_le_bytes(header::array(self.body(), 0))
        }
    }

    /// Whether this change deleted the key.
    pub fn is_tombstone(&self) -> bool {
        self.bytes()[header::FLAGS] & TOMBSTONE != 0
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.bytes()[header::key(self.bytes())]
    }

    /// Whether a key with this newest record survives a compaction at `compact`.
    pub(crate) fn is_retained(&self, compact: i64) -> bool {
        !self.is_tombstone() || self.mod_revision() >= compact
    }

    /// The value. Empty for a tombstone.
    ///
    /// # Panics
    /// If the record is evicted.
    pub fn value(&self) -> &[u8] {
        assert!(!self.is_evicted(), "a value is loaded before it is used");
        &self.bytes()[self.value_start()..]
    }

    /// Whether the value is in a file and not in memory. Only [`values`](super::values) asks this.
    #[inline]
    pub(super) fn is_evicted(&self) -> bool {
        self.bytes()[header::FLAGS] & EVICTED != 0
    }

    /// The length of the value in bytes, whether or not it is in memory.
    pub fn value_len(&self) -> usize {
        match self.is_evicted() {
            true => self.short(self.bytes().len() - REFERENCE_BYTES) as usize,
            false => self.bytes().len() - self.value_start(),
        }
    }

    /// The CRC-32C of the value, whether or not it is in memory.
    pub fn value_checksum(&self) -> u32 {
        match self.is_evicted() {
            true => self.short(self.bytes().len() - 4),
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
        let mut bytes = [&self.bytes()[..self.value_start()], tail].concat();
        bytes[header::FLAGS] = bytes[header::FLAGS] & !EVICTED | flag;
        Self::new(&bytes)
    }

    /// An equal record in a new allocation.
    pub(super) fn reallocated(&self) -> Self {
        Self::new(self.bytes())
    }

    /// Extends a CRC-32C by the stored bytes that this record has when its value is in memory.
    pub fn append_to_crc(&self, crc: u32) -> u32 {
        let (mut header, body) = (Header::of(self.bytes()), self.body());
        header.flags &= !EVICTED;
        let crc = crc32c::crc32c_append(crc, &header.to_stored());
        if !self.is_evicted() {
            return crc32c::crc32c_append(crc, body);
        }
        self.append_value_to_crc(crc32c::crc32c_append(
            crc,
            &body[..body.len() - REFERENCE_BYTES],
        ))
    }

    /// Extends a CRC-32C by the value.
    pub(super) fn append_value_to_crc(&self, crc: u32) -> u32 {
        match self.is_evicted() {
            true => crc::concatenate(crc, self.value_checksum(), self.value_len()),
            false => crc32c::crc32c_append(crc, self.value()),
        }
    }

    /// The number of stored bytes.
    pub fn stored_len(&self) -> usize {
        STORED_BYTES + self.body().len()
    }

    /// The number of stored bytes when the value is in memory.
    pub(crate) fn loaded_len(&self) -> usize {
        match self.is_evicted() {
            true => self.stored_len() - REFERENCE_BYTES + self.value_len(),
            false => self.stored_len(),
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

    /// Appends the stored bytes, as written to checkpoints and snapshots.
    pub fn append_to(&self, output: &mut Vec<u8>) {
        output.extend_from_slice(&Header::of(self.bytes()).to_stored());
        output.extend_from_slice(self.body());
    }

    /// The stored bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.stored_len());
        self.append_to(&mut bytes);
        bytes
    }

    /// Bytes that contain the key and the value, without a copy.
    pub(crate) fn share(&self) -> bytes::Bytes {
        struct Owner(Record);
        impl AsRef<[u8]> for Owner {
            fn as_ref(&self) -> &[u8] {
                self.0.bytes()
            }
        }
        bytes::Bytes::from_owner(Owner(self.clone()))
    }

    /// Restores a record from stored bytes. `None` if no store could have written them, or if the record is evicted.
    pub fn from_bytes(bytes: &[u8]) -> Option<Record> {
        RecordPacker::default().restore_with_value(bytes)
    }

    /// Like [`Record::from_bytes`], but accepts an evicted record.
    pub(crate) fn from_index_bytes(bytes: &[u8]) -> Option<Record> {
        RecordPacker::default().restore(bytes)
    }

    fn new(bytes: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), bytes))
    }

    #[inline]
    fn bytes(&self) -> &[u8] {
        &self.0.slice
    }

    /// What follows the header.
    fn body(&self) -> &[u8] {
        &self.bytes()[header::len(self.bytes())..]
    }

    fn value_start(&self) -> usize {
        header::key(self.bytes()).end
    }

    fn short(&self, at: usize) -> u32 {
        u32::from_le_bytes(header::array(self.bytes(), at))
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
        serializer.serialize_bytes(&self.to_bytes())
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
        self.begin(Header {
            position: numbers.position,
            generation: (numbers.create_revision, numbers.version),
            key_len: key.len(),
            flags,
        });
        if numbers.lease != 0 {
            self.buffer.extend_from_slice(&numbers.lease.to_le_bytes());
        }
        self.finish(key, value)
    }

    /// The record of a delete.
    pub fn tombstone(&mut self, key: &[u8], position: Position) -> Record {
        self.begin(Header {
            position,
            generation: (0, 0),
            key_len: key.len(),
            flags: TOMBSTONE,
        });
        self.finish(key, &[])
    }

    /// The record with these stored bytes, which may be evicted. `None` if no store could have written them.
    pub(crate) fn restore(&mut self, bytes: &[u8]) -> Option<Record> {
        let (header, body) = bytes.split_first_chunk()?;
        let header = Header::from_stored(header)?;
        let is_leased = header.flags & LEASED != 0;
        let tail = body
            .len()
            .checked_sub(header.key_len + if is_leased { 8 } else { 0 })?;
        self.begin(header);
        let record = self.finish(body, &[]);
        let is_valid = is_leased == (record.lease() != 0)
            && (!record.is_evicted() || tail == REFERENCE_BYTES && record.value_len() > 0)
            && (!record.is_tombstone() || tail == 0 && !is_leased);
        is_valid.then_some(record)
    }

    /// Like [`RecordPacker::restore`], but `None` for an evicted record too.
    pub(crate) fn restore_with_value(&mut self, bytes: &[u8]) -> Option<Record> {
        self.restore(bytes).filter(|it| !it.is_evicted())
    }

    fn begin(&mut self, header: Header) {
        self.buffer.clear();
        header.append_to(&mut self.buffer);
    }

    fn finish(&mut self, key: &[u8], value: &[u8]) -> Record {
        self.buffer.extend_from_slice(key);
        self.buffer.extend_from_slice(value);
        let record = Record::new(&self.buffer);
        // Do not keep the memory of one large value forever.
        if self.buffer.capacity() > BUFFER_BYTES_KEPT {
            self.buffer = Vec::new();
        }
        record
    }
}

/// The length and the checksum of an evicted value.
const REFERENCE_BYTES: usize = 8;

/// The reference count and the length.
const OVERHEAD_BYTES: usize = 16;
const BUFFER_BYTES_KEPT: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use super::*;

    /// Offsets in the stored header.
    const CREATE: usize = 8;
    const VERSION: usize = 16;
    const KEY_LENGTH: usize = 26;
    const FLAGS: usize = 30;
    const HEADER: usize = 32;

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
                Record::from_bytes(&record.to_bytes()).as_ref(),
                Some(&record)
            );
        }
    }

    #[test]
    fn every_form_of_the_header_is_stored_alike() {
        let revision = 1_i64 << 40;
        let edges = [0, 1, i64::from(u32::MAX) - 1, u32::MAX.into(), 1 << 32];
        for (age, version) in edges
            .into_iter()
            .flat_map(|age| edges.map(|it| (age, it + 1)))
        {
            for key_len in [1_u32, 255, 256] {
                let (key, create_revision) = (vec![7; key_len as usize], revision - age);
                let numbers = PutNumbers {
                    position: (revision, 3),
                    create_revision,
                    version,
                    lease: 0,
                };
                let record = RecordPacker::default().put(&key, b"v", numbers);
                let stored = [
                    &revision.to_le_bytes()[..],
                    &create_revision.to_le_bytes(),
                    &version.to_le_bytes()[..6],
                    &[3, 0, 0, 0],
                    &key_len.to_le_bytes(),
                    &[0, 0],
                    &key,
                    b"v",
                ]
                .concat();
                assert_eq!(record.to_bytes(), stored);
                assert_eq!(record.evicted().append_to_crc(0), crc32c::crc32c(&stored));
                assert_eq!(Record::from_bytes(&stored), Some(record));
            }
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
            .to_bytes();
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
