//! The format of a value file.
//!
//! ```text
//! file    = value* | entry* | trailer
//! entry   = mod revision i64 | sub revision u32 | length u32 | crc-32c u32        one for each value, in the same order
//! trailer = entries u32 | encoding u32 | magic 8
//! ```
//!
//! All numbers are little-endian. The manifest has the checksum of the entries and the trailer. The encoding is 0; other
//! numbers are reserved for compression and encryption.

use std::io;

use crate::mvcc::record::Position;
use crate::mvcc::values::file_set::FileId;
use crate::mvcc::values::value_table::Location;

const ENTRY_BYTES: usize = 20;
const TRAILER_BYTES: usize = 16;
/// The encoding and the magic.
const END: &[u8; 12] = b"\0\0\0\0MetaVals";

/// The entries of a file that is being written.
#[derive(Debug, Default)]
pub struct Directory {
    bytes: Vec<u8>,
}

impl Directory {
    /// Lists the next value.
    pub fn push(&mut self, (revision, sub_revision): Position, value: &[u8]) {
        let len = u32::try_from(value.len()).expect("a value is shorter than 4 GiB");
        self.bytes.extend(revision.to_le_bytes());
        self.bytes.extend(
            [sub_revision, len, crc32c::crc32c(value)]
                .map(u32::to_le_bytes)
                .as_flattened(),
        );
    }

    /// The bytes that follow the last value.
    pub fn to_bytes(&self) -> Vec<u8> {
        let count =
            u32::try_from(self.bytes.len() / ENTRY_BYTES).expect("a file is shorter than 4 GiB");
        [&self.bytes[..], &count.to_le_bytes(), END].concat()
    }

    /// Reads the directory of a file. `read_at` fills a buffer from an offset.
    ///
    /// # Errors
    /// Those of `read_at`, and [`io::ErrorKind::InvalidData`] if the directory is damaged.
    pub fn read(
        id: FileId,
        read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<Self> {
        let damaged = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the list of its values is damaged",
            )
        };
        let read_last = |len: usize| {
            let offset = id.bytes.checked_sub(len as u64).ok_or_else(damaged)?;
            let mut bytes = vec![0; len];
            read_at(&mut bytes, offset).map(|()| (bytes, offset))
        };
        let count = number(&read_last(TRAILER_BYTES)?.0, 0) as usize;
        let (mut bytes, value_bytes) = read_last(count * ENTRY_BYTES + TRAILER_BYTES)?;
        let is_intact = bytes.ends_with(END) && crc32c::crc32c(&bytes) == id.checksum;
        bytes.truncate(count * ENTRY_BYTES);
        let directory = Self { bytes };
        let is_complete =
            directory.value_bytes() == value_bytes && u32::try_from(value_bytes).is_ok();
        (is_intact && is_complete)
            .then_some(directory)
            .ok_or_else(damaged)
    }

    /// The total length of the values.
    pub fn value_bytes(&self) -> u64 {
        self.bytes
            .chunks(ENTRY_BYTES)
            .map(|it| u64::from(number(it, 12)))
            .sum()
    }

    /// The location and the checksum of each value. `file` is the key of the file in its set.
    pub fn entries(&self, file: usize) -> impl Iterator<Item = (Location, u32)> {
        let file = u32::try_from(file).expect("a set has fewer than 2^32 files");
        self.bytes.chunks(ENTRY_BYTES).scan(0, move |end, entry| {
            let revision = i64::from_le_bytes(*entry.first_chunk()?);
            let [sub_revision, len, checksum] = [8, 12, 16].map(|at| number(entry, at));
            let offset = std::mem::replace(end, *end + len);
            Some((
                Location {
                    revision,
                    sub_revision,
                    file,
                    offset,
                    len,
                },
                checksum,
            ))
        })
    }
}

fn number(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(
        *bytes[at..]
            .first_chunk()
            .expect("the field is within its entry"),
    )
}
