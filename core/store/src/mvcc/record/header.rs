//! The header of a record. All numbers are little-endian, and sizes are in bytes.
//!
//! ```text
//! stored    mod revision 8 | create revision 8 | version 6 | sub revision 4 | key length 4 | flags 1 | 0
//! memory    mod revision 8 | sub revision 4 | flags 1 | key length 1, and then by the flags
//!           nothing, for a tombstone or the first version of a key,
//!           or: mod revision minus create revision 4 | version 4,
//!           or: create revision 8 | version 8 | key length 8
//! ```
//!
//! Memory has the shortest form that fits, so equal records have equal bytes. The functions take the bytes of a record in
//! memory, and read only what they return.

use std::ops::Range;

use super::Position;

pub(super) const STORED_BYTES: usize = 32;

/// The offset of the flags in memory.
pub(super) const FLAGS: usize = 12;
pub(super) const TOMBSTONE: u8 = 1;
pub(super) const LEASED: u8 = 2;
pub(super) const EVICTED: u8 = 4;

/// These flags exist only in memory. Each is also the number of bytes that its form adds.
const NARROW: u8 = 8;
const WIDE: u8 = 24;
const FIXED_BYTES: usize = 14;

const VERSION_MAX: i64 = (1 << 48) - 1;

#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) position: Position,
    /// The create revision and the version.
    pub(super) generation: (i64, i64),
    pub(super) key_len: usize,
    pub(super) flags: u8,
}

impl Header {
    #[inline]
    pub(super) fn of(record: &[u8]) -> Self {
        Self {
            position: (mod_revision(record), sub_revision(record)),
            generation: generation(record),
            key_len: key(record).len(),
            flags: record[FLAGS] & !WIDE,
        }
    }

    /// Appends the form for memory.
    pub(super) fn append_to(self, output: &mut Vec<u8>) {
        let ((main, sub), (create, version)) = (self.position, self.generation);
        assert!(
            (0..=VERSION_MAX).contains(&version),
            "a version fits in six bytes"
        );
        output.extend(main.to_le_bytes());
        output.extend(sub.to_le_bytes());
        match (
            u8::try_from(self.key_len),
            [main.wrapping_sub(create), version].map(u32::try_from),
        ) {
            (Ok(key_len), _) if self.generation == implied_generation(self.flags, main) => {
                output.extend([self.flags, key_len])
            }
            (Ok(key_len), [Ok(age), Ok(version)]) => {
                output.extend([self.flags | NARROW, key_len]);
                output.extend([age, version].map(u32::to_le_bytes).as_flattened());
            }
            _ => {
                output.extend([self.flags | WIDE, 0]);
                output.extend(
                    [create, version, self.key_len as i64]
                        .map(i64::to_le_bytes)
                        .as_flattened(),
                );
            }
        }
    }

    /// `None` if no store could have written these bytes.
    pub(super) fn from_stored(bytes: &[u8; STORED_BYTES]) -> Option<Self> {
        let [main, create, version] = [0, 8, 16].map(|at| i64::from_le_bytes(array(bytes, at)));
        let [sub, key_len] = [22, 26].map(|at| u32::from_le_bytes(array(bytes, at)));
        let (version, flags) = (version & VERSION_MAX, bytes[30]);
        let has_generation = match flags & TOMBSTONE {
            0 => (1..=main).contains(&create) && version > 0,
            _ => (create, version) == (0, 0),
        };
        let has_known_flags = flags & !(TOMBSTONE | LEASED | EVICTED) == 0 && bytes[31] == 0;
        (has_generation && has_known_flags && main > 1 && key_len > 0).then_some(Self {
            position: (main, sub),
            generation: (create, version),
            key_len: key_len as usize,
            flags,
        })
    }

    #[inline]
    pub(super) fn to_stored(self) -> [u8; STORED_BYTES] {
        let key_len = u32::try_from(self.key_len).expect("a key is shorter than 4 GiB");
        let mut bytes = [0; STORED_BYTES];
        bytes[..8].copy_from_slice(&self.position.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.generation.0.to_le_bytes());
        bytes[16..22].copy_from_slice(&self.generation.1.to_le_bytes()[..6]);
        bytes[22..26].copy_from_slice(&self.position.1.to_le_bytes());
        bytes[26..30].copy_from_slice(&key_len.to_le_bytes());
        bytes[30] = self.flags;
        bytes
    }
}

#[inline]
pub(super) fn len(record: &[u8]) -> usize {
    FIXED_BYTES + usize::from(record[FLAGS] & WIDE)
}

#[inline]
pub(super) fn mod_revision(record: &[u8]) -> i64 {
    i64::from_le_bytes(array(record, 0))
}

#[inline]
pub(super) fn sub_revision(record: &[u8]) -> u32 {
    u32::from_le_bytes(array(record, 8))
}

/// The create revision and the version.
#[inline]
pub(super) fn generation(record: &[u8]) -> (i64, i64) {
    let narrow = |at| i64::from(u32::from_le_bytes(array(record, FIXED_BYTES + at)));
    let wide = |at| i64::from_le_bytes(array(record, FIXED_BYTES + at));
    match record[FLAGS] & WIDE {
        NARROW => (mod_revision(record) - narrow(0), narrow(4)),
        WIDE => (wide(0), wide(8)),
        _ => implied_generation(record[FLAGS], mod_revision(record)),
    }
}

/// Where the key is.
#[inline]
pub(super) fn key(record: &[u8]) -> Range<usize> {
    let [flags, key_len] = array(record, FLAGS);
    let start = len(record) + if flags & LEASED == 0 { 0 } else { 8 };
    match flags & WIDE {
        WIDE => start..start + u32::from_le_bytes(array(record, FIXED_BYTES + 16)) as usize,
        _ => start..start + usize::from(key_len),
    }
}

#[inline]
pub(super) fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    bytes[at..at + N].try_into().expect("N bytes were sliced")
}

fn implied_generation(flags: u8, mod_revision: i64) -> (i64, i64) {
    match flags & TOMBSTONE {
        0 => (mod_revision, 1),
        _ => (0, 0),
    }
}
