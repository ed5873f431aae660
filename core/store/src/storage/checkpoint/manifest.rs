//! The manifest: a checkpoint that names the files with its records instead of containing them.
//!
//! ```text
//! manifest = header frame | message | crc-32c u32 of the message
//! ```
//!
//! The header frame has only the magic and the format version 2.

use prost::Message;

use super::{DecodeError, KIND_HEADER, MAGIC, frame};
use crate::mvcc::FileSet;
use crate::mvcc::values::file_set::FileId;

const FORMAT_VERSION: u32 = 2;

/// The contents of a manifest.
#[derive(Clone, PartialEq, Message)]
pub struct Manifest {
    /// Everything in the state except the keys.
    #[prost(bytes = "vec", tag = "1")]
    pub metadata: Vec<u8>,
    /// See [`FileSet::index_files`]. There is at least one.
    #[prost(message, repeated, tag = "2")]
    pub index_files: Vec<FileId>,
    /// The value files, oldest first. If several have the value of a record, the last one counts.
    #[prost(message, repeated, tag = "3")]
    pub value_files: Vec<FileId>,
    /// See [`FileSet::inline_bytes`].
    #[prost(uint32, tag = "4")]
    pub inline_bytes: u32,
}

impl Manifest {
    /// The manifest that names `files`.
    pub fn of(files: &FileSet, metadata: Vec<u8>) -> Self {
        let mut value_files = Vec::from_iter(files.value_files.iter().map(|(_, it)| it.id));
        value_files.sort_unstable_by_key(|it| it.number);
        Self {
            metadata,
            index_files: files.index_files.iter().map(|it| it.id).collect(),
            value_files,
            inline_bytes: u32::try_from(files.inline_bytes).unwrap_or(u32::MAX),
        }
    }

    /// The bytes with which every manifest begins.
    pub fn header() -> Vec<u8> {
        frame(
            KIND_HEADER,
            &[&MAGIC[..], &FORMAT_VERSION.to_le_bytes()].concat(),
        )
    }

    /// The contents of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let message = self.encode_to_vec();
        [
            &Self::header()[..],
            &message,
            &crc32c::crc32c(&message).to_le_bytes(),
        ]
        .concat()
    }

    /// Decodes a whole file.
    ///
    /// # Errors
    /// If it is not a manifest, or is damaged.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        let rest = bytes
            .strip_prefix(&Self::header()[..])
            .ok_or(DecodeError::NotACheckpoint)?;
        let offset = (bytes.len() - rest.len()) as u64;
        let intact = rest
            .split_last_chunk()
            .filter(|(message, crc)| crc32c::crc32c(message).to_le_bytes() == **crc);
        let (message, _) = intact.ok_or(DecodeError::Damaged { offset })?;
        let manifest = Self::decode(message)
            .ok()
            .filter(|it| !it.index_files.is_empty());
        manifest.ok_or(DecodeError::Malformed {
            offset,
            reason: "an invalid manifest",
        })
    }
}
